// Rewrites errors of the API for people who see a page, not a command line or a type of Rust.
//
// The API gives its advice only as text. A phrase that is missing here is shown as it is.
import { ApiProblem } from './client';

const PHRASES: [RegExp, string][] = [
  [/^invalid (type|value): .*, expected u16$/s, 'must be a whole number from 0 to 65535'],
  [/^invalid (type|value): .*, expected u\d+$/s, 'must be a whole number that is neither negative nor too large'],
  [/^invalid type: .*, expected a sequence$/s, 'must be a list'],
  [/^invalid type: .*, expected a boolean$/s, 'must be true or false'],
  [/^invalid type: .*, expected a string$/s, 'must be a text; put it in quotes'],
  [/^invalid type: .*, expected (struct \w+|a map)$/s, 'must have keys with values'],
  [/^unknown variant .*, expected /s, 'must be '],
  [/^missing field .*/, 'is required'],
  [/; give it as in --param .*/, ''],
  [/ with --home\b(?!-)/, ''],
  [/`regent session describe` has/, 'its page has'],
  [/`regent session restart`/, 'Restart'],
  [/`regent session list --all`/, 'the page Sessions'],
  [/(with|in) `regent secret set [^`]*`/, 'on the page Secrets'],
  [/run `regent home assign`/, 'assign the home'],
  [/`regent home undelete` gets it back, and .*/, 'undelete it on the page Homes'],
  [/`regent home list` shows them, `regent home delete` deletes one/, 'delete one on the page Homes'],
  [/`regent home delete NAME@SNAPSHOT` deletes one/, 'browse one to delete it'],
  [/`regent home snapshot` makes one/, 'take a snapshot first'],
  [
    /run `regent home snapshot`; or get the earlier files with `regent home clone`/,
    'take a snapshot; or get the earlier files with Copy',
  ],
  [/`regent home revert`/, 'Revert in the history of the home'],
];

/** Rewrites one text of the API. */
export function inPageWords(text: string): string {
  return PHRASES.reduce((result, [phrase, words]) => result.replace(phrase, words), text);
}

/** Returns a handler for `catch` that throws the error in the words of the page. `labels` names the fields of the request. */
export function reword(labels: Record<string, string> = {}): (error: unknown) => never {
  return (error) => {
    if (!(error instanceof ApiProblem)) throw error;
    const { detail, fields } = error.problem;
    const texts = fields?.length
      ? fields.map(({ field, message }) => `${labels[field] ?? field}: ${inPageWords(message)}`)
      : [inPageWords(detail)];
    throw new Error(texts.join('; '), { cause: error });
  };
}
