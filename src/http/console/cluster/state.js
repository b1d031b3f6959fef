// The overview of the cluster, and its states in words.
import { get, usePoll } from '../api.js';
import { Ago, Badge, Note, Tabs } from '../components.js';
import { capital, duration, word } from '../format.js';
import { html, useRef } from '../preact.js';
import { href } from '../router.js';

/** @import { Overview, RegionLink, RegionOverview, Sample } from '../types.js' */
/** @typedef {{ tone: import('../components.js').Tone, text: string }} State */
/** The samples of each region. @typedef {{ end: number, step: number, samples: Map<string, (Sample & { second: number })[]> }} History */

const HISTORY_SECONDS = 900;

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
  if (report.nodesUp * 2 <= report.nodeCount) return { tone: 'bad', text: 'no quorum' };
  if (report.shardsWithLeader < report.shardCount) return { tone: 'bad', text: 'leader missing' };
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
