// What the pages about performance have in common. All their facts are those of the serving region.
import { Note, Select } from '../../components.js';
import { capital, decimal, duration } from '../../format.js';
import { html } from '../../preact.js';
import { navigate, route, withQuery } from '../../router.js';
import { session, useNamespaces } from '../../session.js';

/** @param {string} id */
export const nodeName = (id) => `${session.value.region}-${id}`;

/** A figure that is never rounded to nothing. @param {number} value */
const figure = (value) => (value > 0 && value < 0.05 ? '< 0.1' : decimal(value));

export const rate = (value = 0) => `${figure(value)}/s`;

/** @param {number} share */
export const percent = (share) => `${figure(100 * share || 0)}%`;

/** @param {number | undefined} seconds */
export const latency = (seconds) => (seconds === undefined ? '–' : seconds < 0.001 ? `${figure(seconds * 1000)} ms` : duration(seconds));

/** The properties of a chart of latencies. */
export const LATENCY = /** @type {const} */ ({ unit: { format: latency, scale: 'logarithmic' }, least: 0.001 });

/** A bar beside its figure, which is by default the share. @param {{ share: number, tone?: string, children?: import('../../preact.js').View }} props */
export const Bar = ({ share, tone = 'info', children = percent(share) }) =>
  html`<span class="bar ${tone}"><svg aria-hidden="true"><rect width="${Math.min(100, 100 * share || 0)}%" height="100%" /></svg><span>${children}</span></span>`;

/** Names the nodes whose part a reply lacks. @param {{ reply: { missingNodes: import('../../types.js').MissingNode[] } }} props */
export const Missing = ({ reply: { missingNodes } }) =>
  missingNodes.length > 0 &&
  html`<${Note} tone=${missingNodes.every((it) => it.tooOld) ? 'info' : 'warn'} role="status" title="This page is incomplete:">
    ${missingNodes.map((it) => it.text).join('; ')}.
  <//>`;

/** Sets a parameter of the view; `all` is the title of its absence. @param {{ name: string, label?: string, all: string, options: (string | [string, string])[], reset?: import('../../router.js').Query }} props */
export const Filter = ({ name, label = capital(name), all, options, reset }) =>
  html`<${Select} label=${label} value=${route.use().query[name] ?? ''} options=${[['', all], ...options]}
    onChange=${(/** @type {string} */ it) => navigate(withQuery({ ...reset, [name]: it }))} />`;

export const NamespaceFilter = () => html`<${Filter} name="namespace" all="All namespaces" options=${useNamespaces().data?.map((it) => it.name) ?? []} />`;
