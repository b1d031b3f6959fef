// The dialogs that settle a conflict: a dropped value beside the present one, or the concurrent values of a key.
import { ApiError, asApiError, get, post, url, usePoll } from '../../api.js';
import { Ago, AsOf, Command, Dialog, Icon, Note } from '../../components.js';
import { html, useMemo, useState } from '../../preact.js';
import { href, navigate, route, withQuery } from '../../router.js';
import { useAllowed } from '../../session.js';
import { Editor, Name, Preview, base64, dataOf, draftBytes, draftOf, keyBase64, keyOf, pathOf, summary, textOf, utf8 } from '../../values.js';
import { fieldsOf, objectOf } from '../../values/json.js';
import { obstacle, patchOf } from '../../values/patch.js';
import { Commands, FormFoot, Hold, LocalNote, Merged, Pane, Problem, Read, ReadOnly, Unconfirmed, dotOf, hasDocuments, onSubmit, takeFocus } from '../data/parts.js';
import { keyCommand, keyPath, moved, mutateCommand, patchCommand, readKey, readOptions, sendPatch, useWrite, valueArgument } from '../data/requests.js';
import { MERGED, outcome, reason } from './words.js';

/** @import { View } from '../../preact.js' */
/** @import { Draft } from '../../values.js' */
/** @import { ConflictDetails, Entry, Review, Value, Version } from '../../types.js' */
/** @import { Send } from '../data/requests.js' */
/** @typedef {{ title: string, version: Version }} Candidate */

const closeDialog = () => navigate(withQuery({ in: '', id: '', key: '' }));

/** If all values are JSON objects: a choice for each field in which they differ. @param {{ candidates: Candidate[], draft: Draft, onChange: (draft: Draft) => void }} props */
function FieldPicker({ candidates, draft, onChange }) {
  const objects = candidates.map((it) => fieldsOf(it.version.value?.data ?? ''));
  const fields = draft.format === 'json' || draft.format === 'text' ? fieldsOf(draft.text) : undefined;
  if (objects.length < 2 || objects.length > 4 || !objects.every((it) => !!it)) return null;
  const names = [...new Set(objects.flatMap((it) => [...it.keys()]))].filter((name) => objects.some((it) => it.get(name) !== objects[0].get(name)));
  if (!names.length || names.length > 30) return null;
  /** @param {string} name @param {string | undefined} value */
  const pick = (name, value) => {
    if (!fields) return;
    if (value === undefined) fields.delete(name);
    else fields.set(name, value);
    // Only the escaped format shows invisible characters.
    const picked = draftOf(utf8(objectOf(fields)));
    onChange(picked.format === 'json' ? { ...picked, format: draft.format } : picked);
  };
  /** @param {string} name @param {string | undefined} value */
  const choice = (name, value) => {
    const chosen = !!fields && fields.get(name) === value;
    return html`<td><button type="button" class="choice" aria-pressed=${chosen} disabled=${!fields} onClick=${() => pick(name, value)}>
      <${Icon} name=${chosen ? 'ok' : 'idle'} />${value === undefined ? 'Leave out' : html`<${Preview} text=${summary({ data: value }, 60)} />`}
    </button></td>`;
  };
  return html`<table class="picker" aria-label="Fields that differ">
    <thead><tr><th scope="col">Field</th>${candidates.map((it) => html`<th scope="col">${it.title}</th>`)}</tr></thead>
    <tbody>
      ${names.map((name) => html`<tr><th scope="row"><${Preview} text=${summary({ data: name.slice(1, -1) }, 40)} /></th>${objects.map((it) => choice(name, it.get(name)))}</tr>`)}
    </tbody>
  </table>`;
}

/** @param {HTMLElement | null} form */
const focusFirst = (form) => {
  form?.querySelector(/** @type {'button'} */ ('.choice, textarea'))?.focus({ preventScroll: true });
  form?.scrollIntoView({ block: 'nearest' });
};

/**
 * The draft starts as `start`, and stays when the candidates change.
 * @param {{ candidates: Candidate[], start?: Value, busy?: boolean, problem: View, args: (bytes: Uint8Array) => string[] | undefined,
 *   onWrite: (bytes: Uint8Array) => void, onCancel: () => void }} props
 */
function MergeForm({ candidates, start, busy, problem, args, onWrite, onCancel }) {
  const [draft, setDraft] = useState(() => draftOf(dataOf(start)));
  const bytes = useMemo(() => draftBytes(draft), [draft]);
  const line = bytes && args(bytes);
  return html`<form class="stack merge" aria-label="Merge by hand" ref=${focusFirst} onSubmit=${onSubmit(() => bytes && onWrite(bytes))}>
    <${FieldPicker} candidates=${candidates} draft=${draft} onChange=${setDraft} />
    <${Editor} label="Merged value" draft=${draft} bytes=${bytes} onChange=${setDraft} />
    ${line && html`<${Command} args=${line} />`}
    <${FormFoot} problem=${problem}>
      ${candidates.some((it) => it.version.expireTime) && html`<p class="muted grow">A merged value does not keep their expiry.</p>`}
      <button type="button" onClick=${onCancel}>Cancel</button>
      <button class="primary" aria-disabled=${busy || !bytes}>Write the merged value</button>
    <//>
  </form>`;
}

/** @param {{ error?: ApiError, draft?: boolean }} props */
const SettleProblem = ({ error, draft }) =>
  error?.reason === 'CONFLICT_MOVED'
    ? html`<${Note} tone="warn" role="alert" title="The key has changed, so nothing was written.">
        Above is what it holds now. ${draft ? 'Your draft is kept: check it, and write it again.' : 'Compare, and decide again.'}
      <//>`
    : html`<${Problem} error=${error} write />`;

/** @param {{ title: string, next?: string, actions?: View, children: View }} props */
const Settled = ({ title, next, actions, children }) =>
  html`<${Note} tone="ok" role="status" title=${title}>${children}<//>
    <div class="row end">
      ${actions}
      <button class=${next ? '' : 'primary'} ref=${takeFocus} onClick=${closeDialog}>Done</button>
      ${next && html`<a class="button primary" href=${next}>Next conflict<${Icon} name="arrow" /></a>`}
    </div>`;

/** @typedef {{ namespace: string, id: string, next?: string, onSettled: (review?: Review) => void }} DroppedProps */
/** Bytes are a merged value. @typedef {'restore' | 'keep' | 'reopen' | Uint8Array} Decision */

/** @param {ConflictDetails} details */
const dots = (details) => details.current.map((it) => dotOf(it.dot)).join();

/** @param {ConflictDetails} details */
const inMap = (details) => details.rule === 'RULE_MAP';

/** Whether a decision is an operation on a map. @param {ConflictDetails} details @param {Decision} decision */
const mutates = (details, decision) => inMap(details) && decision !== 'restore';

/** What became of the key after the winner's write. @param {ConflictDetails} details */
function since({ conflict: { loser, fieldPath }, current }) {
  const what = fieldPath.length ? 'field' : 'key';
  if (!current.length) return `The ${what} has no value now.`;
  const isBack = current.length === 1 && JSON.stringify(current[0].value) === JSON.stringify(loser.value);
  return isBack ? 'The dropped value was written again since, perhaps in the console of another region.' : `The ${what} was written again since.`;
}

/**
 * Assigns a register of a map. `Mutate` has no checks, so this compares first. A write in between is not in the
 * context, and becomes a conflict of its own.
 * @param {Send} send @param {string} namespace @param {ConflictDetails} shown @param {Uint8Array | undefined} bytes
 */
async function assign(send, namespace, shown, bytes) {
  const { id, fieldPath } = shown.conflict;
  const key = keyOf(shown.conflict);
  const operation = bytes ? { fieldPath, assignBase64: base64(bytes) } : { fieldPath, delete: {} };
  await send(`${keyPath('kv', namespace, key)}:mutate`, { operations: [operation] }, async () => {
    const { context } = await readKey(namespace, key, { fieldPath, elementLimit: 1 });
    if (dots(await get(url`/v1/conflicts/${namespace}/${id}`)) !== dots(shown)) throw moved();
    return context;
  });
}

/** The patch that gives the field of a document this value; undefined if there is none. @param {ConflictDetails} shown @param {Uint8Array} bytes */
function fieldPatch({ conflict, current }, bytes) {
  const text = textOf(bytes) ?? '';
  try {
    // Other text could name further fields.
    JSON.parse(text);
  } catch {
    return undefined;
  }
  const patch = patchOf(current[0]?.value?.data, text);
  return patch && conflict.fieldPath.reduceRight((it, name) => `{${JSON.stringify(name)}:${it}}`, patch);
}

/** Returns the conflict's new review, if there is one. @param {Send} send @param {string} namespace @param {ConflictDetails} shown @param {Decision} decision @returns {Promise<Review | undefined>} */
async function settle(send, namespace, shown, decision) {
  const { conflict, context } = shown;
  const path = url`/v1/conflicts/${namespace}/${conflict.id}`;
  const review = async () => (await post(`${path}:review`, { reopen: decision === 'reopen' })).conflict.review;
  if (decision === 'keep' || decision === 'reopen') return review();
  // The write stands, even if the mark cannot be stored.
  const mark = () => review().catch(() => undefined);
  if (mutates(shown, decision)) return assign(send, namespace, shown, decision !== 'restore' ? decision : conflict.loser.value && dataOf(conflict.loser.value)).then(mark);
  if (decision === 'restore') return (await send(`${path}:restore`, { context })).review;
  if (hasDocuments(shown)) {
    const patch = fieldPatch(shown, decision);
    if (!patch) throw new ApiError(400, { message: 'The value must be JSON, so text needs quotes. To store `null`, edit the document.' });
    return sendPatch(send, namespace, keyOf(conflict), patch, context).then(mark);
  }
  const merged = { context, conflictId: conflict.id, value: { dataBase64: base64(decision) } };
  return (await send(`${keyPath('open-conflicts', namespace, keyOf(conflict))}:resolve`, merged)).review;
}

/** @param {string} namespace @param {ConflictDetails} shown @param {Decision} decision */
function command(namespace, shown, decision) {
  const { conflict, context } = shown;
  const key = keyOf(conflict);
  /** @param {string} verb */
  const byId = (verb) => ['ctl', 'conflict', verb, conflict.id, '-n', namespace];
  if (decision === 'keep' || decision === 'reopen') return [...byId('review'), ...(decision === 'reopen' ? ['--reopen'] : [])];
  if (mutates(shown, decision)) {
    const bytes = decision !== 'restore' ? decision : conflict.loser.value && dataOf(conflict.loser.value);
    return context ? mutateCommand(namespace, key, conflict.fieldPath, bytes ? `assign=${valueArgument(bytes)}` : 'delete', context) : undefined;
  }
  if (decision === 'restore') return [...byId('restore'), '--context-token', context];
  if (hasDocuments(shown)) {
    const patch = fieldPatch(shown, decision);
    return patch ? patchCommand(namespace, key, patch, context) : undefined;
  }
  return [...keyCommand(['ctl', 'conflict', 'resolve'], namespace, key), '--conflict', conflict.id, '--context-token', context, `--value=${valueArgument(decision)}`];
}

/**
 * A field of a document may be absent because of an `obstacle`.
 * @param {string} namespace @param {string} id @param {AbortSignal} signal
 */
async function readConflict(namespace, id, signal) {
  const details = await get(url`/v1/conflicts/${namespace}/${id}`, {}, { signal });
  const { fieldPath } = details.conflict;
  const key = keyOf(details.conflict);
  if (hasDocuments(details) && !details.current.length) {
    const { versions } = await readKey(namespace, key, readOptions(), signal).catch(() => readKey(namespace, key, readOptions(true), signal));
    return { ...details, obstacle: obstacle(versions[0]?.value?.data, fieldPath) };
  }
  return details;
}

/** @param {DroppedProps} props */
function DroppedContent({ namespace, id, next, onSettled }) {
  // Read once: a decision must apply to what the person has seen.
  const poll = usePoll((signal) => readConflict(namespace, id, signal), [namespace, id], 0);
  const shown = /** @type {ConflictDetails | undefined} */ (poll.data);
  const key = shown ? keyOf(shown.conflict) : '';
  const allowed = useAllowed('write', shown ? namespace : '', { keyBase64: keyBase64(key) });
  const [merging, setMerging] = useState(/** @type {boolean | undefined} */ (undefined));
  const write = useWrite(async (send, /** @type {Decision} */ decision) => {
    try {
      onSettled(await settle(send, namespace, /** @type {ConflictDetails} */ (shown), decision));
    } catch (error) {
      if (asApiError(error).reason === 'CONFLICT_MOVED') poll.refresh();
      throw error;
    }
    poll.refresh();
    setMerging(decision === 'reopen' ? false : undefined);
    return decision === 'reopen' ? undefined : decision;
  });

  /** @param {ConflictDetails & { obstacle?: ReturnType<typeof obstacle> }} details */
  const content = (details) => {
    const { conflict, unreachable, obstacle: above } = details;
    const { loser, winner, review, fieldPath, loserIsDelete } = conflict;
    const [inField, inDocument, isInput] = [fieldPath.length > 0, hasDocuments(details), conflict.cause === MERGED];
    // A register keeps the assignments that lost, but readers see only the first.
    const current = inField ? details.current.slice(0, 1) : details.current;
    const isWinner = (/** @type {Version} */ it) => dotOf(it.dot) === dotOf(winner.dot);
    const lostTitle = isInput ? 'Input' : 'Dropped';
    /** @param {Version} [version] */
    const titleOf = (version) => (isInput && version && isWinner(version) ? 'Merged result' : 'Present');
    const done = write.result;
    const choosing = allowed && !done && !merging;
    const expired = !loserIsDelete && !loser.value;
    const replaced = !done && !review && !current.some(isWinner);
    /** @param {Decision} decision @param {string} title */
    const button = (decision, title, style = '') =>
      html`<button class=${style} aria-disabled=${write.busy} onClick=${() => write.run(decision)}>${title}</button>`;
    const problem = html`<${SettleProblem} error=${write.error} draft=${merging} />`;
    const restore = expired
      ? html`<p>An expired value cannot be put back.</p>`
      : html`${button('restore', 'Put back', 'primary')}<p>${loserIsDelete ? 'Deletes it' : inField && !above ? 'Replaces only this field' : 'Replaces the present value'} in every region.</p>`;
    const keep = !review && html`${button('keep', 'Keep')}<p>Only marks the conflict as reviewed.</p>`;
    const candidates = [{ title: lostTitle, version: loser }, ...current.map((version) => ({ title: titleOf(version), version }))].filter((it) => it.version.value);
    return html`<div class="subject">
        <p><${Name} text=${key} length=${400} />${inField && html` › <${Name} text=${pathOf(fieldPath)} />`} <span class="muted">in ${namespace}</span></p>
        <${AsOf} poll=${poll} />
        <a href=${href('key', [namespace], { key })}>History</a>
      </div>
      <p>${reason(conflict.cause, winner, loser, { inField, inDocument, loserIsDelete }).long}${replaced && ` ${since({ ...details, current })}`}</p>
      <${Unconfirmed} shards=${unreachable} />
      ${above &&
      html`<${Note} tone="warn" title="Writing this field replaces another value.">
        <span>${above.path.length ? html`<${Name} text=${pathOf(above.path)} />` : 'The document'} is no object now, but <${Preview} text=${summary(above)} />.</span>
      <//>`}
      ${review && !done &&
      html`<${Note} tone="ok" title="${outcome(review, inField)}."><span>Reviewed <${Ago} time=${review.reviewTime} />.</span><//>`}
      <div class="panes">
        <${Pane} title=${lostTitle} tone=${isInput ? 'idle' : 'bad'} version=${loser} other=${current[0]?.value} lost absent=${expired ? 'The value has expired, or its document is gone.' : 'A deletion.'} children=${choosing && restore} />
        ${(current.length ? current : [undefined]).map(
          (version, at) => html`<${Pane} title=${titleOf(version)} tone="ok" version=${version} other=${loser.value} absent=${inField ? 'The field has no value.' : undefined} children=${choosing && !at && keep} />`,
        )}
      </div>
      ${allowed === false && html`<${ReadOnly} />`}
      ${merging &&
      html`<${MergeForm} candidates=${candidates} start=${(current[0] ?? loser).value} busy=${write.busy} problem=${problem} onWrite=${write.run}
        args=${(/** @type {Uint8Array} */ bytes) => command(namespace, details, bytes)} onCancel=${() => (write.reset(), setMerging(false))} />`}
      ${choosing &&
      html`${problem}
        <div class="row">
          ${(inField || !inDocument) &&
          html`<button ref=${merging === false ? takeFocus : undefined} onClick=${() => (write.reset(), setMerging(true))}>Merge by hand</button>`}
          ${inDocument && html`<a class="button" href=${href('data', [namespace], { key })}>Open the document</a>`}
          ${review && button('reopen', 'Review again')}
        </div>
        <${Commands} items=${[['Put back', command(namespace, details, 'restore')], review ? ['Review again', command(namespace, details, 'reopen')] : ['Keep', command(namespace, details, 'keep')]]} />`}
      ${done === 'keep' && html`<${Settled} title="Kept." next=${next} actions=${button('reopen', 'Undo')}>The key stays as it is, and the dropped value stays in the ledger.<//>`}
      ${done && done !== 'keep' && html`<${Settled} title=${done === 'restore' ? 'Put back.' : 'Merged.'} next=${next}>The write is committed, and replicates like any other.<//>`}`;
  };
  return html`<${Read} poll=${poll}>${content}<//>`;
}

/** @param {DroppedProps} props */
export const DroppedDialog = (props) =>
  html`<${Dialog} key=${props.id} wide title="Review a conflict" onClose=${closeDialog}><${DroppedContent} ...${props} /><//>`;

/** @typedef {{ namespace: string, name: string, next?: string, onSettled: () => void }} OpenProps */

/** @param {OpenProps} props */
function OpenContent({ namespace, name, next, onSettled }) {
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
  const content = (entry) => {
    const { versions, context, settleTime, merged } = entry;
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
      ${open && settleTime && html`<${Note} tone="warn"><${Hold} entry=${entry} /><//>`}
      ${!open && !write.result && html`<${Note} tone="ok">This key no longer has several values.<//>`}
      <div class="panes">
        ${candidates.map(
          ({ title, version }, at) =>
            html`<${Pane} title=${title} version=${version} other=${versions[at ? 0 : 1]?.value}
              children=${choosing && button({ dot: version.dot }, `Choose value ${at + 1}`, 'primary')} />`,
        )}
        ${!versions.length && html`<${Pane} title="Present" />`}
      </div>
      ${open && html`<${Merged} entry=${entry} children=${choosing && button(merged?.value ? { value: merged.value } : { delete: {} }, 'Choose the merged value', 'primary')} />`}
      ${allowed === false && html`<${ReadOnly} />`}
      ${merging
        ? html`<${MergeForm} candidates=${candidates} start=${merged?.value ?? versions[0]?.value} busy=${write.busy} problem=${problem} onCancel=${() => (write.reset(), setMerging(false))}
            args=${(/** @type {Uint8Array} */ bytes) => args(`--value=${valueArgument(bytes)}`)}
            onWrite=${(/** @type {Uint8Array} */ bytes) => write.run({ value: { dataBase64: base64(bytes) } })} />`
        : problem}
      ${choosing &&
      html`<div class="row">
          <button ref=${merging === false ? takeFocus : undefined} onClick=${() => (write.reset(), setMerging(true))}>Merge by hand</button>
          <a class="button" href=${href('data', [namespace], { key: name })}>Edit or delete the key</a>
        </div>
        <${Commands} items=${[
          ...versions.map((it, at) => [`Choose value ${at + 1}`, args('--choose', dotOf(it.dot))]),
          merged && ['Choose the merged value', args(merged.value ? `--value=${valueArgument(dataOf(merged.value))}` : '--delete')],
        ]} />`}
      ${write.result && html`<${Settled} title="Resolved." next=${next}>The write is committed, and replicates like any other.<//>`}`;
  };
  return html`<${Read} poll=${poll} offerLocal=${!local}>${content}<//>`;
}

/** @param {OpenProps} props */
export const OpenDialog = (props) =>
  html`<${Dialog} key="${props.namespace}/${props.name}" wide title="Resolve a conflict" onClose=${closeDialog}><${OpenContent} ...${props} /><//>`;
