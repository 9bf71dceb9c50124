import { expect, test } from 'vitest';
import { memberText, withPayload } from './json_text';

test('a member keeps its digits and the order of its keys', () => {
  const json =
    '{"a":"result","b":{"result":1},"result":{"2":1.50,"1":[123456789012345678901234567890,{},"}\\""]},"z":0}';
  const lines = [
    '{',
    '  "2": 1.50,',
    '  "1": [',
    '    123456789012345678901234567890,',
    '    {},',
    '    "}\\""',
    '  ]',
    '}',
  ];
  expect(memberText(json, 'result')).toBe(lines.join('\n'));
  expect([memberText(json, 'z'), memberText(json, 'missing')]).toEqual(['0', 'null']);
});

test('a payload is sent as typed, and cannot add fields', () => {
  expect(withPayload({ action: 'a' }, ' 1.50 ').text).toBe('{"action":"a","payload":1.50}');
  expect(withPayload({ action: 'a' }, '').text).toBe('{"action":"a","payload":null}');
  expect(() => withPayload({ action: 'a' }, '1,"action":"b"')).toThrow('not JSON');
});
