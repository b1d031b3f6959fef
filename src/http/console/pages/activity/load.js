// The load of the region and its nodes, now and over time.
import { get, usePoll } from '../../api.js';
import { HISTORY_SECONDS } from '../../cluster/chart.js';
import { seconds } from '../../cluster/state.js';
import { Badge, Note } from '../../components.js';
import { sum } from '../../format.js';
import { html, useRef } from '../../preact.js';
import { withQuery } from '../../router.js';
import { Filter, Missing, nodeName } from './parts.js';

/** @import { GetLoadResponse, LoadSample, MissingNode, NodeLoad } from '../../types.js' */
/** A node, which has no figures if it is missing. @typedef {Partial<NodeLoad> & { name: string, missing?: MissingNode }} Row */
/** The sources of `history` are the names of the region and its nodes. @typedef {{ now: GetLoadResponse, rows: Row[], history: import('../../cluster/chart.js').History<LoadSample> }} Load */

/** @param {LoadSample | undefined} sample */
const requests = (sample) => sum([sample?.reads, sample?.writes], (it) => it?.count);

/**
 * Asks only for new samples, unless other nodes respond than before. What a node reported stays when it stops or restarts.
 * @returns {import('../../api.js').Poll<Load>}
 */
export function useLoad() {
  const known = useRef({ reporters: '', after: '', samples: /** @type {Load['history']['samples']} */ (new Map()) });
  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    const { reporters, after, samples } = known.current;
    /** @type {GetLoadResponse} */
    const now = await get('/v1/load', { includeHistory: true, historyAfterTime: after }, { signal });
    const end = seconds(now.time);
    const rows = [...now.nodes, ...now.missingNodes.map((missing) => ({ nodeId: missing.nodeId, missing, history: [] }))]
      .sort((a, b) => Number(a.nodeId) - Number(b.nodeId))
      .map((it) => ({ ...it, name: nodeName(it.nodeId) }));
    /** @type {typeof samples} */
    const merged = new Map();
    for (const { name, history } of [{ name: now.region, history: now.history }, ...rows]) {
      const all = new Map(samples.get(name)?.map((it) => [it.second, it]));
      for (const sample of history) {
        const second = seconds(sample.time);
        // With fewer requests than before, a sample of the region lacks a node.
        if (requests(sample) >= requests(all.get(second))) all.set(second, { ...sample, second });
      }
      merged.set(name, [...all.values()].filter((it) => it.second > end - HISTORY_SECONDS));
    }
    const ids = `${now.nodes.map((it) => it.nodeId)}`;
    known.current = { reporters: ids, after: !after || ids === reporters ? new Date((end - 30) * 1000).toISOString() : '', samples: merged };
    return { now, rows, history: { end, step: now.sampleSeconds, samples: merged } };
  };
  return usePoll(load, [], 2500);
}

/** The choice of a node, and what is missing. @param {{ load: Load, node?: string }} props */
export const NodeChoice = ({ load: { now, rows }, node }) =>
  html`<div class="toolbar"><${Filter} name="node" all="All nodes" options=${rows.map((it) => it.name)} /></div>
    ${node && !rows.some((it) => it.name === node) && html`<${Note} tone="warn">${now.region} has no node “${node}”.<//>`}
    <${Missing} reply=${now} />`;

/** @type {import('../../components.js').Column<Row>} */
export const NODE_COLUMN = {
  title: 'Node',
  cell: ({ name, missing }) => html`<span class="nowrap">
    <a href=${withQuery({ node: name })}>${name}</a> ${missing && html`<${Badge} tone=${missing.tooOld ? 'idle' : 'bad'}>${missing.tooOld ? 'earlier release' : 'no response'}<//>`}
  </span>`,
};
