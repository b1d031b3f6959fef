// States, times and errors. Colour is never the only sign: each tone has its own icon.
import { ago, capital, timestamp } from '../format.js';
import { html } from '../preact.js';
import { clock } from '../store.js';

/** @import { View } from '../preact.js' */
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

/** Nothing if there is no error. @param {{ error?: import('../api.js').ApiError, title?: string }} props */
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

/** The age of a poll's data. @param {{ poll: import('../api.js').Poll<unknown> }} props */
export function AsOf({ poll: { time, error } }) {
  if (!time) return null;
  const text = html`as of <${Ago} time=${time} />`;
  return error ? html`<${Badge} tone="warn"><span>Stale: ${text}</span><//>` : html`<span class="as-of">${text}</span>`;
}

/**
 * Renders a poll's last good data with the function that is its child, and its error.
 * @template T @param {{ poll: import('../api.js').Poll<T>, children: (data: T) => View }} props
 */
export function Loaded({ poll: { data, error }, children }) {
  // If the node is gone, one banner says so.
  const note = html`<${ErrorNote} error=${data === undefined || error?.status ? error : undefined} />`;
  if (data !== undefined) return html`${note}${children(data)}`;
  return error ? note : html`<div class="loading" role="status">Loading…</div>`;
}
