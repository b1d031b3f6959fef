// Merges values by hand, and reports the outcome of a settlement.
import { Command, Icon, Note } from '../../components.js';
import { html, useMemo, useState } from '../../preact.js';
import { navigate } from '../../router.js';
import { Editor, Preview, dataOf, draftBytes, draftOf, summary, utf8 } from '../../values.js';
import { fieldsOf, indented, objectOf } from '../../values/json.js';
import { FormFoot, Problem, onSubmit, takeFocus, withQuery } from '../data/parts.js';

/** @import { ApiError } from '../../api.js' */
/** @import { View } from '../../preact.js' */
/** @import { Draft } from '../../values.js' */
/** @import { Version } from '../../values/types.js' */
/** @typedef {{ title: string, version: Version }} Candidate */

export const closeDialog = () => navigate(withQuery({ in: '', id: '', key: '' }));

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
    const text = objectOf(fields);
    // Only the escaped format shows invisible characters.
    const picked = draftOf(utf8(text));
    onChange(picked.format === 'json' ? { format: draft.format, text: indented(text) ?? text } : picked);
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
 * @param {{ candidates: Candidate[], start?: Version, busy?: boolean, problem: View, args: (bytes: Uint8Array) => string[],
 *   onWrite: (bytes: Uint8Array) => void, onCancel: () => void }} props
 */
export function MergeForm({ candidates, start, busy, problem, args, onWrite, onCancel }) {
  const [draft, setDraft] = useState(() => draftOf(dataOf(start?.value)));
  const bytes = useMemo(() => draftBytes(draft), [draft]);
  return html`<form class="stack merge" aria-label="Merge by hand" ref=${focusFirst} onSubmit=${onSubmit(() => bytes && onWrite(bytes))}>
    <${FieldPicker} candidates=${candidates} draft=${draft} onChange=${setDraft} />
    <${Editor} label="Merged value" draft=${draft} bytes=${bytes} onChange=${setDraft} />
    ${bytes && html`<${Command} args=${args(bytes)} />`}
    <${FormFoot} problem=${problem}>
      ${candidates.some((it) => it.version.expireTime) && html`<p class="muted grow">A merged value does not expire.</p>`}
      <button type="button" onClick=${onCancel}>Cancel</button>
      <button class="primary" aria-disabled=${busy || !bytes}>Write the merged value</button>
    <//>
  </form>`;
}

/** @param {{ error?: ApiError, draft?: boolean }} props */
export const SettleProblem = ({ error, draft }) =>
  error?.reason === 'CONFLICT_MOVED'
    ? html`<${Note} tone="warn" role="alert" title="The key has changed, so nothing was written.">
        Above is what it holds now. ${draft ? 'Your draft is kept: check it, and write it again.' : 'Compare, and decide again.'}
      <//>`
    : html`<${Problem} error=${error} write />`;

/** @param {{ title: string, next?: string, actions?: View, children: View }} props */
export const Settled = ({ title, next, actions, children }) =>
  html`<${Note} tone="ok" role="status" title=${title}>${children}<//>
    <div class="row end">
      ${actions}
      <button class=${next ? '' : 'primary'} ref=${takeFocus} onClick=${closeDialog}>Done</button>
      ${next && html`<a class="button primary" href=${next}>Next conflict<${Icon} name="arrow" /></a>`}
    </div>`;
