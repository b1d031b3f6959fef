// Formats JSON without converting its numbers and strings, so that no digit or escape changes.

const TOKEN = /"(?:[^"\\]|\\.)*"|[{[]\s*[}\]]|[^\s"{}[\],:]+|\S/g;
/** Longer text counts as plain text, to keep the page responsive. */
const LENGTH_MAX = 200_000;

/** The tokens of an object or array; undefined for any other text. @param {string} text */
function tokens(text, lengthMax = LENGTH_MAX) {
  if (text.length > lengthMax || !/^\s*[{[]/.test(text)) return undefined;
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  return text.match(TOKEN)?.map((it) => (it[0] === '"' ? it : it.replace(/\s+/, '')));
}

/** @param {string} text */
export const compact = (text) => tokens(text)?.join('');

/** One field on each line. @param {string} text */
export function indented(text) {
  let depth = 0;
  const line = () => `\n${'  '.repeat(Math.min(depth, 16))}`;
  /** @param {string} token */
  const format = (token) => {
    if (token === '{' || token === '[') return depth++, token + line();
    if (token === '}' || token === ']') return depth--, line() + token;
    return token === ',' ? token + line() : token === ':' ? ': ' : token;
  };
  return tokens(text)?.map(format).join('');
}

/** The names and values of an object, both as JSON; undefined if it has a name twice. @param {string} text */
export function fieldsOf(text, lengthMax = LENGTH_MAX) {
  const all = tokens(text, lengthMax);
  if (!all?.[0].startsWith('{')) return undefined;
  /** @type {Map<string, string>} */
  const fields = new Map();
  let [depth, start] = [0, 1];
  for (const [at, token] of all.entries()) {
    if (depth === 1 && (token === ',' || token === '}')) {
      if (fields.has(all[start])) return undefined;
      fields.set(all[start], all.slice(start + 2, at).join(''));
      start = at + 1;
    }
    if (token === '{' || token === '[') depth++;
    if (token === '}' || token === ']') depth--;
  }
  return fields;
}

/** The inverse of `fieldsOf`. @param {Map<string, string>} fields */
export const objectOf = (fields) => `{${[...fields].map((it) => it.join(':')).join(',')}}`;
