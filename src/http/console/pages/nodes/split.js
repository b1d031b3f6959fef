// How far each region has split its shards.
import { isCurrent, isMember } from '../../cluster/state.js';
import { Badge, Card, Table, withCode } from '../../components.js';
import { bytes, duration, withNodeNames } from '../../format.js';
import { html } from '../../preact.js';

/** @import { Overview, RegionOverview, ShardSplit } from '../../types.js' */

/** In a large region, many shards split at once. */
const SHOWN = 4;

/** @param {RegionOverview} it */
const splitOf = (it) => (isCurrent(it) ? it.report?.split : undefined);

/** @param {ShardSplit} it */
function step({ shard, phase, copiedBytes, totalBytes, waitsFor }) {
  if (waitsFor) return `Waiting: ${waitsFor}`;
  if (phase === 'SPLIT_PHASE_PREPARING') return `Copying shard ${shard}: ${bytes(copiedBytes)} of ${bytes(totalBytes)}`;
  return phase === 'SPLIT_PHASE_QUEUED' ? [] : `Replacing shard ${shard}`;
}

/** Nothing unless a region is splitting. @param {{ overview: Overview }} props */
export function Split({ overview }) {
  const regions = overview.regions.filter(isMember);
  const splits = regions.flatMap((it) => it.report?.split ?? []);
  const round = Math.max(...splits.map((it) => it.round));
  const wanted = Math.max(...splits.filter((it) => it.round === round).map((it) => it.wantedCount));
  if (splits.every((it) => it.finished && it.wantedCount === wanted)) return null;
  /** @param {RegionOverview} it */
  const state = (it) => {
    const split = splitOf(it);
    if (!split) return ['idle', 'no report'];
    if (split.round < round && round % 2 === 1) return ['idle', 'not yet cancelled'];
    if (split.wantedCount < wanted) return ['idle', 'not begun'];
    const stalled = overview.problems.some(({ code, subject }) => code === 'SPLIT_STALLED' && subject.region === it.region.name);
    return stalled ? ['warn', `stalled for ${duration(split.idleSeconds)}`] : split.finished ? ['ok', 'finished'] : ['info', 'splitting'];
  };
  /** @param {RegionOverview} it */
  const progress = (it) => {
    const count = splitOf(it)?.shardCount;
    return count ? html`${count} of ${wanted}<progress aria-label="Split of ${it.region.name}" max=${wanted} value=${count} />` : '–';
  };
  /** @param {RegionOverview} it */
  const steps = (it) => {
    const texts = [...new Set(splitOf(it)?.shards.flatMap(step) ?? [it.reportError])];
    if (texts.length > SHOWN) texts.push(`and ${texts.splice(SHOWN).length} more`);
    return texts.map((text) => html`<div>${withCode(withNodeNames(text, it.region.name))}</div>`);
  };
  /** @type {import('../../components.js').Column<RegionOverview>[]} */
  const columns = [
    { title: 'Region', cell: (it) => it.region.name },
    { title: 'State', cell: (it) => html`<${Badge} tone=${state(it)[0]}>${state(it)[1]}<//>` },
    { title: 'Shards', cell: progress },
    { title: 'Now', cell: steps },
  ];
  return html`<${Card} title="Split" hint="All regions are splitting into ${wanted} shards. Balancing waits for the end.">
    <${Table} label="Progress of the split" columns=${columns} rows=${regions} />
  <//>`;
}
