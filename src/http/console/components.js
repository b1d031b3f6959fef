// What pages are made of. Colour is never the only sign: each tone has its own icon.
import { useAction } from './api.js';
import { ago, capital, quote, timestamp } from './format.js';
import { html, useEffect, useId, useLayoutEffect, useRef, useState } from './preact.js';
import { session } from './session.js';
import { clock } from './store.js';

/** @import { View } from './preact.js' */
/** @typedef {'ok' | 'warn' | 'bad' | 'info' | 'idle'} Tone */

const RING = 'M21 12a9 9 0 1 1-18 0 9 9 0 0 1 18 0';
const ICONS = {
  ok: `${RING}M8 12.5l3 3 5-6.5`,
  warn: 'M12 3.5 22 20H2zM12 10v4M12 17v.1',
  bad: 'M8 3h8l5 5v8l-5 5H8l-5-5V8zM9 9l6 6M15 9l-6 6',
  info: `${RING}M12 11v5M12 8v.1`,
  idle: `${RING}M8.5 12h7`,
  pause: 'M9 6v12M15 6v12',
  play: 'M8 5v14l11-7z',
  copy: 'M9 9h11v11H9zM5 15H4V4h11v1',
  close: 'M6 6l12 12M18 6 6 18',
  arrow: 'M5 12h14M13 6l6 6-6 6',
  theme: `${RING}M12 3v18M12 8l6-2M12 13l8-3M12 18l8-3`,
  overview: 'M3 12h4l3-8 4 16 3-8h4',
  region: `${RING}M3 12h18M12 3c-5 5-5 13 0 18 5-5 5-13 0-18`,
  nodes: 'M4 4h16v6H4zM4 14h16v6H4zM8 7v.1M8 17v.1',
  compare: 'M4 8h15M15 4l4 4-4 4M20 16H5M9 12l-4 4 4 4',
  requests: 'M4 4v16h16M8 15l4-5 3 3 5-7',
  resources: 'M6 6h12v12H6zM10 3v3M14 3v3M10 18v3M14 18v3M3 10h3M3 14h3M18 10h3M18 14h3',
  'hot-spots': 'M12 3c1 5 6 6 6 12a6 6 0 0 1-12 0c0-2 1-4 2-5l2 2c1-3 0-6 2-9',
  'slow-requests': `${RING}M12 7v5l3 3`,
  events: 'M5 6v.1M5 12v.1M5 18v.1M10 6h10M10 12h7M10 18h10',
  tasks: 'M20 12a8 8 0 1 1-3-6.2M18 2v4.5h-4.5',
  namespaces: 'M12 3l9 5-9 5-9-5zM3 12.5l9 5 9-5M3 17l9 5 9-5',
  conflicts: 'M6 3v4c0 5 6 4 6 9v5M18 3v4c0 5-6 4-6 9',
  data: 'M4 5h16v14H4zM4 10h16M10 10v9',
  key: 'M12 15a4 4 0 1 1-8 0 4 4 0 0 1 8 0M11 12l9-8M16 8l3 3',
  live: 'M13 3 5 14h6l-1 7 9-11h-6z',
};

/** @param {{ name: keyof typeof ICONS }} props */
export const Icon = ({ name }) => html`<svg class="icon" viewBox="0 0 24 24" aria-hidden="true"><path d=${ICONS[name]} /></svg>`;

/** Without a tone, it is a plain label. @param {{ tone?: Tone, children: View }} props */
export const Badge = ({ tone, children }) =>
  html`<span class="badge ${tone}">${tone && html`<${Icon} name=${tone} />`}${children}</span>`;

/** A box with a message. @param {{ tone?: Tone, title?: View, role?: string, children?: View }} props */
export const Note = ({ tone = 'info', title, role, children }) =>
  html`<div class="note ${tone}" role=${role}>
    <${Icon} name=${tone} />
    <div>${title && html`<strong>${title}</strong> `}${children}</div>
  </div>`;

/** Shows what a server's message has in backticks as code. @param {string} text */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/** Nothing if there is no error. @param {{ error?: import('./api.js').ApiError, title?: string }} props */
export const ErrorNote = ({ error, title }) =>
  error &&
  html`<${Note} tone=${error.status === 403 ? 'idle' : 'bad'} role="alert" title=${title}>
    ${withCode(capital(error.message))} ${error.reason && html`<code class="muted">${error.reason}</code>`}
  <//>`;

/** @param {{ title: string, icon?: keyof typeof ICONS, children?: View }} props */
export const Empty = ({ title, icon = 'idle', children }) =>
  html`<div class="empty"><${Icon} name=${icon} /><strong>${title}</strong>${children && html`<div>${children}</div>`}</div>`;

/** "12 s ago", with the exact time as its title. @param {{ time: string | number }} props */
export function Ago({ time }) {
  const date = new Date(time);
  const seconds = (clock.use() - date.getTime()) / 1000;
  return html`<time datetime=${date.toISOString()} title=${timestamp(date)}>${ago(seconds)}</time>`;
}

/** The age of a poll's data. @param {{ poll: import('./api.js').Poll<unknown> }} props */
export function AsOf({ poll: { time, error } }) {
  if (!time) return null;
  const text = html`as of <${Ago} time=${time} />`;
  return error ? html`<${Badge} tone="warn"><span>Stale: ${text}</span><//>` : html`<span class="as-of">${text}</span>`;
}

/**
 * Renders a poll's last good data with the function that is its child, and its error.
 * @template T @param {{ poll: import('./api.js').Poll<T>, children: (data: T) => View }} props
 */
export function Loaded({ poll: { data, error }, children }) {
  // If the node is gone, one banner says so.
  const note = html`<${ErrorNote} error=${data === undefined || error?.status ? error : undefined} />`;
  if (data !== undefined) return html`${note}${children(data)}`;
  return error ? note : html`<div class="loading" role="status">Loading…</div>`;
}

/** @typedef {{ title: string, actions?: View, poll?: import('./api.js').Poll<unknown>, children?: View }} Section */

/** `lead` says which question the page answers. @param {Section & { lead?: View }} props */
export function Page({ title, lead, actions, poll, children }) {
  useEffect(() => void (document.title = `${title} · Tombolo`), [title]);
  return html`<header class="page-head">
      <div><h1>${title}</h1>${lead && html`<p class="muted">${lead}</p>`}</div>
      <div class="row">${poll && html`<${AsOf} poll=${poll} />`}${actions}</div>
    </header>
    <div class="stack">${children}</div>`;
}

/** A table that is a direct child reaches the card's edges. @param {Section & { hint?: View }} props */
export function Card({ title, hint, actions, poll, children }) {
  const id = useId();
  return html`<section class="card" aria-labelledby=${id}>
    <header>
      <div><h2 id=${id}>${title}</h2>${hint && html`<p class="muted">${hint}</p>`}</div>
      <div class="row">${poll && html`<${AsOf} poll=${poll} />`}${actions}</div>
    </header>
    ${children}
  </section>`;
}

/**
 * `numeric` aligns to the right; `hidden` keeps the title for screen readers only.
 * @template T @typedef {{ title: string, cell: (row: T) => View, numeric?: boolean, hidden?: boolean }} Column
 */

/**
 * The first column names the row. The label must differ from the title of the card. `group` returns the heading
 * under which a row stands.
 * @template T
 * @param {{ label: string, columns: (Column<T> | false)[], rows: T[], rowKey?: (row: T) => unknown,
 *   group?: (row: T) => string, empty?: View }} props
 */
export function Table({ label, columns, rows, rowKey, group, empty }) {
  if (!rows.length) return typeof empty === 'object' ? empty : html`<${Empty} title=${empty ?? 'None'} />`;
  const shown = columns.filter((it) => !!it);
  /** @param {Column<T>} column */
  const align = (column) => (column.numeric ? 'numeric' : undefined);
  /** @param {T} row */
  const cells = (row) =>
    shown.map((it, index) =>
      index ? html`<td class=${align(it)}>${it.cell(row)}</td>` : html`<th scope="row" class=${align(it)}>${it.cell(row)}</th>`,
    );
  /** @param {string | undefined} heading */
  const body = (heading) => html`<tbody key=${heading}>
    ${heading && html`<tr class="group"><th scope="rowgroup" colspan=${shown.length}>${heading}</th></tr>`}
    ${rows.filter((row) => group?.(row) === heading).map((row, index) => html`<tr key=${rowKey?.(row) ?? index}>${cells(row)}</tr>`)}
  </tbody>`;
  return html`<div class="scroll" tabindex="0" role="group" aria-label=${label}>
    <table aria-label=${label}>
      <thead>
        <tr>${shown.map((it) => html`<th scope="col" class=${align(it)}><span class=${it.hidden ? 'unseen' : ''}>${it.title}</span></th>`)}</tr>
      </thead>
      ${[...new Set(rows.map((row) => group?.(row)))].map(body)}
    </table>
  </div>`;
}

/** Large figures in a row. @param {{ items: { label: string, value: View, note?: View, tone?: string }[] }} props */
export const Stats = ({ items }) =>
  html`<dl class="stats">
    ${items.map((it) => html`<div class=${it.tone}><dt>${it.label}</dt><dd class="figure">${it.value}</dd>${it.note && html`<dd class="muted">${it.note}</dd>`}</div>`)}
  </dl>`;

/** Names and values; pairs without a value are left out. @param {{ items: [string, View][] }} props */
export const Facts = ({ items }) =>
  html`<dl class="facts">
    ${items.filter(([, value]) => value || value === 0).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}
  </dl>`;

/** Links to the views of one page. @param {{ label: string, items: { title: View, href: string, current: boolean }[] }} props */
export const Tabs = ({ label, items }) =>
  html`<nav class="tabs" aria-label=${label}>
    ${items.map((it) => html`<a href=${it.href} aria-current=${it.current ? 'true' : undefined}>${it.title}</a>`)}
  </nav>`;

/** Labels the control that is its child. @param {{ label: string, children: View }} props */
export const Field = ({ label, children }) => html`<label class="field"><span>${label}</span>${children}</label>`;

/** @param {{ label: string, value: string, options: (string | [string, string])[], onChange: (value: string) => void }} props */
export function Select({ label, value, options, onChange }) {
  const id = useId();
  const pairs = options.map((it) => (typeof it === 'string' ? [it, it] : it));
  if (!pairs.some(([it]) => it === value)) pairs.unshift([value, value]);
  /** @param {{ currentTarget: HTMLSelectElement }} event */
  const change = (event) => onChange(event.currentTarget.value);
  return html`<div class="field">
    <label for=${id}>${label}</label>
    <select id=${id} value=${value} onChange=${change}>${pairs.map(([it, title]) => html`<option key=${it} value=${it}>${title}</option>`)}</select>
  </div>`;
}

/**
 * Shows `tombolo ARGS`, quoted for a shell, with the serving node as its endpoint. Put `--` before users' text.
 * @param {{ args: string[], endpoint?: string }} props
 */
export function Command({ args, endpoint = session.value.endpoint }) {
  const end = args.includes('--') ? args.indexOf('--') : args.length;
  const text = ['tombolo', ...args.toSpliced(end, 0, ...(endpoint ? ['-e', endpoint] : []))].map(quote).join(' ');
  const code = useRef(/** @type {HTMLElement | null} */ (null));
  const [result, setResult] = useState('');
  useEffect(() => {
    const timer = setTimeout(() => setResult(''), 2000);
    return () => clearTimeout(timer);
  }, [result]);
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      setResult('Copied');
    } catch {
      // Only pages from localhost or with TLS have a clipboard.
      if (code.current) getSelection()?.selectAllChildren(code.current);
      setResult('Selected');
    }
  };
  return html`<div class="command">
    <code ref=${code}>${text}</code>
    <span role="status">${result}</span>
    <button type="button" class="quiet" aria-label="Copy the command" title="Copy the command" onClick=${copy}><${Icon} name="copy" /></button>
  </div>`;
}

/**
 * A modal dialog, open while it is rendered. Afterwards, the focus returns to where it was.
 * @param {{ title: string, onClose: () => void, wide?: boolean, children: View }} props
 */
export function Dialog({ title, onClose, wide, children }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const id = useId();
  useLayoutEffect(() => {
    const [element, opener] = [dialog.current, document.activeElement];
    element?.showModal();
    return () => {
      element?.close();
      setTimeout(() => {
        if (document.activeElement === document.body && !opener?.isConnected) document.querySelector('main')?.focus();
      });
    };
  }, []);
  return html`<dialog ref=${dialog} class=${wide ? 'wide' : ''} aria-labelledby=${id} onClose=${() => dialog.current && onClose()}>
    <header>
      <h2 id=${id}>${title}</h2>
      <button type="button" class="quiet" aria-label="Close" onClick=${onClose}><${Icon} name="close" /></button>
    </header>
    <div class="stack">${children}</div>
  </dialog>`;
}

/**
 * Explains an action, shows its command line, and runs it. Closes on success, and shows an error otherwise.
 * @param {{ title: string, verb: string, args: string[], action: () => Promise<unknown>, onClose: () => void,
 *   danger?: boolean, children?: View }} props
 */
export function Confirm({ title, verb, args, action, onClose, danger, children }) {
  const { run, busy, error } = useAction(() => action().then(onClose));
  return html`<${Dialog} title=${title} onClose=${onClose}>
    ${children}
    <${Command} args=${args} />
    <${ErrorNote} error=${error} />
    <div class="row end">
      <button type="button" onClick=${onClose}>Cancel</button>
      <button type="button" class=${danger ? 'danger' : 'primary'} aria-disabled=${busy} onClick=${() => run()}>${verb}</button>
    </div>
  <//>`;
}
