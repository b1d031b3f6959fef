/**
 * Keeps the digits of a long number from a read to a write. A JavaScript number would round them.
 *
 * The object or array that contains such a number remembers its digits under a symbol, which `{ ...document }` copies.
 */

import { randomUUID } from 'node:crypto';

const DIGITS = Symbol('stored digits');
interface Parent {
  [DIGITS]?: Map<string, string>;
}

/** Begins a string that stands for a number, because `JSON` gives no access to the text of numbers. */
const PLACEHOLDER = randomUUID();
const PLACED = new RegExp(`"${PLACEHOLDER}([^"]+)"`, 'g');
const MAY_ROUND = /[\d.]{16}|\d[eE][+-]?\d{3}/;
const LONG_TOKEN = /[\d.eE+-]{16,}/g;
const LONG_EXPONENT = /\d[eE][+-]?\d{3}/;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

export function parseJson(text: string): unknown {
  // It also refuses what the placeholders would make valid.
  const plain: unknown = JSON.parse(text);
  const isExact = (token: string): boolean => String(Number(token)) === token;
  if (!MAY_ROUND.test(text) || (!LONG_EXPONENT.test(text) && text.match(LONG_TOKEN)?.every(isExact))) return plain;
  const marked = text.replace(STRING_OR_NUMBER, (token) => {
    const changes = !token.startsWith('"') && MAY_ROUND.test(token) && !isExact(token);
    return changes ? `"${PLACEHOLDER}${token}"` : token;
  });
  if (marked === text) return plain;
  return JSON.parse(marked, function (this: Parent, field, value: unknown) {
    if (typeof value !== 'string' || !value.startsWith(PLACEHOLDER)) return value;
    const digits = value.slice(PLACEHOLDER.length);
    const { [DIGITS]: known = new Map<string, string>() } = this;
    this[DIGITS] = known.set(field, digits);
    return Number(digits);
  });
}

/** For `JSON.stringify`: the placeholder of a number that has not changed since it was read. */
export function storedDigits(parent: object, field: string, value: unknown): string | undefined {
  const digits = (parent as Parent)[DIGITS]?.get(field);
  return digits !== undefined && Number(digits) === value ? PLACEHOLDER + digits : undefined;
}

/** Replaces the placeholders in the result of `JSON.stringify`. */
export function withDigits(text: string): string {
  return text.replace(PLACED, '$1');
}
