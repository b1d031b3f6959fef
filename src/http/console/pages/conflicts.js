// What was dropped? `#/conflicts[/NAMESPACE]?view=open|late`; `id` or `key` opens one conflict of the namespace `in`.
import { Loaded, Page, Select, Tabs } from '../components.js';
import { html } from '../preact.js';
import { href, navigate } from '../router.js';
import { useNamespaces } from '../session.js';
import { Dropped, Late, Open, PERIODS } from './conflicts/lists.js';
import { KeyFilter, withQuery } from './data/parts.js';
import { useRegions } from './data/requests.js';

/** `has` selects the namespaces that can have such entries. @type {{ name: string, title: string, list: unknown, has: (it: import('./data/parts.js').Namespace) => boolean }[]} */
const VIEWS = [
  { name: '', title: 'Dropped values', list: Dropped, has: (it) => ['RULE_LWW', 'RULE_SIBLINGS', 'RULE_MAP'].includes(it.rule) },
  { name: 'open', title: 'Open conflicts', list: Open, has: (it) => it.rule === 'RULE_SIBLINGS' },
  { name: 'late', title: 'Late writes', list: Late, has: (it) => Number(it.policyVersion) > 0 },
];

/** @param {import('../router.js').Route} props */
export default function Conflicts({ path: [selected = ''], query }) {
  const namespaces = useNamespaces();
  const regions = useRegions();
  const view = VIEWS.find((it) => it.name === query.view) ?? VIEWS[0];
  /** @param {string} label @param {string} name @param {(string | string[])[]} options */
  const filter = (label, name, options) =>
    html`<${Select} label=${label} value=${query[name] ?? ''} options=${options} onChange=${(/** @type {string} */ it) => navigate(withQuery({ [name]: it }))} />`;
  /** @param {string} namespace @param {import('../router.js').Query} parameters */
  const target = (namespace, parameters) => href('conflicts', namespace ? [namespace] : [], parameters);
  const tabs = VIEWS.map((it) => ({ title: it.title, href: target(selected, { view: it.name, prefix: query.prefix }), current: it === view }));
  const names = (namespaces.data ?? []).filter(view.has).map((it) => it.name);
  return html`<${Page} title="Conflicts" lead="What was dropped? Put it back, keep what won, or merge the two.">
    <${Tabs} label="Kinds of conflicts" items=${tabs} />
    <div class="toolbar">
      <${Select} label="Namespace" value=${selected} options=${[['', 'All namespaces'], ...names]} onChange=${(/** @type {string} */ it) => navigate(target(it, query))} />
      ${view.list !== Late && html`<${KeyFilter} label="Key prefix" name="prefix" />`}
      ${view.list === Dropped &&
      html`${filter('Losing region', 'origin', [['', 'Any region'], ...regions])}
        ${filter('Recorded', 'since', [['', 'Any time'], ...Object.keys(PERIODS).map((it) => [it, `Last ${it.replace(/\d+/, '$& ').replace('m', 'min')}`])])}
        ${filter('State', 'review', [['', 'To review'], ['reviewed', 'Reviewed'], ['all', 'All']])}`}
    </div>
    <${Loaded} poll=${namespaces}>${() => html`<${view.list} namespaces=${selected ? [selected] : names} selected=${selected} query=${query} />`}<//>
  <//>`;
}
