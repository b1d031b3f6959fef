// Writes or deletes a key, but only if it still is what the person has seen.
import { url } from '../../api.js';
import { Command, Field, Note, Select } from '../../components.js';
import { timestamp } from '../../format.js';
import { html, useMemo, useState } from '../../preact.js';
import { Editor, base64, dataOf, draftBytes, draftOf, escaped, keyBase64, unescaped } from '../../values.js';
import { FormFoot, Pane, Problem, focusInput, isTyped, onSubmit, onText, takeFocus } from './parts.js';
import { keyArgument, keyCommand, keyPath, moved, readKey, useWrite, valueArgument } from './requests.js';

/** @import { Entry, Value, Version } from '../../values/types.js' */
/**
 * Without an `entry`, the key is new, and `name` is the beginning of its name.
 * @typedef {{ namespace: import('./parts.js').Namespace, name: string, entry?: Entry, onDone: (message: string, key: string) => void, onCancel: () => void }} FormProps
 */

/** @param {{ versions: Version[], title: string, other?: Value }} props */
export const Versions = ({ versions, title, other }) =>
  html`<div class="panes">
    ${versions.map((version, at) => html`<${Pane} title=${versions.length > 1 ? `${title} ${at + 1}` : title} version=${version} other=${other ?? versions[at ? 0 : 1]?.value} />`)}
    ${!versions.length && html`<${Pane} title=${title} />`}
  </div>`;

/** @param {{ value: string, onChange: (text: string) => void }} props */
export const KeyInput = ({ value, onChange }) =>
  html`<${Field} label="Key">
    <input class="mono" required autofocus dir="ltr" spellcheck=${false} autocapitalize="off" placeholder="Text; write a byte as \\xff" value=${value} onInput=${onText(onChange)} />
  <//>`;

/**
 * A commit of one write, with the check that the key is as in `seen`, or else absent. If the check fails, `seen`
 * becomes what the key holds now.
 * @param {string} namespace @param {string} key @param {Entry | undefined} entry @param {() => void} onDone
 */
function useCheckedWrite(namespace, key, entry, onDone) {
  const [last, setLast] = useState({ key, entry, changed: false });
  const seen = last.key === key ? last.entry : undefined;
  const context = seen?.versions.length ? seen.context : undefined;
  const write = useWrite(async (send, /** @type {object} */ action) => {
    const name = { keyBase64: keyBase64(key) };
    const checks = [context ? { ...name, contextCurrent: context } : { ...name, absent: {} }];
    const reply = await send(url`/v1/kv/${namespace}:commit`, { checks, writes: [{ ...name, ...action, context }] });
    if (reply.committed) return onDone();
    setLast({ key, entry: await readKey(namespace, key, {}), changed: true });
    throw moved();
  });
  const { word, flags } = keyArgument(key);
  const check = context ? ['--check-context', `${word}=${context}`] : ['--check-absent', word];
  return {
    ...write,
    error: write.error?.reason === 'CONFLICT_MOVED' ? undefined : write.error,
    now: last.changed ? seen : undefined,
    /** @param {(key: string) => string[]} action */
    args: (action) => ['commit', ...check, ...action(word), ...flags, '-n', namespace],
    context,
  };
}

/** @param {FormProps} props */
export function PutForm({ namespace, name, entry, onDone, onCancel }) {
  const first = entry?.versions[0];
  const [typedName, setName] = useState(name);
  const key = escaped(unescaped(typedName));
  const [draft, setDraft] = useState(() => draftOf(dataOf(first?.value)));
  const bytes = useMemo(() => draftBytes(draft), [draft]);
  const expireTime = first?.expireTime;
  const [expiry, setExpiry] = useState(expireTime ? 'same' : '');
  const [ttl, setTtl] = useState('1h');
  const write = useCheckedWrite(namespace.name, key, entry, () => onDone('Saved.', key));
  const save = () => bytes && write.run({ put: { dataBase64: base64(bytes) }, ...{ same: { expireTime }, ttl: { ttl } }[expiry] });

  const remaining = `${Math.max(1, Math.round((Date.parse(expireTime ?? '') - Date.now()) / 1000))}s`;
  const expires = expiry ? ['--ttl', expiry === 'ttl' ? ttl : remaining] : [];
  const value = bytes && valueArgument(bytes);
  // `commit` cannot read a value from a file.
  const args =
    value === '@FILE'
      ? [...keyCommand(['put'], namespace.name, key), value, ...(write.context ? ['--context-token', write.context] : []), ...expires]
      : write.args((it) => ['--put', `${it}=${value}`, ...expires]);
  const changed =
    write.now &&
    html`<${Note} key=${write.now.context} tone="warn" role="alert" title="${first ? 'The key has changed since you read it' : 'This key exists'}, so nothing was written.">
      Your draft is kept. Above is what the key holds now; saving again replaces that.
    <//>`;
  const options = [['', 'Never'], ...(expireTime ? [['same', `As before: ${timestamp(expireTime)}`]] : []), ['ttl', 'After a time to live']];
  return html`<form class="stack" aria-label="Edit" ref=${focusInput} onSubmit=${onSubmit(save)}>
    ${!entry && html`<${KeyInput} value=${typedName} onChange=${setName} />`}
    <${Editor} label="Value" draft=${draft} bytes=${bytes} onChange=${setDraft} />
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
export function DeleteForm({ namespace, name, entry, onDone, onCancel }) {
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
