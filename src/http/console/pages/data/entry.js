// One key: its values, and the way to edit or delete it.
import { usePoll } from '../../api.js';
import { Ago, AsOf, Command, Dialog, Note } from '../../components.js';
import { html, useState } from '../../preact.js';
import { href, navigate } from '../../router.js';
import { useAllowed } from '../../session.js';
import { Name, keyBase64 } from '../../values.js';
import { DeleteForm, PutForm, Versions } from './edit.js';
import { LocalNote, Read, ReadOnly, isTyped, takeFocus, withQuery } from './parts.js';
import { keyCommand, readKey, readOptions } from './requests.js';
import { MutateForm, TypedValue } from './typed.js';

/** @import { Entry } from '../../values/types.js' */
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
    const { versions, settleTime } = entry;
    return html`${form.message && html`<${Note} tone="ok" role="status">${form.message}<//>`}
      ${versions.length > 1 && !typed &&
      html`<${Note} tone="warn" title="This key has ${versions.length} concurrent values.">
        ${settleTime && html`<span>The first wins <${Ago} time=${settleTime} />. </span>`}
        <a href=${href('conflicts', [namespace.name], { view: 'open', key })}>Resolve the conflict</a>
      <//>`}
      ${typed && versions.length ? html`<${TypedValue} entry=${entry} />` : html`<${Versions} versions=${versions} title="Value" />`}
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
