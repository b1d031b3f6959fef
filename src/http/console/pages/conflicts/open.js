// The concurrent values of one key: choose one, merge them, or delete the key.
import { asApiError, usePoll } from '../../api.js';
import { Ago, AsOf, Dialog, Note } from '../../components.js';
import { html, useState } from '../../preact.js';
import { href, route } from '../../router.js';
import { useAllowed } from '../../session.js';
import { Name, base64, keyBase64 } from '../../values.js';
import { Commands, LocalNote, Pane, Read, ReadOnly, dotOf, takeFocus } from '../data/parts.js';
import { keyCommand, keyPath, readKey, readOptions, useWrite, valueArgument } from '../data/requests.js';
import { MergeForm, SettleProblem, Settled, closeDialog } from './merge.js';

/** @import { Entry } from '../../values/types.js' */
/** @typedef {{ namespace: string, name: string, next?: string, onSettled: () => void }} Props */

/** @param {Props} props */
function Content({ namespace, name, next, onSettled }) {
  const local = !!route.use().query.local;
  // Read once: a decision must apply to what the person has seen.
  const poll = usePoll((signal) => readKey(namespace, name, readOptions(local), signal), [namespace, name, local], 0);
  const allowed = useAllowed('write', namespace, { keyBase64: keyBase64(name) });
  const [merging, setMerging] = useState(/** @type {boolean | undefined} */ (undefined));
  const write = useWrite(async (send, /** @type {object} */ choice) => {
    try {
      await send(`${keyPath('open-conflicts', namespace, name)}:resolve`, { ...choice, context: poll.data?.context });
    } catch (error) {
      if (asApiError(error).reason === 'CONFLICT_MOVED') poll.refresh();
      throw error;
    }
    poll.refresh();
    onSettled();
    setMerging(undefined);
    return true;
  });

  /** @param {Entry} entry */
  const content = ({ versions, context, settleTime }) => {
    const open = versions.length > 1 && !write.result;
    const choosing = allowed && open && !merging;
    /** @param {string[]} flags */
    const args = (...flags) => [...keyCommand(['ctl', 'conflict', 'resolve'], namespace, name), '--context-token', context, ...flags];
    const candidates = versions.map((version, at) => ({ title: versions.length > 1 ? `Value ${at + 1}` : 'Present', version }));
    const problem = html`<${SettleProblem} error=${write.error} draft=${merging} />`;
    /** @param {object} choice @param {string} title @param {string} style */
    const button = (choice, title, style) => html`<button class=${style} aria-disabled=${write.busy} onClick=${() => write.run(choice)}>${title}</button>`;
    return html`<div class="subject">
        <p><${Name} text=${name} length=${400} /> <span class="muted">in ${namespace}</span></p>
        <${AsOf} poll=${poll} />
        <a href=${href('key', [namespace], { key: name })}>History</a>
      </div>
      <${LocalNote} />
      ${open && html`<p>These ${versions.length} writes have not seen each other, so readers get all of them. What you choose replaces them in every region.</p>`}
      ${open && settleTime && html`<${Note} tone="warn"><span>Unless someone chooses, value 1 wins <${Ago} time=${settleTime} />, and the others go to the ledger.</span><//>`}
      ${!open && !write.result && html`<${Note} tone="ok">This key no longer has several values.<//>`}
      <div class="panes">
        ${candidates.map(
          ({ title, version }, at) =>
            html`<${Pane} title=${title} version=${version} other=${versions[at ? 0 : 1]?.value}
              children=${choosing && button({ dot: version.dot }, `Choose value ${at + 1}`, 'primary')} />`,
        )}
        ${!versions.length && html`<${Pane} title="Present" />`}
      </div>
      ${allowed === false && html`<${ReadOnly} />`}
      ${merging
        ? html`<${MergeForm} candidates=${candidates} start=${versions[0]} busy=${write.busy} problem=${problem} onCancel=${() => (write.reset(), setMerging(false))}
            args=${(/** @type {Uint8Array} */ bytes) => args(`--value=${valueArgument(bytes)}`)}
            onWrite=${(/** @type {Uint8Array} */ bytes) => write.run({ value: { dataBase64: base64(bytes) } })} />`
        : problem}
      ${choosing &&
      html`<div class="row">
          <button ref=${merging === false ? takeFocus : undefined} onClick=${() => (write.reset(), setMerging(true))}>Merge by hand</button>
          <a class="button" href=${href('data', [namespace], { key: name })}>Edit or delete the key</a>
        </div>
        <${Commands} items=${versions.map((it, at) => [`Choose value ${at + 1}`, args('--choose', dotOf(it.dot))])} />`}
      ${write.result && html`<${Settled} title="Resolved." next=${next}>The write is committed, and replicates like any other.<//>`}`;
  };
  return html`<${Read} poll=${poll} offerLocal=${!local}>${content}<//>`;
}

/** @param {Props} props */
export const OpenDialog = (props) =>
  html`<${Dialog} key="${props.namespace}/${props.name}" wide title="Resolve a conflict" onClose=${closeDialog}><${Content} ...${props} /><//>`;
