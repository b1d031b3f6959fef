// Numbers, times and names as people read them.

/** JSON has 64-bit integers as strings. @typedef {number | string | undefined} Numeric */

const whole = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat('en', { maximumFractionDigits: 1 });

/** @param {Numeric} value */
export const count = (value) => whole.format(Number(value ?? 0));

/** With one decimal below 10. @param {number} value */
export const decimal = (value) => (Math.abs(value) < 10 ? tenths : whole).format(value);

/** "1 key", "2 keys". @param {Numeric} value @param {string} one */
export const plural = (value, one, many = `${one}s`) => `${count(value)} ${Number(value) === 1 ? one : many}`;

/** @param {Numeric} value */
export function bytes(value) {
  const size = Number(value ?? 0);
  const power = Math.max(0, Math.min(4, Math.floor(Math.log2(size) / 10)));
  return `${decimal(size / 1024 ** power)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}

/** "40 ms", "3.2 s", "4 min 12 s". @param {number} seconds */
export function duration(seconds) {
  if (!(seconds > 0)) return '0 s';
  if (seconds < 0.9995) return `${decimal(seconds * 1000)} ms`;
  const total = Math.round(seconds);
  if (total < 60) return `${decimal(seconds)} s`;
  const [large, name, small, part] =
    total < 3600 ? [60, 'min', 1, 's'] : total < 86_400 ? [3600, 'h', 60, 'min'] : [86_400, 'd', 3600, 'h'];
  const rest = Math.floor((total % large) / small);
  return `${count(Math.floor(total / large))} ${name}${rest ? ` ${rest} ${part}` : ''}`;
}

/** A duration of the API, such as `90s`. @param {string} [text] */
export const period = (text) => text && duration(parseFloat(text));

/** "just now", "12 s ago", "in 3 d". @param {number} seconds */
export function ago(seconds) {
  const size = Math.floor(Math.abs(seconds));
  if (size < 3) return 'just now';
  const text = duration(size).split(' ', 2).join(' ');
  return seconds > 0 ? `${text} ago` : `in ${text}`;
}

/** In the browser's time zone: "14:03:27", with the date unless that is today. @param {string | number | Date} time */
export function timestamp(time) {
  const date = new Date(time);
  const text = date.toLocaleString('sv');
  return date.toDateString() === new Date().toDateString() ? text.slice(11) : text;
}

/** "us, eu and ap". @param {string[]} names */
export const list = (names) => new Intl.ListFormat('en-GB').format(names);

/**
 * Servers call a node by its number in its region, as commands do. The console shows several regions, so it says "node us-2".
 * Commands in the text stay as they are. @param {string} text @param {string} region
 */
export const withNodeNames = (text, region) =>
  text.replace(/`[^`]*`|\b[Nn]odes? \d+\b(?! of (?:region|cluster))(?:(?:,| and| or) \d+\b(?! more))*/g, (it) => (it[0] === '`' ? it : it.replace(/\d+/g, (id) => `${region}-${id}`)));

/** The value of an enum in words: `word('NODE_STATE_NOT_READY', 'NODE_STATE')` is "not ready". */
export const word = (value = '', prefix = '') =>
  value.replace(new RegExp(`^${prefix}_`), '').toLowerCase().replaceAll('_', ' ').replace('unspecified', '');

/** @param {string} text */
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @template T @param {T[]} items @param {(item: T) => Numeric} of */
export const sum = (items, of) => items.reduce((total, item) => total + Number(of(item) ?? 0), 0);

/** Makes `text` one word for a shell. Invisible characters become escapes of bash and zsh. @param {string} text */
export function quote(text) {
  if (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(text)) return text;
  if (!/\p{C}/u.test(text)) return `'${text.replaceAll("'", "'\\''")}'`;
  /** @param {string} char */
  const escape = (char) => [...new TextEncoder().encode(char)].map((it) => `\\x${it.toString(16).padStart(2, '0')}`);
  return `$'${text.replace(/[\p{C}'\\!]/gu, (char) => escape(char).join(''))}'`;
}
