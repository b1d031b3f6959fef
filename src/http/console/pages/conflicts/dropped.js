// One dropped value beside the present one: put it back, keep what is there, or merge.
import { asApiError, get, post, url, usePoll } from '../../api.js';
import { Ago, AsOf, Dialog, Note } from '../../components.js';
import { html, useState } from '../../preact.js';
import { href } from '../../router.js';
import { session, useAllowed } from '../../session.js';
import { Name, base64, dataOf, keyBase64, keyOf, pathOf } from '../../values.js';
import { Commands, Pane, Read, ReadOnly, Unconfirmed, dotOf, takeFocus } from '../data/parts.js';
import { keyCommand, keyPath, moved, readKey, useWrite, valueArgument } from '../data/requests.js';
import { MergeForm, SettleProblem, Settled, closeDialog } from './merge.js';
import { outcome, reason } from './words.js';

/** @import { ConflictDetails, Review } from '../../values/types.js' */
/** @import { Send } from '../data/requests.js' */
/** @typedef {{ namespace: string, id: string, next?: string, onSettled: (review?: Review) => void }} Props */
/** Bytes are a merged value. @typedef {'restore' | 'keep' | 'reopen' | Uint8Array} Decision */

/** @param {ConflictDetails} details */
const dots = (details) => details.current.map((it) => dotOf(it.dot)).join();

/** What became of the key after the winner's write. @param {ConflictDetails} details */
function since({ conflict: { loser }, current }) {
  if (!current.length) return 'The key has no value now.';
  const isBack = current.length === 1 && JSON.stringify(current[0].value) === JSON.stringify(loser.value);
  return isBack ? 'The dropped value was written again since, perhaps in the console of another region.' : 'The key was written again since.';
}

/**
 * Assigns a register of a map. `Mutate` has no checks, so this compares first. A write in between is not in the
 * context, and becomes a conflict of its own.
 * @param {Send} send @param {string} namespace @param {ConflictDetails} shown @param {Uint8Array | undefined} bytes
 */
async function assign(send, namespace, shown, bytes) {
  const { id, fieldPath } = shown.conflict;
  const key = keyOf(shown.conflict);
  const { context } = await readKey(namespace, key, { fieldPath, elementLimit: 1 });
  if (dots(await get(url`/v1/conflicts/${namespace}/${id}`)) !== dots(shown)) throw moved();
  const operation = bytes ? { fieldPath, assignBase64: base64(bytes) } : { fieldPath, delete: {} };
  await send(`${keyPath('kv', namespace, key)}:mutate`, { operations: [operation], context });
}

/** Returns the conflict's new review, if there is one. @param {Send} send @param {string} namespace @param {ConflictDetails} shown @param {Decision} decision @returns {Promise<Review | undefined>} */
async function settle(send, namespace, shown, decision) {
  const { conflict, context } = shown;
  const path = url`/v1/conflicts/${namespace}/${conflict.id}`;
  const review = async () => (await post(`${path}:review`, { reopen: decision === 'reopen' })).conflict.review;
  if (decision === 'keep' || decision === 'reopen') return review();
  if (conflict.fieldPath.length) {
    await assign(send, namespace, shown, decision !== 'restore' ? decision : conflict.loser.value && dataOf(conflict.loser.value));
    // The write stands, even if the mark cannot be stored.
    return review().catch(() => undefined);
  }
  if (decision === 'restore') return (await send(`${path}:restore`, { context })).review;
  const merged = { context, conflictId: conflict.id, value: { dataBase64: base64(decision) } };
  return (await send(`${keyPath('open-conflicts', namespace, keyOf(conflict))}:resolve`, merged)).review;
}

/** @param {string} namespace @param {ConflictDetails} shown @param {Decision} decision */
function command(namespace, { conflict, context }, decision) {
  const key = keyOf(conflict);
  /** @param {string} verb */
  const byId = (verb) => ['ctl', 'conflict', verb, conflict.id, '-n', namespace];
  if (decision === 'keep' || decision === 'reopen') return [...byId('review'), ...(decision === 'reopen' ? ['--reopen'] : [])];
  if (conflict.fieldPath.length) {
    const bytes = decision !== 'restore' ? decision : conflict.loser.value && dataOf(conflict.loser.value);
    return [...keyCommand(['mutate'], namespace, key), '--', `${conflict.fieldPath.join('/')}:${bytes ? `assign=${valueArgument(bytes)}` : 'delete'}`];
  }
  if (decision === 'restore') return [...byId('restore'), '--context-token', context];
  return [...keyCommand(['ctl', 'conflict', 'resolve'], namespace, key), '--conflict', conflict.id, '--context-token', context, `--value=${valueArgument(decision)}`];
}

/** @param {Props} props */
function Content({ namespace, id, next, onSettled }) {
  // Read once: a decision must apply to what the person has seen.
  const poll = usePoll((signal) => get(url`/v1/conflicts/${namespace}/${id}`, {}, { signal }), [namespace, id], 0);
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

  /** @param {ConflictDetails} details */
  const content = (details) => {
    const { conflict, unreachable } = details;
    const { loser, winner, review, fieldPath, loserIsDelete } = conflict;
    // A register keeps the assignments that lost, but readers see only the first.
    const current = fieldPath.length ? details.current.slice(0, 1) : details.current;
    const done = write.result;
    const choosing = allowed && !done && !merging;
    const expired = !!loser.expireTime && Date.parse(loser.expireTime) < Date.now();
    const replaced = !done && !review && !current.some((it) => dotOf(it.dot) === dotOf(winner.dot));
    /** @param {Decision} decision @param {string} title */
    const button = (decision, title, style = '') =>
      html`<button class=${style} aria-disabled=${write.busy} onClick=${() => write.run(decision)}>${title}</button>`;
    const problem = html`<${SettleProblem} error=${write.error} draft=${merging} />`;
    const restore = expired
      ? html`<p>An expired value cannot be put back. Merge it by hand instead.</p>`
      : html`${button('restore', 'Put back', 'primary')}<p>${loserIsDelete ? 'Deletes it' : 'Replaces the present value'} in every region.</p>`;
    const keep = !review && html`${button('keep', 'Keep')}<p>Only marks the conflict as reviewed.</p>`;
    const candidates = [{ title: 'Dropped', version: loser }, ...current.map((version) => ({ title: 'Present', version }))].filter((it) => it.version.value);
    return html`<div class="subject">
        <p><${Name} text=${key} length=${400} />${fieldPath.length > 0 && html` › <${Name} text=${pathOf(fieldPath)} />`} <span class="muted">in ${namespace}</span></p>
        <${AsOf} poll=${poll} />
        <a href=${href('key', [namespace], { key })}>History</a>
      </div>
      <p>${reason(conflict.cause, winner, loser).long}${replaced && ` ${since({ ...details, current })}`}</p>
      <${Unconfirmed} shards=${unreachable} />
      ${review && !done &&
      html`<${Note} tone="ok" title="${outcome(review, fieldPath.length > 0)}."><span>Reviewed in region ${session.value.region} <${Ago} time=${review.reviewTime} />.</span><//>`}
      <div class="panes">
        <${Pane} title="Dropped" tone="bad" version=${loser} other=${current[0]?.value} lost absent="A deletion." children=${choosing && restore} />
        ${(current.length ? current : [undefined]).map(
          (version, at) => html`<${Pane} title="Present" tone="ok" version=${version} other=${loser.value} children=${choosing && !at && keep} />`,
        )}
      </div>
      ${allowed === false && html`<${ReadOnly} />`}
      ${merging &&
      html`<${MergeForm} candidates=${candidates} start=${current[0] ?? loser} busy=${write.busy} problem=${problem} onWrite=${write.run}
        args=${(/** @type {Uint8Array} */ bytes) => command(namespace, details, bytes)} onCancel=${() => (write.reset(), setMerging(false))} />`}
      ${choosing &&
      html`${problem}
        <div class="row">
          <button ref=${merging === false ? takeFocus : undefined} onClick=${() => (write.reset(), setMerging(true))}>Merge by hand</button>
          ${review && button('reopen', 'Review again')}
        </div>
        <${Commands} items=${[['Put back', command(namespace, details, 'restore')], review ? ['Review again', command(namespace, details, 'reopen')] : ['Keep', command(namespace, details, 'keep')]]} />`}
      ${done === 'keep' && html`<${Settled} title="Kept." next=${next} actions=${button('reopen', 'Undo')}>The key stays as it is, and the dropped value stays in the ledger.<//>`}
      ${done && done !== 'keep' && html`<${Settled} title=${done === 'restore' ? 'Put back.' : 'Merged.'} next=${next}>The write is committed, and replicates like any other.<//>`}`;
  };
  return html`<${Read} poll=${poll}>${content}<//>`;
}

/** @param {Props} props */
export const DroppedDialog = (props) =>
  html`<${Dialog} key=${props.id} wide title="Review a conflict" onClose=${closeDialog}><${Content} ...${props} /><//>`;
