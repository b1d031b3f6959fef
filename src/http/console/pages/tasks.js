// Does the background work of each node get done?
import { get, usePoll } from '../api.js';
import { Badge, Card, Command, Loaded, Page, Table } from '../components.js';
import { ago, count, duration } from '../format.js';
import { html } from '../preact.js';
import { session } from '../session.js';
import { Filter, Missing, nodeName } from './activity/parts.js';

/** @import { BackgroundTask, ListTasksResponse } from '../types.js' */

const ROWS_MAX = 500;

/** @param {BackgroundTask} it */
const isFailing = (it) => it.failingSeconds !== undefined;

/** @param {BackgroundTask} it */
function state({ failingSeconds, runningSeconds = 0 }) {
  if (failingSeconds !== undefined) return html`<${Badge} tone="bad">failing for ${duration(failingSeconds)}<//>`;
  return runningSeconds < 1 ? html`<${Badge} tone="ok">ok<//>` : html`<${Badge} tone="info">busy for ${duration(runningSeconds)}<//>`;
}

/** @type {import('../components.js').Column<BackgroundTask>[]} */
const COLUMNS = [
  { title: 'Task', cell: (it) => html`<span class="nowrap">${it.name}</span>` },
  { title: 'Node', cell: (it) => html`<span class="nowrap">${nodeName(it.nodeId)}</span>` },
  { title: 'State', cell: state },
  { title: 'Last pass', cell: (it) => html`<span class="nowrap">${it.lastPassAgeSeconds === undefined ? 'none yet' : ago(it.lastPassAgeSeconds)}</span>` },
  { title: 'Last error', cell: (it) => (it.lastError ? html`${it.lastError} <span class="muted nowrap">${ago(it.lastErrorAgeSeconds ?? 0)}</span>` : '–') },
];

/** @param {import('../router.js').Route} props */
export default function TasksPage({ query: { node } }) {
  const poll = usePoll((signal) => get('/v1/tasks', {}, { signal }), [], 2500);
  /** @param {ListTasksResponse} reply */
  const view = (reply) => {
    const nodes = [...new Set(reply.tasks.map((it) => it.nodeId))];
    const tasks = reply.tasks.filter((it) => !node || it.nodeId === node).sort((a, b) => Number(isFailing(b)) - Number(isFailing(a)));
    const hint = tasks.length > ROWS_MAX ? `The first ${ROWS_MAX} of ${count(tasks.length)}: choose a node.` : 'Failing tasks come first. The errors of the others have passed, or are expected.';
    return html`<div class="toolbar"><${Filter} name="node" all="All nodes" options=${nodes.map((it) => [it, nodeName(it)])} /></div>
      <${Missing} reply=${reply} />
      <${Card} title="Background tasks" hint=${hint}>
        <${Table} label="Tasks of each node" columns=${COLUMNS} rows=${tasks.slice(0, ROWS_MAX)} rowKey=${(/** @type {BackgroundTask} */ it) => `${it.nodeId} ${it.name}`} />
      <//>`;
  };
  return html`<${Page} title="Tasks in ${session.value.region}" lead="Does the background work of each node get done?" poll=${poll}>
    <${Loaded} poll=${poll}>${view}<//>
    <${Command} args=${['ctl', 'tasks', ...(node ? ['--node', node] : [])]} />
  <//>`;
}
