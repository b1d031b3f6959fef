// The dialog of one key: its values, and the forms that write, change or delete what the person has seen.
import { url, usePoll } from '../../api.js';
import { AsOf, Command, Dialog, Field, Note, Select, Table } from '../../components.js';
import { period, timestamp, word } from '../../format.js';
import { html, useMemo, useState } from '../../preact.js';
import { href, navigate, route, withQuery } from '../../router.js';
import { useAllowed } from '../../session.js';
import { Editor, Name, Preview, base64, dataOf, draftBytes, draftOf, elementsOf, escaped, keyBase64, pathOf, summary, textOf, unescaped, utf8 } from '../../values.js';
import { membersOf, patchOf, rebased } from '../../values/patch.js';
import { Due, FormFoot, Hold, LocalNote, Merged, Pane, Problem, Read, ReadOnly, exact, focusInput, hasDocuments, isTyped, onSubmit, onText, takeFocus } from './parts.js';
import { keyArgument, keyCommand, keyPath, moved, mutateCommand, patchCommand, readKey, readOptions, sendPatch, useWrite, valueArgument } from './requests.js';

/** @import { Entry, Value, Version } from '../../types.js' */
/**
 * Without an `entry`, the key is new, and `name` is the beginning of its name.
 * @typedef {{ namespace: import('./parts.js').Namespace, name: string, entry?: Entry, onDone: (message: string, key: string) => void, onCancel: () => void }} FormProps
 */

/** @param {{ versions: Version[], title: string, other?: Value }} props */
const Versions = ({ versions, title, other }) =>
  html`<div class="panes">
    ${versions.map((version, at) => html`<${Pane} title=${versions.length > 1 ? `${title} ${at + 1}` : title} version=${version} other=${other ?? versions[at ? 0 : 1]?.value} />`)}
    ${!versions.length && html`<${Pane} title=${title} />`}
  </div>`;

/** @param {{ value: string, onChange: (text: string) => void }} props */
const KeyInput = ({ value, onChange }) =>
  html`<${Field} label="Key">
    <input class="mono" required autofocus dir="ltr" spellcheck=${false} autocapitalize="off" placeholder="Text; write a byte as \\xff" value=${value} onInput=${onText(onChange)} />
  <//>`;

/**
 * A commit of one write, with the check that the key is as in `seen`, or else absent. If the check fails, `seen`
 * becomes what the key holds now. An action that is text is a merge patch, for which only its own fields are checked.
 * @param {string} namespace @param {string} key @param {Entry | undefined} entry @param {() => void} onDone
 * @param {(before?: Value, now?: Value) => void} [onMoved]
 */
function useCheckedWrite(namespace, key, entry, onDone, onMoved) {
  const [last, setLast] = useState({ key, entry, changed: false });
  const seen = last.key === key ? last.entry : undefined;
  const context = seen?.versions.length ? seen.context : undefined;
  const write = useWrite(async (send, /** @type {object | string} */ action) => {
    const name = { keyBase64: keyBase64(key) };
    const checks = [context ? { ...name, contextCurrent: context } : { ...name, absent: {} }];
    const committed =
      typeof action === 'string'
        ? await sendPatch(send, namespace, key, action, context).catch((error) => error.reason !== 'CONFLICT_MOVED' && Promise.reject(error))
        : (await send(url`/v1/kv/${namespace}:commit`, { checks, writes: [{ ...name, ...action, context }] })).committed;
    if (committed) return onDone();
    const now = await readKey(namespace, key, {});
    setLast({ key, entry: now, changed: true });
    onMoved?.(seen?.versions[0]?.value, now.versions[0]?.value);
    throw moved();
  });
  const { word, flags } = keyArgument(key);
  const check = context ? ['--check-context', `${word}=${context}`] : ['--check-absent', word];
  return {
    ...write,
    error: write.error?.reason === 'CONFLICT_MOVED' ? undefined : write.error,
    seen,
    now: last.changed ? seen : undefined,
    /** @param {(key: string) => string[]} action */
    args: (action) => ['commit', ...check, ...action(word), ...flags, '-n', namespace],
    context,
  };
}

/** The time to live of a write that names none. @param {import('./parts.js').Namespace} namespace */
const defaultTtl = ({ policy }) => period(policy?.defaultTtl ?? policy?.maxTtl);

/** @param {FormProps} props */
function PutForm({ namespace, name, entry, onDone, onCancel }) {
  const first = entry?.versions[0];
  const [typedName, setName] = useState(name);
  const key = escaped(unescaped(typedName));
  const isDocument = hasDocuments(namespace);
  const [draft, setDraft] = useState(() => draftOf(dataOf(entry?.merged?.value ?? first?.value ?? { data: isDocument ? '{}' : '' })));
  const bytes = useMemo(() => draftBytes(draft), [draft]);
  const expireTime = first?.expireTime;
  const [expiry, setExpiry] = useState(expireTime ? 'same' : '');
  const [ttl, setTtl] = useState('1h');
  /** Keeps the next attempt from undoing the changes of others. @param {Value} [before] @param {Value} [now] */
  const rebase = (before, now) =>
    setDraft((it) => {
      const text = now && rebased(before?.data, textOf(draftBytes(it) ?? bytes ?? utf8('')), now.data);
      return text ? draftOf(utf8(text)) : it;
    });
  const write = useCheckedWrite(namespace.name, key, entry, () => onDone('Saved.', key), isDocument && first ? rebase : undefined);
  const stored = write.seen?.versions[0]?.value?.data;
  const keepsExpiry = expiry === (expireTime ? 'same' : '');
  const patch = useMemo(() => {
    const text = isDocument && keepsExpiry && stored && bytes && textOf(bytes);
    return text && membersOf(text) && patchOf(stored, text);
  }, [stored, bytes, keepsExpiry]);
  const save = () => bytes && write.run(patch || { put: { dataBase64: base64(bytes) }, ...{ same: { expireTime }, ttl: { ttl } }[expiry] });

  const remaining = `${Math.max(1, Math.round((Date.parse(expireTime ?? '') - Date.now()) / 1000))}s`;
  const ttlFlags = expiry ? ['--ttl', expiry === 'ttl' ? ttl : remaining] : [];
  const value = bytes && valueArgument(bytes);
  // `commit` cannot read a value from a file.
  const args = patch
    ? patchCommand(namespace.name, key, patch, write.context)
    : value === '@FILE'
      ? [...keyCommand(['put'], namespace.name, key), value, ...(write.context ? ['--context-token', write.context] : []), ...ttlFlags]
      : write.args((it) => ['--put', `${it}=${value}`, ...ttlFlags]);
  const changed =
    write.now &&
    html`<${Note} key=${write.now.context} tone="warn" role="alert" title="${first ? 'The key has changed since you read it' : 'This key exists'}, so nothing was written.">
      ${isDocument && first && stored
        ? 'Your draft is now the present document with your changes. Compare the two, and save again.'
        : 'Your draft is kept. Above is what the key holds now; saving again replaces that.'}
    <//>`;
  const options = [['', defaultTtl(namespace) ? `After ${defaultTtl(namespace)} (default)` : 'Never'], ...(expireTime ? [['same', `As before: ${timestamp(expireTime)}`]] : []), ['ttl', 'After a time to live']];
  return html`<form class="stack" aria-label="Edit" ref=${focusInput} onSubmit=${onSubmit(save)}>
    ${!entry && html`<${KeyInput} value=${typedName} onChange=${setName} />`}
    <${Editor} label=${isDocument ? 'Document' : 'Value'} draft=${draft} bytes=${bytes} onChange=${setDraft} />
    ${isDocument && first && html`<p class="muted">Only the fields that you change are written.</p>`}
    <div class="toolbar">
      <${Select} label="Expires" value=${expiry} options=${options} onChange=${setExpiry} />
      ${expiry === 'ttl' && html`<${Field} label="Time to live"><input required placeholder="90s, 30m or 7d" value=${ttl} onInput=${onText(setTtl)} /><//>`}
    </div>
    ${write.now && html`<${Versions} title="Present" versions=${write.now.versions} other=${bytes && { dataBase64: base64(bytes) }} />`}
    ${!write.now && entry && entry.versions.length > 1 && html`<${Note} tone="warn">This replaces all ${entry.versions.length} values of the key.<//>`}
    ${bytes && key && html`<${Command} args=${args} />`}
    <${FormFoot} problem=${write.error ? html`<${Problem} error=${write.error} write />` : changed}>
      <button type="button" onClick=${onCancel}>Cancel</button>
      <button class="primary" aria-disabled=${write.busy || !bytes}>Save</button>
    <//>
  </form>`;
}

/** @param {FormProps & { entry: Entry }} props */
function DeleteForm({ namespace, name, entry, onDone, onCancel }) {
  const done = () => onDone('Deleted.', name);
  const checked = useCheckedWrite(namespace.name, name, entry, done);
  // Typed values have no such check. With a context, their deletion spares what was not read.
  const { context } = entry;
  const mutate = useWrite((send) => send(`${keyPath('kv', namespace.name, name)}:mutate`, { operations: [{ delete: {} }], context }).then(done));
  const typed = isTyped(namespace);
  const args = typed ? [...keyCommand(['mutate'], namespace.name, name), 'delete', '--context-token', context] : checked.args((it) => ['--delete', it]);
  return html`${checked.now
      ? html`<${Note} key=${checked.now.context} tone="warn" role="alert" title="The key has changed since you read it, so it was not deleted.">Below is what it holds now.<//>`
      : html`<${Note} tone="warn" title="Delete this key in every region?">${typed ? 'Changes that were made since you read it remain.' : 'This cannot be undone.'}<//>`}
    ${!typed && html`<${Versions} title="Value" versions=${(checked.now ?? entry).versions} />`}
    <${Command} args=${args} />
    <${Problem} error=${checked.error ?? mutate.error} write />
    <div class="row end">
      <button ref=${takeFocus} onClick=${onCancel}>Cancel</button>
      <button class="danger" aria-disabled=${checked.busy || mutate.busy} onClick=${() => (typed ? mutate.run() : checked.run({ delete: {} }))}>Delete the key</button>
    </div>`;
}

/** @typedef {{ path: string[], type: string, value: Value, expireTime?: string }} Leaf */

/** The fields of a map, without nesting. @param {Value} value @param {string[]} path @param {string} [expireTime] @returns {Leaf[]} */
function leaves(value, path = [], dataType = '', expireTime) {
  if (value.map) return value.map.fields.flatMap((it) => leaves(it.value, [...path, it.name], it.dataType, it.expireTime));
  return [{ path, value, expireTime, type: word(dataType, 'DATA_TYPE') || (['counter', 'set', 'flag'].find((it) => it in value) ?? 'register') }];
}

/** An element of a set that never expires has the time 0. @param {string} [time] */
const expires = (time = '') => Date.parse(time) > 0 && html` <span class="expiry">expires <${Due} time=${time} /></span>`;

/** @param {NonNullable<Value['set']>} set */
const members = (set) => html`<ul class="members">${elementsOf(set).map((it, at) => html`<li><${Name} text=${escaped(it)} />${expires(set.expireTimes?.[at])}</li>`)}</ul>`;

/** @type {import('../../components.js').Column<Leaf>[]} */
const COLUMNS = [
  { title: 'Field', cell: (it) => html`<${Name} text=${pathOf(it.path)} />` },
  { title: 'Type', cell: (it) => it.type },
  { title: 'Value', cell: ({ value, expireTime }) => (value.set ? members(value.set) : html`<${Preview} text=${summary(value, 400)} />${expires(expireTime)}`) },
];

/** @param {{ entry: Entry }} props */
function TypedValue({ entry: { versions, nextElementToken } }) {
  const [{ value = {}, originRegion, writeTime, expireTime }] = versions;
  if ('data' in value || 'dataBase64' in value) return html`<${Versions} title="Value" versions=${versions} />`;
  return html`<div class="typed">
      ${value.map ? html`<${Table} label="Fields" columns=${COLUMNS} rows=${leaves(value)} />` : value.set ? members(value.set) : html`<p><span class="figure">${summary(value)}</span>${expires(expireTime)}</p>`}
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

/** @param {FormProps} props */
function MutateForm({ namespace, name, entry, onDone }) {
  const rule = namespace.rule.slice('RULE_'.length);
  const offered = Object.keys(OPERATIONS).filter((it) => OPERATIONS[it].rules.includes(rule));
  const [typedName, setName] = useState(name);
  const [[verb, setVerb], [field, setField], [operand, setOperand]] = [useState(offered[0]), useState(''), useState('')];
  const [key, bytes, { input, json }] = [escaped(unescaped(typedName)), unescaped(operand), OPERATIONS[verb]];
  const fieldPath = field ? field.split('/').map((it) => textOf(unescaped(it)) ?? it) : [];
  // With it, a removal spares what was not shown. Additions ignore it.
  const context = verb === 'add' ? undefined : entry?.context;
  const canExpire = rule !== 'BOUNDED' && ['assign', 'add', 'insert', 'enable'].includes(verb);
  const [typedTtl, setTtl] = useState('');
  const ttl = (canExpire && typedTtl) || undefined;
  const write = useWrite(async (send) => {
    await send(`${keyPath('kv', namespace.name, key)}:mutate`, { operations: [{ fieldPath, ...json(base64(bytes), operand), ttl }], context });
    setOperand('');
    onDone('', key);
  });
  const args = mutateCommand(namespace.name, key, fieldPath, input ? `${verb}=${valueArgument(bytes)}` : verb, context)?.toSpliced(2, 0, ...(ttl ? ['--ttl', ttl] : []));
  // Each operation has its own input, because a removed pattern stays as an empty one, which refuses all text.
  const amount = verb === 'add' && { required: true, pattern: '-?[0-9]+', placeholder: '5 or -5' };
  return html`<form class="stack" aria-label="Change" onSubmit=${onSubmit(write.run)}>
    ${!entry && html`<${KeyInput} value=${typedName} onChange=${setName} />`}
    <div class="toolbar">
      ${rule === 'MAP' && html`<${Field} label="Field"><input class="mono" required placeholder="address/city" value=${field} onInput=${onText(setField)} /><//>`}
      <${Select} label="Operation" value=${verb} options=${offered.map((it) => [it, OPERATIONS[it].title])} onChange=${setVerb} />
      ${input && html`<div class="grow"><${Field} label=${input}><input key=${verb} class="mono" ...${amount} value=${operand} onInput=${onText(setOperand)} /><//></div>`}
      ${canExpire && html`<${Field} label="Time to live"><input size="12" placeholder=${defaultTtl(namespace) ?? 'None'} value=${typedTtl} onInput=${onText(setTtl)} /><//>`}
      <button class="primary" aria-disabled=${write.busy}>Apply</button>
    </div>
    ${key && (field || rule !== 'MAP') && (operand || verb !== 'add') && args && html`<${Command} args=${args} />`}
    <${Problem} error=${write.error} write />
  </form>`;
}

/** @typedef {{ namespace: import('./parts.js').Namespace, query: Record<string, string>, onWritten: () => void }} Props */

const close = () => navigate(withQuery({ key: '', new: '', elements: '' }));

/** @param {Props} props */
function Existing({ namespace, query: { key, local, elements }, onWritten }) {
  const typed = isTyped(namespace);
  const options = { ...readOptions(!!local), elementLimit: 100, elementToken: elements };
  const poll = usePoll((signal) => readKey(namespace.name, key, options, signal), [namespace.name, key, options], 3000);
  const allowed = useAllowed('write', namespace.name, { keyBase64: keyBase64(key) });
  // A form keeps the entry that was shown when it was opened.
  const [form, setForm] = useState(/** @type {{ view?: unknown, entry?: Entry, closed?: boolean, message?: string }} */ ({}));
  /** @param {string} [message] */
  const done = (message) => {
    setForm({ closed: true, message });
    poll.refresh();
    onWritten();
  };

  /** @param {Entry} entry */
  const content = (entry) => {
    const { versions } = entry;
    return html`${form.message && html`<${Note} tone="ok" role="status">${form.message}<//>`}
      ${versions.length > 1 && !typed &&
      html`<${Note} tone="warn" title="This key has ${versions.length} concurrent values.">
        <${Hold} entry=${entry} /> <a href=${href('conflicts', [namespace.name], { view: 'open', key })}>Resolve the conflict</a>
      <//>`}
      ${typed && versions.length ? html`<${TypedValue} entry=${entry} />` : html`<${Versions} versions=${versions} title=${hasDocuments(namespace) ? 'Document' : 'Value'} />`}
      <${Merged} entry=${entry} />
      <${Command} args=${[...keyCommand(['get'], namespace.name, key), ...(local ? ['--consistency', 'local'] : [])]} />
      ${allowed === false && html`<${ReadOnly} />`}
      ${allowed && typed && html`<${MutateForm} namespace=${namespace} name=${key} entry=${entry} onDone=${() => done()} />`}
      <div class="row end">
        ${allowed && versions.length > 0 && namespace.rule !== 'RULE_BOUNDED' &&
        html`<button onClick=${() => setForm({ view: DeleteForm, entry })}>Delete…</button>`}
        ${allowed && !typed &&
        html`<button class="primary" ref=${form.closed ? takeFocus : undefined} onClick=${() => setForm({ view: PutForm, entry })}>${versions.length ? 'Edit' : 'Create'}</button>`}
      </div>`;
  };
  return html`<div class="subject">
      <p><${Name} text=${key} length=${5000} /> <span class="muted">in ${namespace.name}</span></p>
      ${!form.view && html`<${AsOf} poll=${poll} />`}
      <a href=${href('key', [namespace.name], { key })}>History</a>
    </div>
    <${LocalNote} />
    ${form.view
      ? html`<${form.view} namespace=${namespace} name=${key} entry=${form.entry} onDone=${done} onCancel=${() => done()} />`
      : html`<${Read} poll=${poll} offerLocal=${!local}>${content}<//>`}`;
}

/** @param {Props} props */
export function EntryDialog(props) {
  const { namespace, query, onWritten } = props;
  /** @param {string} _message @param {string} key */
  const created = (_message, key) => {
    onWritten();
    navigate(withQuery({ key, new: '' }), { replace: true });
  };
  return html`<${Dialog} key=${query.key} wide title=${query.key ? 'Key' : `New key in ${namespace.name}`} onClose=${close}>
    ${query.key
      ? html`<${Existing} ...${props} />`
      : html`<${isTyped(namespace) ? MutateForm : PutForm} namespace=${namespace} name=${query.prefix ?? ''} onDone=${created} onCancel=${close} />`}
  <//>`;
}
