// Payloads and results as text. Parsed JSON loses the digits of large numbers, and the order of some keys.

const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
const OPENING = ['{', '['];
const CLOSING = ['}', ']'];

/** The body of a request that is sent as it is. */
export class JsonText {
  constructor(readonly text: string) {}
}

/** Returns a body with these fields and the payload that a user has typed. An empty one is `null`. */
export function withPayload(fields: object, payload: string): JsonText {
  const text = payload.trim() || 'null';
  try {
    JSON.parse(text);
  } catch {
    throw new Error('The payload is not JSON. Write text in double quotes, or an object such as {"version": 2}.');
  }
  return new JsonText(`${JSON.stringify(fields).slice(0, -1)},"payload":${text}}`);
}

/** Returns the value of a member of a JSON object, indented. */
export function memberText(json: string, key: string): string {
  const tokens = json.match(TOKENS) ?? [];
  let depth = 0;
  for (const [n, token] of tokens.entries()) {
    if (OPENING.includes(token)) depth++;
    if (CLOSING.includes(token)) depth--;
    if (depth === 1 && token === `"${key}"` && tokens[n + 1] === ':') return indented(tokens.slice(n + 2));
  }
  return 'null';
}

/** Writes the first value of the tokens. */
function indented(tokens: readonly string[]): string {
  let text = '';
  let depth = 0;
  const newLine = () => `\n${'  '.repeat(depth)}`;
  for (const [n, token] of tokens.entries()) {
    if (OPENING.includes(token)) {
      depth++;
      text += CLOSING.includes(tokens[n + 1] ?? '') ? token : token + newLine();
    } else if (CLOSING.includes(token)) {
      depth--;
      text += OPENING.includes(tokens[n - 1] ?? '') ? token : newLine() + token;
    } else if (token === ',') {
      text += token + newLine();
    } else {
      text += token === ':' ? ': ' : token;
    }
    if (depth === 0) break;
  }
  return text;
}
