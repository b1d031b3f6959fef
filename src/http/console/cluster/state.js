// The overview of the cluster: its states in words, its problems, and their runbooks, which the node serves.
import { get, send, url, usePoll } from '../api.js';
import { Ago, Badge, Card, Dialog, Icon, Loaded, Note, Tabs, withCode } from '../components.js';
import { capital, duration, withNodeNames, word } from '../format.js';
import { html, useRef, useState } from '../preact.js';
import { href, navigate, route, withQuery } from '../router.js';
import { HISTORY_SECONDS } from './chart.js';

/** @import { Overview, RegionLink, RegionOverview, Sample } from '../types.js' */
/** @typedef {{ tone: import('../components.js').Tone, text: string }} State */
/** The samples of each region. @typedef {import('./chart.js').History<Sample>} History */

/** @param {import('../router.js').Query} query @param {AbortSignal} signal @returns {Promise<Overview>} */
export const getOverview = (query, signal) => get('/v1/overview', query, { signal });

export const useOverview = (query = {}, every = 1000) => usePoll((signal) => getOverview(query, signal), [query], every);

/** @param {string} time */
export const seconds = (time) => Date.parse(time) / 1000;

/** Asks only for new samples, unless other regions report than before. @returns {History | undefined} */
export function useHistory() {
  const known = useRef({ reporters: '', after: '', samples: /** @type {History['samples']} */ (new Map()) });
  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    const { reporters, after, samples } = known.current;
    const overview = await getOverview({ includeHistory: true, historyAfterTime: after }, signal);
    const [end, step] = [seconds(overview.time), overview.sampleSeconds];
    for (const { region, report } of overview.regions) {
      const added = report?.history.map((it) => ({ ...it, second: seconds(it.time) })) ?? [];
      const all = new Map([...(samples.get(region.name) ?? []), ...added].map((it) => [it.second, it]));
      samples.set(region.name, [...all.values()].filter((it) => it.second > end - HISTORY_SECONDS));
    }
    const now = `${overview.regions.filter(isCurrent).map((it) => it.region.name)}`;
    known.current = { reporters: now, after: now === reporters ? new Date((end - 30) * 1000).toISOString() : '', samples };
    return { end, step, samples };
  };
  return usePoll(load, [], 5000).data;
}

/** @param {RegionOverview} it */
export const isCurrent = (it) => !!it.report && !it.reportOutdated;

/** Neither fenced nor removed. @param {RegionOverview} it */
export const isMember = (it) => !/FENCED|REMOVED/.test(it.region.membership);

/** @param {Overview} overview */
export const shownRegions = (overview) => overview.regions.filter((it) => it.region.membership !== 'MEMBERSHIP_REMOVED');

/** @param {RegionOverview} it @returns {State} */
export function regionState(it) {
  const { region, report } = it;
  const membership = word(region.membership, 'MEMBERSHIP');
  if (!isMember(it)) return { tone: 'idle', text: membership };
  if (membership === 'regressed') return { tone: 'bad', text: membership };
  if (!region.local && !it.viaRegion && region.state === 'REGION_STATE_UNREACHABLE' && (!isCurrent(it) || it.reportError)) {
    return { tone: 'bad', text: 'unreachable' };
  }
  if (!report || it.reportOutdated) return { tone: 'idle', text: 'no report' };
  if (report.shardsWithLeader < report.shardCount) return { tone: 'bad', text: report.nodesUp * 2 <= report.nodeCount ? 'no quorum' : 'leader missing' };
  if (membership && membership !== 'active') return { tone: 'info', text: membership };
  return report.nodesUp < report.nodeCount ? { tone: 'warn', text: 'degraded' } : { tone: 'ok', text: 'up' };
}

/** The worst first. @type {Record<string, State['tone']>} */
const LINK_TONES = { down: 'bad', stalled: 'bad', degraded: 'warn', paused: 'warn', 'catching up': 'info', unknown: 'idle', streaming: 'ok' };

/** @param {RegionLink} link @returns {State & { rank: number }} */
export function linkState(link) {
  const text = word(`${link.state}`, 'LINK_STATE') || 'unknown';
  return { text, tone: LINK_TONES[text] ?? 'idle', rank: Object.keys(LINK_TONES).indexOf(text) };
}

/** Below a second, the figure is only noise. @param {number | undefined} lag */
export const lagText = (lag) => (lag === undefined ? '' : lag < 1 ? '< 1 s' : duration(Math.round(lag)));

/** @param {RegionLink[]} links */
export function largestLag(links) {
  const lags = links.flatMap((it) => it.lagSeconds ?? []);
  return lags.length ? Math.max(...lags) : undefined;
}

/** @param {{ state: State }} props */
export const StateBadge = ({ state }) => html`<${Badge} tone=${state.tone}>${state.text}<//>`;

/** The time from `time` to the overview, both by the clocks of nodes. @param {Overview} overview @param {string} time */
export const lasted = (overview, time) => duration(Math.max(1, Math.round(seconds(overview.time) - seconds(time))));

/** @param {{ time?: string }} props */
export const When = ({ time }) => (time ? html`<${Ago} time=${time} />` : '–');

/** An address at which a command reaches the region. @param {RegionOverview | undefined} it */
export const endpointOf = (it) => (it?.region.local ? undefined : (it?.region.clientAddresses[0] ?? 'ADDRESS'));

/**
 * Tabs for all regions, and the view of the one with the `name`, by default the serving one.
 * @param {{ page: string, overview: Overview, name?: string, children: (it: RegionOverview) => unknown }} props
 */
export function RegionTabs({ page, overview, name = overview.region, children }) {
  const it = overview.regions.find(({ region }) => region.name === name);
  const items = shownRegions(overview).map(({ region }) => ({ title: region.name, href: href(page, [region.name]), current: region.name === name }));
  const old = it?.report ? `These figures are ${lagText(it.reportAgeSeconds)} old.` : '';
  return html`<${Tabs} label="Regions" items=${items} />
    ${!it && html`<${Note} tone="warn">The cluster has no region “${name}”.<//>`}
    ${it && !isCurrent(it) && html`<${Note} tone="warn" title="${name} does not report. ${old}">${capital(it.reportError)}<//>`}
    ${it && children(it)}`;
}

/** The answer to a page's question. @param {{ tone: string, title: string, children?: unknown }} props */
export const Verdict = ({ tone, title, children }) =>
  html`<div class="answer ${tone}" data-testid="verdict"><${Icon} name=${tone} /><div><strong>${title}</strong>${children && html`<p>${children}</p>`}</div></div>`;

/** "a=b, c=d". @param {Record<string, string>} [labels] */
export const labelText = (labels = {}) => Object.entries(labels).map((it) => it.join('=')).join(', ');

/** The tone of failed requests: the cluster causes errors, and callers cause refusals. @param {number} errors @param {number} refusals */
export const failureTone = (errors, refusals) => (errors ? 'bad' : refusals ? 'warn' : undefined);

const SHOWN = 5;

/** The present view, with or without a runbook. @param {string} runbook */
const withRunbook = (runbook) => withQuery({ runbook });

/** @param {{ overview: import('../types.js').Overview, problems: import('../types.js').Problem[] }} props */
export function Problems({ overview, problems }) {
  const [all, setAll] = useState(false);
  const items = problems.slice(0, all ? undefined : SHOWN).map((it) => {
    const severity = word(`${it.severity}`, 'SEVERITY');
    const tone = severity === 'warning' ? 'warn' : 'bad';
    const runbook = /runbooks\/([\w-]+)\.md/.exec(it.runbook)?.[1];
    const local = /^(NODE|SHARD|COMMITS|DISK|CLOCK|CERT|TASK|REPLICAS|MOVES|ZONE|FEW_SHARDS)/.test(it.code);
    const place = it.subject.namespace ? href('namespaces', [it.subject.namespace]) : href(local ? 'nodes' : 'region', [it.subject.region]);
    // The page has only the tasks of the serving region.
    const target = it.code === 'TASK_FAILING' && it.subject.region === overview.region ? href('tasks', [], { node: it.subject.nodeId }) : place;
    const notes = [capital(severity), it.sinceTime && `for ${lasted(overview, it.sinceTime)}`, `${local ? 'in' : 'seen by'} ${it.reporterRegion}`];
    return html`<li key=${JSON.stringify([it.code, it.subject, it.reporterRegion])} class=${tone}>
      <${Icon} name=${tone} />
      <div>
        <a href=${target}>${withCode(capital(withNodeNames(it.text, it.subject.region)))}</a>
        <p class="muted">${notes.filter(Boolean).join(' · ')}${!runbook && it.runbook && ` · ${it.runbook}`}</p>
      </div>
      ${runbook && html`<a class="button" href=${withRunbook(runbook)}>Runbook</a>`}
    </li>`;
  });
  const more = html`<button class="quiet" onClick=${() => setAll(!all)}>${all ? 'Show fewer' : `Show all ${problems.length}`}</button>`;
  return html`<${Card} title="Problems" actions=${problems.length ? problems.length > SHOWN && more : html`<${Badge} tone="ok">none<//>`}>
    ${problems.length > 0 && html`<ul class="problems">${items}</ul>`}
  <//>`;
}

/** Renders code, emphasis and links. Of the manual, the node has only the runbooks. @param {string} text @returns {unknown[]} */
const inline = (text) =>
  text.split(/(`[^`]+`|\*\*[^*]+\*\*|\*[^*\s][^*]*\*|\[[^\]]+\]\([^)]+\))/).map((part, index) => {
    if (index % 2 === 0) return part;
    if (part[0] === '`') return html`<code>${part.slice(1, -1)}</code>`;
    if (part[0] === '*') return html`<strong>${inline(part.replace(/^\*+|\*+$/g, ''))}</strong>`;
    const [title, target] = part.slice(1, -1).split('](');
    const runbook = /^([\w-]+)\.md/.exec(target)?.[1];
    if (runbook) return html`<a href=${withRunbook(runbook)}>${inline(title)}</a>`;
    return html`${inline(title)}${target.startsWith('../') && ` (${new URL(target, 'file:///docs/operate/runbooks/').href.replace('file:///', '')})`}`;
  });

/** Renders the Markdown that runbooks use. @param {string} text */
function block(text) {
  if (text[0] === '#') return html`<h3>${inline(text.replace(/^#+ /, ''))}</h3>`;
  if (text[0] === '>') return html`<${Note} tone="warn">${inline(text.replace(/^> ?(\[!WARNING\]\n)?/gm, ''))}<//>`;
  if (text[0] === '|') {
    const [head, , ...rows] = text.split('\n').map((it) => it.split(/(?<!\\)\|/).slice(1, -1).map(inline));
    return html`<table><tr>${head.map((it) => html`<th>${it}</th>`)}</tr>${rows.map((row) => html`<tr>${row.map((it) => html`<td>${it}</td>`)}</tr>`)}</table>`;
  }
  const [before, ...items] = text.split(/^(?:-|\d+\.) /m);
  const start = /^(\d+)\. /m.exec(text)?.[1];
  return html`${before && html`<p>${inline(before)}</p>`}
    ${items.length > 0 && html`<${start ? 'ol' : 'ul'} start=${start}>${items.map((it) => html`<li>${inline(it)}</li>`)}<//>`}`;
}

/** Code without the indent of the step that it belongs to. @param {string} code */
const unindented = (code) => code.replace(new RegExp(`^${/^ */.exec(code)?.[0]}`, 'gm'), '');

/** The runbook that the URL names. */
export function Runbook() {
  const name = route.use().query.runbook;
  const poll = usePoll(name ? async (signal) => (await send('GET', url`/console/runbooks/${name}.md`, { signal })).text() : null, [name], 0);
  if (!name) return null;
  const [, title = 'Runbook', body = ''] = /^# (.*)\n([^]*)/.exec(poll.data ?? '') ?? [];
  const blocks = body.split(/^ *```.*\n/m).map((part, index) =>
    index % 2 ? html`<pre>${unindented(part)}</pre>` : part.split(/\n\n+/).map((it) => it.trim() && block(it.trim())),
  );
  return html`<${Dialog} key=${name} wide title=${title} onClose=${() => navigate(withRunbook(''), { replace: true })}>
    <${Loaded} poll=${poll}>${() => html`<div class="stack runbook" tabindex="0">${blocks}</div>`}<//>
  <//>`;
}
