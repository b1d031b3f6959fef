// What an edit changes in a JSON document. All values are JSON text, so that no digit changes.
import { fieldsOf, objectOf } from './json.js';

/** @param {string} [text] */
export const membersOf = (text = '') => fieldsOf(text, Infinity);

/**
 * The merge patch (RFC 7396) with only the fields that differ. Undefined if one becomes `null`, which a patch cannot say.
 * @param {string | undefined} before @param {string} after @returns {string | undefined}
 */
export function patchOf(before, after) {
  const [old, fields] = [before, after].map(membersOf);
  if (!fields) return after.trim() === 'null' ? undefined : after;
  const patch = new Map([...(old?.keys() ?? [])].filter((it) => !fields.has(it)).map((it) => [it, 'null']));
  for (const [name, value] of fields) {
    if (value === old?.get(name)) continue;
    const change = patchOf(old?.get(name), value);
    if (!change) return undefined;
    patch.set(name, change);
  }
  return objectOf(patch);
}

/**
 * Makes the changes from `before` to `after` in `present`. Undefined stands for no value.
 * @param {string} [before] @param {string} [after] @param {string} [present] @returns {string | undefined}
 */
export function rebased(before, after, present) {
  if (before === after) return present;
  const [old, changed, kept] = [before, after, present].map(membersOf);
  if (!changed || !(old ?? kept)) return after;
  // Of an object that is gone, only the changed fields return.
  const fields = kept ?? new Map();
  for (const name of new Set([...(old?.keys() ?? []), ...changed.keys()])) {
    const value = rebased(old?.get(name), changed.get(name), fields.get(name));
    if (value) fields.set(name, value);
    else fields.delete(name);
  }
  return kept || fields.size ? objectOf(fields) : present;
}

/** The value above a field that is no object, and that a write of the field replaces. @param {string | undefined} text @param {string[]} path */
export function obstacle(text, path) {
  for (const [depth, name] of path.entries()) {
    const fields = membersOf(text);
    if (!fields) return text ? { path: path.slice(0, depth), data: text } : undefined;
    text = [...fields].find(([it]) => JSON.parse(it) === name)?.[1];
  }
  return undefined;
}
