/** Refuses arguments that would be ignored, or become something else. JavaScript has no type checks. */

import { isUint8Array } from 'node:util/types';

import { storedDigits, withDigits } from './digits.js';
import { invalid } from './error.js';
import { type Bytes, toBuffer } from './wire.js';

/** A value to put: bytes, or an object or array that is stored as JSON. */
export type Data = Bytes | object;

const FLAGS = new Set(['allowIncomplete', 'dryRun', 'force', 'ifAbsent', 'ifPresent', 'keysOnly', 'reverse', 'snapshot']);

/** Unlike `instanceof`, it works across realms, as under Jest. */
export function kindOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice('[object '.length, -1).toLowerCase();
}

export function expectFields(argument: unknown, what: string, names: readonly string[]): void {
  const known = `it takes ${names.join(', ')}`;
  if (kindOf(argument) !== 'object') throw invalid(`${what} must be an object, not ${kindOf(argument)}; ${known}`);
  for (const [name, value] of Object.entries(argument as object)) {
    if (value === undefined) continue;
    if (!names.includes(name)) throw invalid(`${what} has no \`${name}\`; ${known}`);
    if (FLAGS.has(name) && value !== null && typeof value !== 'boolean') {
      throw invalid(`\`${name}\` must be true or false, not ${kindOf(value)}`);
    }
  }
}

export function list<T>(items: readonly T[], name: string): readonly T[] {
  if (kindOf(items) !== 'array') throw invalid(`\`${name}\` must be an array, not ${kindOf(items)}`);
  return items;
}

/** `JSON.stringify` would turn `NaN` into `null`, which removes a field in a patch, and a `Map` into `{}`. */
export function toJson(root: object, name: string): string {
  const text = JSON.stringify(root, function (this: Record<string, unknown>, field, value: unknown) {
    const digits = storedDigits(this, field, value);
    if (digits) return digits;
    const kind = kindOf(value);
    const becomesNull = value === null ? this[field] !== null : kind === 'number' && !Number.isFinite(value);
    const isLeftOut = !Array.isArray(this) && ['undefined', 'function'].includes(kind);
    if (becomesNull || !(isLeftOut || ['object', 'array', 'string', 'number', 'boolean', 'null'].includes(kind))) {
      throw invalid(`JSON cannot hold the ${kindOf(this[field])} in \`${field || name}\``);
    }
    return value;
  });
  return withDigits(text);
}

export function toData(value: Data, name: string): Buffer {
  if (typeof value === 'string' || isUint8Array(value)) return toBuffer(value, name);
  if (['object', 'array'].includes(kindOf(value))) return Buffer.from(toJson(value, name));
  throw invalid(`\`${name}\` must be a string, a Uint8Array, an object or an array, not ${kindOf(value)}`);
}

/** A merge patch that is not an object would replace the whole document. */
export function toPatch(patch: object): string {
  const text = kindOf(patch) === 'object' ? toJson(patch, 'patch') : '';
  if (!text.startsWith('{')) throw invalid(`a patch must be an object, not ${kindOf(patch)}`);
  return text;
}
