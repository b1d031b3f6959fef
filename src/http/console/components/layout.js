// Pages, cards and tables.
import { html, useEffect, useId } from '../preact.js';
import { AsOf, Empty } from './status.js';

/** @import { View } from '../preact.js' */
/** @typedef {{ title: string, actions?: View, poll?: import('../api.js').Poll<unknown>, children?: View }} Section */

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
 * The first column names the row. The label must differ from the title of the card.
 * @template T
 * @param {{ label: string, columns: (Column<T> | false)[], rows: T[], rowKey?: (row: T) => unknown, empty?: View }} props
 */
export function Table({ label, columns, rows, rowKey, empty }) {
  if (!rows.length) return typeof empty === 'object' ? empty : html`<${Empty} title=${empty ?? 'None'} />`;
  const shown = columns.filter((it) => !!it);
  /** @param {Column<T>} column */
  const align = (column) => (column.numeric ? 'numeric' : undefined);
  /** @param {T} row */
  const cells = (row) =>
    shown.map((it, index) =>
      index ? html`<td class=${align(it)}>${it.cell(row)}</td>` : html`<th scope="row" class=${align(it)}>${it.cell(row)}</th>`,
    );
  return html`<div class="scroll" tabindex="0" role="group" aria-label=${label}>
    <table aria-label=${label}>
      <thead>
        <tr>${shown.map((it) => html`<th scope="col" class=${align(it)}><span class=${it.hidden ? 'unseen' : ''}>${it.title}</span></th>`)}</tr>
      </thead>
      <tbody>${rows.map((row, index) => html`<tr key=${rowKey?.(row) ?? index}>${cells(row)}</tr>`)}</tbody>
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
