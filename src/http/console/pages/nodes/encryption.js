// Whether each node of a region encrypts its files, and with which keys.
import { When } from '../../cluster/state.js';
import { Badge, Card, Empty, Table, withCode } from '../../components.js';
import { bytes, plural, sum } from '../../format.js';
import { html } from '../../preact.js';
import { isSilent } from './shards.js';

/** @import { DataKey, Node } from '../../types.js' */

/** @param {Node} node */
function state(node) {
  const it = node.encryption;
  if (!it) return isSilent(node) ? ['idle', 'unknown'] : ['warn', 'not encrypted', 'Its release cannot encrypt.'];
  if (!it.encrypted) return ['warn', 'not encrypted'];
  if (it.keyProblem) return ['bad', 'key unavailable', `It would not start again: ${it.keyProblem}`];
  if (it.renewalProblem) return ['warn', 'renewal failing', it.renewalProblem];
  return it.dataKeys.length > 1 ? ['info', 'renewing', it.renewalWaitsFor && `Waiting: ${it.renewalWaitsFor}`] : ['ok', 'encrypted'];
}

/** @param {DataKey} it */
const dataKey = (it) => html`<div class="nowrap">Key ${it.id}: ${plural(it.files, 'file')}, ${bytes(it.bytes)}, created <${When} time=${it.createTime} /></div>`;

/** @param {{ region: string, nodes: Node[] }} props */
export function Encryption({ region, nodes }) {
  if (!nodes.some((it) => it.encryption)) return null;
  if (!nodes.some((it) => it.encryption?.encrypted)) {
    const title = nodes.some(isSilent) ? 'No responding node encrypts its files' : 'No node encrypts its files';
    return html`<${Card} title="Encryption at rest"><${Empty} title=${title}>A new node does so with <code>storage.key_file</code>.<//><//>`;
  }
  /** @param {Node} node */
  const dataKeys = ({ nodeId, encryption }) => {
    const keys = encryption?.dataKeys ?? [];
    const progress = keys.length > 1 && html`<progress aria-label="Renewal of ${region}-${nodeId}" max=${sum(keys, (it) => it.bytes) || 1} value=${keys.at(-1)?.bytes} />`;
    return keys.length ? html`${keys.map(dataKey)}${progress}` : '–';
  };
  /** @type {(import('../../components.js').Column<Node> | false)[]} */
  const columns = [
    { title: 'Node', cell: (it) => html`<span class="nowrap">${region}-${it.nodeId}</span>` },
    { title: 'State', cell: (it) => html`<${Badge} tone=${state(it)[0]}>${state(it)[1]}<//>` },
    { title: 'Master key', cell: ({ encryption }) => (encryption?.encrypted ? html`<code class="nowrap">${encryption.masterKeyId}</code>` : '–') },
    { title: 'Data keys in use', cell: dataKeys },
    nodes.some((it) => state(it)[2]) && { title: 'Details', cell: (it) => withCode(state(it)[2] ?? '') },
  ];
  return html`<${Card} title="Encryption at rest" hint="A node needs its master key to start. New files get its last data key.">
    <${Table} label="Keys in use" columns=${columns} rows=${nodes} />
  <//>`;
}
