// Shows, compares and edits keys and values. An edit changes no byte that the user leaves alone.
import { Select } from './components.js';
import { bytes as size, count, plural } from './format.js';
import { html, useId, useMemo, useRef } from './preact.js';
import { INVISIBLE, bytesOf, dataOf, escapeChar, escaped, hex, hexLines, textOf, unescaped, utf8 } from './values/bytes.js';
import { diff } from './values/diff.js';
import { compact, indented } from './values/json.js';
import { cut, Escape } from './values/name.js';

export * from './values/bytes.js';
export { KeyLink, Name } from './values/name.js';

/** @import { Element, Value } from './types.js' */
/** @import { Line } from './values/diff.js' */

// What one value may add to the page. A download has all of it.
const LINES_MAX = 300;
const CHARACTERS_MAX = 20_000;
const MARKS_MAX = 1000;
/** Unchanged lines that are shown around a change. */
const CONTEXT = 6;

/** @param {string} text */
const visible = (text) => text.split(INVISIBLE).map((it, at) => (at % 2 ? Escape(escapeChar(it)) : it));

/** The path of a field in a map, with escapes. @param {string[]} path */
export const pathOf = (path) => path.map((it) => escaped(bytesOf(it)).replaceAll('/', '\\x2f')).join('/');

/** The first elements of a set. @param {NonNullable<Value['set']>} set */
export const elementsOf = ({ elements = [], elementsBase64 }, limit = Infinity) =>
  elementsBase64?.slice(0, limit).map((it) => bytesOf('', it)) ?? elements.slice(0, limit).map((it) => bytesOf(it));

/** The beginning of a value, as one line. @param {Value} value @returns {string} */
export function summary(value, length = 100) {
  if (value.counter !== undefined) return `${value.saturated ? 'beyond ' : ''}${BigInt(value.counter).toLocaleString('en')}`;
  if (value.flag !== undefined) return value.flag ? 'enabled' : 'disabled';
  if (value.set) return cut(`{${elementsOf(value.set, 40).map((it) => escaped(it.subarray(0, length))).join(', ')}}`, length);
  if (value.map) return cut(`{${value.map.fields.slice(0, 20).map((it) => `${it.name}: ${summary(it.value, length)}`).join(', ')}}`, length);
  if (value.dataBase64 !== undefined) return cut(`0x${hex(bytesOf('', value.dataBase64.slice(0, 128)))}`, Math.min(length, 50));
  return cut(value.data ?? '', length).replace(/\s*\n\s*/g, ' ');
}

/** What a write did to an element of a typed value. @param {Element} element @param {Value | undefined} value */
export function elementSummary(element, value) {
  const member = escaped(bytesOf(element.member, element.memberBase64));
  const change = /** @type {Record<string, string>} */ ({
    ELEMENT_KIND_SET: `${value ? 'insert' : 'remove'} ${member}`,
    ELEMENT_KIND_COUNTER: `share of ${element.shareRegion} ${value ? `= ${summary({ counter: element.shareTotal })}` : 'deleted'}`,
    ELEMENT_KIND_FLAG: value ? 'enabled' : 'disabled',
  })[element.kind];
  return cut([pathOf(element.fieldPath), change ?? (value ? summary(value) : 'deleted')].filter(Boolean).join(': '), 120);
}

/** Shows a `summary`. @param {{ text: string }} props */
export const Preview = ({ text }) =>
  text ? html`<bdi class="preview" dir="ltr">${visible(text)}</bdi>` : html`<span class="muted">empty</span>`;

/**
 * Of values above `length`, only an excerpt is shown. It begins just before their first difference.
 * @param {(string | Uint8Array)[]} values @param {number} length
 */
function excerptStart([one, other = one], length) {
  if (one.length <= length && other.length <= length) return undefined;
  let at = 0;
  while (at < one.length && one[at] === other[at]) at++;
  return at === one.length && at === other.length ? 0 : Math.max(0, at - (at % 16) - 64);
}

/** Both as hex, as indented JSON, or as they are: whatever shows their differences. @param {Uint8Array[]} values */
function comparable(values) {
  const texts = values.map(textOf);
  if (!texts.every((it) => it !== undefined)) {
    const start = excerptStart(values, 32_000);
    const parts = start === undefined ? values : values.map((it) => it.subarray(start, start + 2048));
    return { kind: 'binary data', texts: parts.map(hexLines), excerpt: start !== undefined && `byte ${count(start)}` };
  }
  const start = excerptStart(texts, 200_000);
  if (start !== undefined) return { kind: 'text', texts: texts.map((it) => it.slice(start, start + 8000)), excerpt: `character ${count(start)}` };
  const json = texts.map(indented);
  const hidesDifference = json[0] === json[1] && texts[0] !== texts[1];
  return json.every((it) => it !== undefined) && !hidesDifference ? { kind: 'JSON', texts: json } : { kind: 'text', texts };
}

/** @param {Line[]} lines @param {'del' | 'ins'} tag */
function render(lines, tag) {
  const folds = lines.length > 40 && lines.some((it) => it.changed);
  /** @type {unknown[]} */
  const shown = [];
  let [characters, marks, skipped] = [CHARACTERS_MAX, MARKS_MAX, 0];
  const fold = () => skipped && shown.push(html`<div class="fold">${plural(skipped, 'equal line')}</div>`);
  for (const [at, line] of lines.entries()) {
    if (folds && !lines.slice(Math.max(0, at - CONTEXT), at + CONTEXT + 1).some((it) => it.changed)) {
      skipped++;
      continue;
    }
    fold();
    skipped = 0;
    const parts = [];
    let complete = shown.length < LINES_MAX;
    for (const { text, changed } of complete ? line.parts : []) {
      const short = line.changed && !changed && text.length > 600 ? `${cut(text, 200)}${text.slice(-200).replace(/^[\udc00-\udfff]/, '')}` : text;
      const pieces = visible(cut(short, characters));
      parts.push(changed ? html`<${tag}>${pieces.slice(0, marks)}<//>` : pieces.slice(0, marks));
      [characters, marks] = [characters - short.length, marks - pieces.length];
      complete = characters >= 0 && marks >= 0;
      if (!complete) break;
    }
    shown.push(html`<div class=${line.changed ? tag : undefined}>${parts}</div>`);
    if (!complete) return [...shown, html`<div class="fold">The rest is in the download (${count(lines.length)} lines in all).</div>`];
  }
  fold();
  return shown;
}

/** @param {Uint8Array<ArrayBuffer>} bytes */
function download(bytes) {
  const href = URL.createObjectURL(new Blob([bytes], { type: 'application/octet-stream' }));
  Object.assign(document.createElement('a'), { href, download: 'value' }).click();
  setTimeout(() => URL.revokeObjectURL(href), 10_000);
}

/**
 * Text, JSON or binary data. What differs from `other` is marked as removed if the value is `lost`, and else as added.
 * @param {{ label: string, value: Value, other?: Value, lost?: boolean, note?: import('./preact.js').View }} props
 */
export function ValueView({ label, value, other, lost, note }) {
  const { bytes, kind, lines } = useMemo(() => {
    const bytes = dataOf(value);
    // Both sides compare in the same order, so that they agree on what is common.
    const { kind, texts, excerpt } = comparable(!other ? [bytes] : lost ? [bytes, dataOf(other)] : [dataOf(other), bytes]);
    const lines = render(diff(texts[0], texts[1] ?? texts[0], kind === 'JSON')[lost ? 0 : 1], lost ? 'del' : 'ins');
    return { bytes, kind, lines: excerpt ? [html`<div class="fold">An excerpt from ${excerpt}. The download has all.</div>`, lines] : lines };
  }, [value.data, value.dataBase64, other?.data, other?.dataBase64, lost]);
  return html`<div class="value" role="group" aria-label=${label} tabindex="0" dir="ltr">${bytes.length ? lines : html`<div class="muted">empty</div>`}</div>
    <p class="value-foot">
      <span>${size(bytes.length)} of ${kind}${note}</span>
      <button type="button" class="quiet" aria-label="Download: ${label}" onClick=${() => download(bytes)}>Download</button>
    </p>`;
}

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

/** Indented, unless it is no JSON, or would become too long to parse. @param {Uint8Array} bytes */
function toJson(bytes) {
  const text = plain(bytes);
  const long = indented(text ?? '');
  return long && compact(long) ? long : text;
}

/**
 * Both directions return undefined for what the format cannot express.
 * @type {Record<string, { title: string, problem?: string, show: (bytes: Uint8Array) => string | undefined, parse: (text: string) => Uint8Array | undefined }>}
 */
const FORMATS = {
  text: { title: 'Text', show: plain, parse: utf8 },
  json: { title: 'JSON, stored compact', problem: 'This is not a JSON object or array.', show: toJson, parse: fromJson },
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
  // What a change of the format converts: invalid JSON as it was typed, and invalid hex as it was last valid.
  const last = useRef(/** @type {Uint8Array} */ (utf8('')));
  const source = (last.current = bytes ?? (draft.format === 'json' ? utf8(draft.text) : last.current));
  /** @param {string} format */
  const convert = (format) => onChange({ format, text: FORMATS[format].show(source) ?? '' });
  // Text is not offered for bytes that it would change.
  const formats = Object.keys(FORMATS).filter((it) => it === draft.format || it === 'escaped' || it === 'hex' || plain(source) !== undefined);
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
