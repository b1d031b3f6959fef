// The matrix of all links, and the details of one.
import { post, url, useAction } from '../api.js';
import { Card, Command, Dialog, Empty, ErrorNote, Facts, Icon, Table, withCode } from '../components.js';
import { bytes, capital, duration, plural } from '../format.js';
import { html } from '../preact.js';
import { href } from '../router.js';
import { session } from '../session.js';
import { endpointOf, isMember, lagText, lasted, linkState, StateBadge } from './state.js';

/** @import { Overview } from '../types.js' */

/** @param {Overview} overview @param {string} from @param {string} to */
const find = (overview, from, to) => overview.links.find((it) => it.fromRegion === from && it.toRegion === to);

/** @param {import('../types.js').RegionLink} link */
export const backlog = (link) =>
  link.unacknowledgedEvents === '0' ? 'nothing' : link.unacknowledgedEvents && `${plural(link.unacknowledgedEvents, 'change')}, ${bytes(link.unacknowledgedBytes)}`;

/** @param {{ overview: Overview }} props */
export function Matrix({ overview }) {
  const names = overview.regions.filter(isMember).map((it) => it.region.name);
  /** @param {string} from @param {string} to */
  const cell = (from, to) => {
    const link = find(overview, from, to);
    if (!link) return null;
    const { tone, text } = linkState(link);
    return html`<a class="link ${tone}" href=${href('overview', [], { from, to })}>
      <span class="unseen">${from} to ${to}: </span>
      <${Icon} name=${tone} />
      <span class=${tone === 'ok' ? 'unseen' : ''}>${text}</span>
      ${' '}${tone === 'ok' ? lagText(link.lagSeconds) : Number(link.lagSeconds) >= 1 && html`<small>lag ${lagText(link.lagSeconds)}</small>`}
    </a>`;
  };
  const columns = [
    { title: 'From', cell: (/** @type {string} */ from) => from },
    ...names.map((to) => ({ title: `to ${to}`, cell: (/** @type {string} */ from) => cell(from, to) })),
  ];
  const empty = html`<${Empty} title="There is only one region">Add another with <code>tombolo ctl region add</code>.<//>`;
  return html`<div class="matrix">
    <${Card} title="Links" hint="Lag: the age of the oldest change that is not confirmed.">
      <${Table} label="Links by sender and receiver" columns=${columns} rows=${names.length > 1 ? names : []} empty=${empty} />
    <//>
  </div>`;
}

/** @param {{ overview: Overview, from: string, to: string, onClose: () => void }} props */
export function LinkDialog({ overview, from, to, onClose }) {
  const link = find(overview, from, to);
  const paused = link?.state === 'LINK_STATE_PAUSED';
  const verb = paused ? 'resume' : 'pause';
  const { run, busy, error } = useAction(() => post(url`/v1/links/${from}:${verb}`).then(onClose));
  if (!link) return null;
  const here = to === overview.region;
  const facts = [
    ['State', html`<${StateBadge} state=${linkState(link)} /> ${link.sinceTime && `for ${lasted(overview, link.sinceTime)}`}`],
    ['Lag', link.lagSeconds === undefined ? `Unknown: ${from} does not report` : duration(link.lagSeconds)],
    ['Not confirmed', backlog(link)],
    ['Last error', link.lastError && withCode(link.lastError)],
    ['Age of these figures', lagText(link.ageSeconds)],
  ];
  return html`<${Dialog} title="Link from ${from} to ${to}" onClose=${onClose}>
    <${Facts} items=${facts} />
    ${session.value.may.operate &&
    html`<p class="muted">
        While it is paused, ${to} pulls nothing from ${from}, also after a restart. Writes may still arrive through a third region.
        ${!here && ` The receiver decides, so use the console of ${to}, or this command.`}
      </p>
      <${Command} args=${['ctl', 'link', verb, from]} endpoint=${endpointOf(overview.regions.find((it) => it.region.name === to))} />
      <${ErrorNote} error=${error} />
      ${here && html`<div class="row end"><button class=${paused ? 'primary' : 'danger'} aria-disabled=${busy} onClick=${run}>${capital(verb)} the link</button></div>`}`}
  <//>`;
}
