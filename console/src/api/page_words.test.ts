import { expect, test } from 'vitest';
import { inPageWords } from './page_words';

test.each([
  ['invalid type: string "x", expected u16', 'must be a whole number from 0 to 65535'],
  ['invalid type: map, expected a sequence', 'must be a list'],
  ['invalid type: integer `3`, expected struct ManifestPort', 'must have keys with values'],
  ['unknown variant `x`, expected one of `never`, `always`', 'must be one of `never`, `always`'],
  ['is required; give it as in --param A=VALUE', 'is required'],
  ['admin can create it with `regent secret set no`', 'admin can create it on the page Secrets'],
  [
    'choose another home with --home, or ask an operator to run `regent home assign`',
    'choose another home, or ask an operator to assign the home',
  ],
  ['start the nodes with --home-store', 'start the nodes with --home-store'],
])('%j is shown as %j', (text, words) => expect(inPageWords(text)).toBe(words));
