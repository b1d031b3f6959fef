// Counters, sets, maps, flags, maxima and minima, and the operations that change them.
import { Command, Field, Select, Table } from '../../components.js';
import { word } from '../../format.js';
import { html, useState } from '../../preact.js';
import { route } from '../../router.js';
import { Name, Preview, base64, elementsOf, escaped, pathOf, summary, textOf, unescaped } from '../../values.js';
import { KeyInput, Versions } from './edit.js';
import { Problem, exact, onSubmit, onText, withQuery } from './parts.js';
import { keyCommand, keyPath, useWrite, valueArgument } from './requests.js';

/** @import { Entry, Value } from '../../values/types.js' */
/** @typedef {{ path: string[], type: string, value: Value }} Leaf */

/** The fields of a map, without nesting. @param {Value} value @param {string[]} path @returns {Leaf[]} */
function leaves(value, path = [], dataType = '') {
  if (value.map) return value.map.fields.flatMap((it) => leaves(it.value, [...path, it.name], it.dataType));
  return [{ path, value, type: word(dataType, 'DATA_TYPE') || (['counter', 'set', 'flag'].find((it) => it in value) ?? 'register') }];
}

/** @param {NonNullable<Value['set']>} set */
const members = (set) => html`<ul class="members">${elementsOf(set).map((it) => html`<li><${Name} text=${escaped(it)} /></li>`)}</ul>`;

/** @type {import('../../components.js').Column<Leaf>[]} */
const COLUMNS = [
  { title: 'Field', cell: (it) => html`<${Name} text=${pathOf(it.path)} />` },
  { title: 'Type', cell: (it) => it.type },
  { title: 'Value', cell: ({ value }) => (value.set ? members(value.set) : html`<${Preview} text=${summary(value, 400)} />`) },
];

/** @param {{ entry: Entry }} props */
export function TypedValue({ entry: { versions, nextElementToken } }) {
  const [{ value = {}, originRegion, writeTime }] = versions;
  if ('data' in value || 'dataBase64' in value) return html`<${Versions} title="Value" versions=${versions} />`;
  return html`<div class="typed">
      ${value.map ? html`<${Table} label="Fields" columns=${COLUMNS} rows=${leaves(value)} />` : value.set ? members(value.set) : html`<p class="figure">${summary(value)}</p>`}
    </div>
    <div class="row">
      <p class="muted grow">Last changed in region ${originRegion} at ${exact(writeTime)}.</p>
      ${route.value.query.elements && html`<a href=${withQuery({ elements: '' })}>First elements</a>`}
      ${nextElementToken && html`<a href=${withQuery({ elements: nextElementToken })}>More elements</a>`}
    </div>`;
}

/**
 * By their names on the command line. `input` labels the operand.
 * @type {Record<string, { title: string, rules: string, input?: string, json: (encoded: string, text: string) => object }>}
 */
const OPERATIONS = {
  assign: { title: 'Assign', rules: 'MAP', input: 'Value', json: (it) => ({ assignBase64: it }) },
  add: { title: 'Add', rules: 'MAP COUNTER BOUNDED', input: 'Amount', json: (_, text) => ({ counterAdd: text }) },
  insert: { title: 'Insert', rules: 'MAP SET', input: 'Element', json: (it) => ({ setAdd: { elementsBase64: [it] } }) },
  remove: { title: 'Remove', rules: 'MAP SET', input: 'Element', json: (it) => ({ setRemove: { elementsBase64: [it] } }) },
  enable: { title: 'Enable', rules: 'MAP FLAG', json: () => ({ enable: true }) },
  disable: { title: 'Disable', rules: 'MAP FLAG', json: () => ({ enable: false }) },
  max: { title: 'Raise to', rules: 'MAP MAX', input: 'Value', json: (it) => ({ maximumBase64: it }) },
  min: { title: 'Lower to', rules: 'MAP MIN', input: 'Value', json: (it) => ({ minimumBase64: it }) },
  delete: { title: 'Delete the field', rules: 'MAP', json: () => ({ delete: {} }) },
};

/** @param {import('./edit.js').FormProps} props */
export function MutateForm({ namespace, name, entry, onDone }) {
  const rule = namespace.rule.slice('RULE_'.length);
  const offered = Object.keys(OPERATIONS).filter((it) => OPERATIONS[it].rules.includes(rule));
  const [typedName, setName] = useState(name);
  const [[verb, setVerb], [field, setField], [operand, setOperand]] = [useState(offered[0]), useState(''), useState('')];
  const [key, bytes, { input, json }] = [escaped(unescaped(typedName)), unescaped(operand), OPERATIONS[verb]];
  const fieldPath = field ? field.split('/').map((it) => textOf(unescaped(it)) ?? it) : [];
  // With it, a removal spares what was not shown. Additions ignore it.
  const context = verb === 'add' ? undefined : entry?.context;
  const write = useWrite(async (send) => {
    await send(`${keyPath('kv', namespace.name, key)}:mutate`, { operations: [{ fieldPath, ...json(base64(bytes), operand) }], context });
    setOperand('');
    onDone('', key);
  });
  const operation = `${field && `${field}:`}${verb}${input ? `=${valueArgument(bytes)}` : ''}`;
  const amount = verb === 'add' && { required: true, pattern: '-?[0-9]+', placeholder: '5 or -5' };
  return html`<form class="stack" aria-label="Change" onSubmit=${onSubmit(write.run)}>
    ${!entry && html`<${KeyInput} value=${typedName} onChange=${setName} />`}
    <div class="toolbar">
      ${rule === 'MAP' && html`<${Field} label="Field"><input class="mono" required placeholder="address/city" value=${field} onInput=${onText(setField)} /><//>`}
      <${Select} label="Operation" value=${verb} options=${offered.map((it) => [it, OPERATIONS[it].title])} onChange=${setVerb} />
      ${input && html`<div class="grow"><${Field} label=${input}><input class="mono" ...${amount} value=${operand} onInput=${onText(setOperand)} /><//></div>`}
      <button class="primary" aria-disabled=${write.busy}>Apply</button>
    </div>
    ${key && (field || rule !== 'MAP') && (operand || verb !== 'add') && html`<${Command} args=${[...keyCommand(['mutate'], namespace.name, key), ...(context ? ['--context-token', context] : []), '--', operation]} />`}
    <${Problem} error=${write.error} write />
  </form>`;
}
