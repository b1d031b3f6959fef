// The links between regions: as a matrix, one by one, and on a map that shows the same facts.
import { get, post, url, useAction, usePoll } from '../api.js';
import { Card, Command, Dialog, Empty, ErrorNote, Facts, Icon, Table, withCode } from '../components.js';
import { bytes, capital, duration, plural } from '../format.js';
import { html, useLayoutEffect, useRef, useState } from '../preact.js';
import { href } from '../router.js';
import { session } from '../session.js';
import { endpointOf, isCurrent, isMember, lagText, largestLag, lasted, linkState, regionState, shownRegions, StateBadge } from './state.js';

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

/** Only the sending region has these counts. @param {{ to: string }} props */
function SentByNamespace({ to }) {
  const { data, error } = usePoll((signal) => get('/v1/links', { peerRegion: to }, { signal }), [to], 5000);
  /** @type {Map<string, number>} */
  const sent = new Map();
  for (const { namespace, sentBytes } of data?.links ?? []) sent.set(namespace, (sent.get(namespace) ?? 0) + Number(sentBytes));
  const rows = [...sent].filter(([, size]) => size > 0).sort((a, b) => b[1] - a[1]).slice(0, 10);
  const columns = [
    { title: 'Namespace', cell: (/** @type {[string, number]} */ [name]) => name },
    { title: 'Sent, before compression', cell: (/** @type {[string, number]} */ [, size]) => bytes(size) },
  ];
  return html`${rows.length > 0 && html`<${Table} label="The namespaces that have sent most" columns=${columns} rows=${rows} />`}<${ErrorNote} error=${error} />`;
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
    ['Time to catch up', link.catchUpSeconds > 0 && duration(link.catchUpSeconds)],
    ['Rate when last full', link.bytesPerSecond > 0 && `${bytes(link.bytesPerSecond)}/s`],
    ['Round trip', link.roundTripSeconds > 0 && `${Math.ceil(link.roundTripSeconds * 1000)} ms`],
    ['Last error', link.lastError && withCode(link.lastError)],
    ['Age of these figures', lagText(link.ageSeconds)],
  ];
  return html`<${Dialog} title="Link from ${from} to ${to}" onClose=${onClose}>
    <${Facts} items=${facts} />
    ${from === overview.region && html`<${SentByNamespace} to=${to} />`}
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

/** @typedef {{ x: number, y: number }} Point */

/** With more regions, a pair has one line instead of two arrows, and its lag moves into the regions. */
export const FEW_REGIONS = 4;

/** Without the smaller unit. @param {number | undefined} lag */
const shortLag = (lag) => lag !== undefined && `lag ${lagText(lag).replace(/(?<=[a-z]) .*/, '')}`;

/** Spreads `count` points over a ring that touches all sides of the area. @param {number} count @param {Point} area @param {Point} box */
function ring(count, area, box) {
  const start = -Math.PI / 2 - (count % 2 || count > FEW_REGIONS ? 0 : Math.PI / count);
  const angles = Array.from({ length: count }, (_, index) => start + (2 * Math.PI * index) / count);
  /** @param {number[]} values @param {number} size @param {number} margin */
  const fit = (values, size, margin) => {
    const [low, high] = [Math.min(...values), Math.max(...values)];
    return values.map((it) => (high - low < 0.01 ? size / 2 : margin + ((it - low) / (high - low)) * (size - 2 * margin)));
  };
  const ys = fit(angles.map(Math.sin), area.y, box.y / 2 + 10);
  return fit(angles.map(Math.cos), area.x, box.x / 2 + 2).map((x, index) => ({ x, y: ys[index] }));
}

/** The path of an arrow between the edges of two boxes, beside the line through their centres. @param {Point} from @param {Point} to @param {Point} box */
function arrow(from, to, box) {
  const length = Math.hypot(to.x - from.x, to.y - from.y);
  const [dx, dy] = [(to.x - from.x) / length, (to.y - from.y) / length];
  const inset = Math.min(box.x / 2 / Math.abs(dx), box.y / 2 / Math.abs(dy)) + 12;
  /** @param {number} along @param {number} aside */
  const at = (along, aside) => `${from.x + dx * along - dy * aside} ${from.y + dy * along + dx * aside}`;
  const tip = length - inset;
  return { line: `M${at(inset, 6)}L${at(tip, 6)}`, head: `M${at(tip - 7, 2)}L${at(tip, 6)}L${at(tip - 7, 10)}` };
}

/** @param {{ overview: import('../types.js').Overview }} props */
export function RegionMap({ overview }) {
  const ref = useRef(/** @type {HTMLElement | null} */ (null));
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([it]) => setWidth(it.contentRect.width));
    if (ref.current) observer.observe(ref.current);
    return () => observer.disconnect();
  }, []);
  const regions = shownRegions(overview);
  const few = regions.length <= FEW_REGIONS;
  const narrow = width < 440;
  const box = few ? { x: narrow ? 104 : 140, y: 68 } : { x: narrow ? 80 : 100, y: 50 };
  const area = { x: Math.min(width, 620), y: regions.length < 3 ? 180 : few ? 320 : 540 };
  const points = ring(regions.length, area, box).map(({ x, y }) => ({ x: x + (width - area.x) / 2, y }));
  /** @param {Point} point */
  const place = ({ x, y }) => ({ left: `${x}px`, top: `${y}px` });

  const pairs = regions.flatMap(({ region: one }, a) =>
    regions.slice(0, a).flatMap(({ region: other }, b) => {
      const links = overview.links.filter((it) => [it.fromRegion, it.toRegion].every((name) => name === one.name || name === other.name));
      const [state] = links.map(linkState).sort((x, y) => x.rank - y.rank);
      // Diameters cross in the middle, so their labels are nearer to one end.
      const share = regions.length > 2 && (a - b) * 2 === regions.length ? 0.33 : 0.5;
      const [from, to] = [points[a], points[b]];
      const middle = { x: from.x + (to.x - from.x) * share, y: from.y + (to.y - from.y) * share };
      return state ? { name: one.name, links, state, from, to, middle } : [];
    }),
  );
  pairs.sort((a, b) => b.state.rank - a.state.rank);
  const troubled = pairs.filter((it) => it.state.tone !== 'ok');

  const lines = pairs.map(({ name, links, state, from, to }) => {
    if (!few) return html`<path class="line ${state.tone}" d="M${from.x} ${from.y}L${to.x} ${to.y}" />`;
    return links.map((link) => {
      const { line, head } = link.fromRegion === name ? arrow(from, to, box) : arrow(to, from, box);
      return html`<g class=${linkState(link).tone}><path class="line" d=${line} /><path d=${head} /></g>`;
    });
  });
  const labels = (few ? pairs : troubled.length <= 3 ? troubled : []).map(({ links, state, middle }) => {
    const lag = largestLag(links);
    const text = state.tone === 'ok' ? lagText(lag) : [state.text, !narrow && Number(lag) >= 1 && shortLag(lag)].filter(Boolean).join(' · ');
    return html`<span class="badge ${state.tone}" aria-hidden="true" style=${place(middle)}><${Icon} name=${state.tone} />${text}</span>`;
  });
  const boxes = regions.map((it, index) => {
    const { region, report } = it;
    const state = regionState(it);
    const lag = shortLag(largestLag(overview.links.filter((link) => link.toRegion === region.name)));
    const nodes = report && isCurrent(it) ? `${report.nodesUp} of ${plural(report.nodeCount, 'node')}` : '';
    return html`<a key=${region.name} class="place ${state.tone}" href=${href('region', [region.name])} title=${region.name}
      style=${{ ...place(points[index]), width: `${box.x}px`, height: `${box.y}px` }}>
      <strong><${Icon} name=${state.tone} /><span>${region.name}</span></strong>
      <small>${state.tone === 'ok' || state.text === 'degraded' ? (few ? nodes : lag) : state.text}</small>
      ${region.local && html`<em>here</em>`}
    </a>`;
  });
  return html`<div class="map ${few ? 'few' : 'many'}" ref=${ref} style=${{ height: `${area.y}px` }}>
    ${width > 0 && html`<svg width=${width} height=${area.y} aria-hidden="true">${lines}</svg>${labels}${boxes}`}
  </div>`;
}
