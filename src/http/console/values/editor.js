// Edits bytes as text, JSON or hex, without changing any that the user leaves alone.
import { Select } from '../components.js';
import { html, useId } from '../preact.js';
import { INVISIBLE, escaped, hexLines, textOf, unescaped, utf8 } from './bytes.js';
import { compact, indented } from './json.js';

/** @typedef {{ format: string, text: string }} Draft */

/** A text area changes carriage returns, and hides invisible characters. @param {Uint8Array} bytes */
function plain(bytes) {
  const text = textOf(bytes);
  return text === undefined || INVISIBLE.test(text) ? undefined : text;
}

/** @param {string} text */
function fromHex(text) {
  const digits = text.replace(/\s/g, '');
  if (digits.length % 2 || /[^\da-f]/i.test(digits)) return undefined;
  return new Uint8Array(digits.length / 2).map((_, at) => parseInt(digits.slice(2 * at, 2 * at + 2), 16));
}

/** @param {string} text */
function fromJson(text) {
  const json = compact(text);
  return json === undefined ? undefined : utf8(json);
}

/**
 * Both directions return undefined for what the format cannot express.
 * @type {Record<string, { title: string, problem?: string, show: (bytes: Uint8Array) => string | undefined, parse: (text: string) => Uint8Array | undefined }>}
 */
const FORMATS = {
  text: { title: 'Text', show: plain, parse: utf8 },
  json: { title: 'JSON, stored compact', problem: 'This is not a JSON object or array.', show: (it) => indented(plain(it) ?? ''), parse: fromJson },
  escaped: { title: 'Text with \\x00 escapes', show: escaped, parse: unescaped },
  hex: { title: 'Hex', problem: 'Hex needs two digits, 0 to f, for each byte.', show: hexLines, parse: fromHex },
};

/** A draft in the most readable format that gives the same bytes back. @param {Uint8Array} bytes @returns {Draft} */
export function draftOf(bytes) {
  const text = plain(bytes);
  const format = text === undefined ? (textOf(bytes) === undefined ? 'hex' : 'escaped') : compact(text) === text ? 'json' : 'text';
  return { format, text: FORMATS[format].show(bytes) ?? '' };
}

/** Undefined if the text does not fit its format. @param {Draft} draft */
export const draftBytes = ({ format, text }) => FORMATS[format].parse(text);

/** `bytes` are the `draftBytes`. @param {{ label: string, draft: Draft, bytes?: Uint8Array, onChange: (draft: Draft) => void }} props */
export function Editor({ label, draft, bytes, onChange }) {
  const id = useId();
  /** @param {string} format */
  const convert = (format) => onChange({ format, text: (bytes && FORMATS[format].show(bytes)) ?? draft.text });
  // Text is not offered for bytes that it would change.
  const formats = Object.keys(FORMATS).filter((it) => !bytes || it === draft.format || it === 'escaped' || it === 'hex' || plain(bytes) !== undefined);
  return html`<div class="editor">
    <div class="field">
      <label for=${id}>${label}</label>
      <textarea id=${id} rows=${Math.max(4, draft.text.split('\n', 14).length)} dir="ltr" spellcheck=${false} autocapitalize="off" value=${draft.text}
        aria-invalid=${!bytes} aria-describedby="${id}-problem"
        onInput=${(/** @type {{ currentTarget: HTMLTextAreaElement }} */ event) => onChange({ ...draft, text: event.currentTarget.value })} />
    </div>
    <${Select} label="Format" value=${draft.format} options=${formats.map((it) => [it, FORMATS[it].title])} onChange=${convert} />
    <p id="${id}-problem" class="invalid" role="status">${!bytes && FORMATS[draft.format].problem}</p>
  </div>`;
}
