// Keys and values are bytes. URLs, inputs and pages have them as text with escapes: `\xff` is a byte, and
// `\u{202e}` a character that is invisible or changes the direction of the text.

/** @import { Keyed, Value } from '../types.js' */

export const ESCAPE = /(\\x[\da-f]{2}|\\u\{[\da-f]{1,5}\})/i;
/** Characters that a reader cannot see or tell from a space, except tabs and line feeds. */
export const INVISIBLE = /([^\P{C}\t\n]|[^\P{Z} ])/u;

const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
/** @param {string} text */
export const utf8 = (text) => new TextEncoder().encode(text);

/** Undefined unless the bytes are UTF-8. @param {Uint8Array} bytes */
export function textOf(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return undefined;
  }
}

/** @param {Uint8Array} bytes */
function latin1(bytes) {
  let text = '';
  for (let at = 0; at < bytes.length; at += 8192) text += Reflect.apply(String.fromCharCode, null, bytes.subarray(at, at + 8192));
  return text;
}

/** @param {string} text */
function fromLatin1(text) {
  const bytes = new Uint8Array(text.length);
  for (let at = 0; at < text.length; at++) bytes[at] = text.charCodeAt(at);
  return bytes;
}

/** @param {Uint8Array} bytes */
export const base64 = (bytes) => btoa(latin1(bytes));

const HEX = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, '0'));
/** @param {Uint8Array} bytes */
export const hex = (bytes, separator = '') => Array.from(bytes, (byte) => HEX[byte]).join(separator);

/** Sixteen bytes on each line. @param {Uint8Array} bytes */
export const hexLines = (bytes) => hex(bytes, ' ').replace(/(.{47}) /g, '$1\n');

/** The bytes of a field that JSON has under one of two names. @param {string | undefined} text @param {string} [encoded] */
export const bytesOf = (text, encoded) => (encoded === undefined ? utf8(text ?? '') : fromLatin1(atob(encoded)));

/** @param {Value | undefined} value */
export const dataOf = (value) => bytesOf(value?.data, value?.dataBase64);

/** @param {string} char */
export function escapeChar(char) {
  const code = char.codePointAt(0) ?? 0;
  if (code < 128) return `\\x${HEX[code]}`;
  return code > 0xfffff ? `\\x${hex(utf8(char), '\\x')}` : `\\u{${code.toString(16)}}`;
}

/** The inverse of `unescaped`. A backslash stays as it is, unless it would begin an escape. @param {Uint8Array} bytes */
export function escaped(bytes) {
  const text = textOf(bytes);
  const safe = (text ?? latin1(bytes)).replace(/\\(?=x[\da-f]{2}|u\{)|^ | $/gi, escapeChar);
  if (text === undefined) return safe.replace(/[^ -~]/g, (char) => `\\x${HEX[char.charCodeAt(0)]}`);
  return safe.replace(/\p{C}|[^\P{Z} ]/gu, escapeChar);
}

/** @param {string} text */
export function unescaped(text) {
  const parts = text.split(ESCAPE).map((part, index) => {
    if (index % 2 === 0) return latin1(utf8(part));
    if (part.length === 4) return String.fromCharCode(parseInt(part.slice(2), 16));
    return latin1(utf8(String.fromCodePoint(parseInt(part.slice(3), 16))));
  });
  return fromLatin1(parts.join(''));
}

/** The key of a message, with escapes. Pages pass keys around in this form. @param {Keyed} message */
export const keyOf = (message) => escaped(bytesOf(message.key, message.keyBase64));

/** For the fields of a request whose names end in `Base64`. @param {string} [key] With escapes. */
export const keyBase64 = (key = '') => base64(unescaped(key));

/** A key as a part of a path. Browsers would remove the keys `.` and `..` in any other form. @param {string} key */
export const keySegment = (key) => `=${keyBase64(key).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '')}`;
