// What the pages about keys have in common.
import { Ago, Badge, Command, Empty, ErrorNote, Field, Loaded, Note, Select, withCode } from '../../components.js';
import { capital, list, timestamp, word } from '../../format.js';
import { html, useEffect, useId, useRef, useState } from '../../preact.js';
import { href, navigate, route, withQuery } from '../../router.js';
import { session, useNamespaces } from '../../session.js';
import { clock } from '../../store.js';
import { Name, ValueView, escaped, unescaped, utf8 } from '../../values.js';
import { isUnknown } from './requests.js';

/** @import { ApiError, Poll } from '../../api.js' */
/** @import { View } from '../../preact.js' */
/** @import { Query } from '../../router.js' */
/** @import { Dot, Entry, Value, Version } from '../../types.js' */
/** @typedef {import('../../types.js').Namespace} Namespace */

/** A `ref` that gives its element the focus when it appears. @param {HTMLElement | null} element */
export const takeFocus = (element) => element?.focus();

/** A `ref` that gives the focus to the first input of a form. @param {HTMLElement | null} form */
export const focusInput = (form) => takeFocus(form?.querySelector('input, textarea') ?? null);

/** @param {(text: string) => void} set */
export const onText = (set) => (/** @type {{ currentTarget: HTMLInputElement }} */ event) => set(event.currentTarget.value);

/** @param {() => void} run */
export const onSubmit = (run) => (/** @type {Event} */ event) => {
  event.preventDefault();
  run();
};

/** @param {Dot} dot */
export const dotOf = (dot) => `${dot.region}.${dot.incarnation}:${dot.seq}`;

/** With milliseconds, which decide conflicts. @param {string} time */
export const exact = (time) => html`<time datetime=${time} title=${time}>${timestamp(time)}.${new Date(time).toISOString().slice(20, 23)}</time>`;

/** Whether its values are changed by operations, and not put. @param {Namespace} namespace */
export const isTyped = ({ rule }) => !['RULE_LWW', 'RULE_SIBLINGS', 'RULE_JSON'].includes(rule);

/** @param {{ rule: string }} namespace */
export const hasDocuments = ({ rule }) => rule === 'RULE_JSON';

/** An input for a key or prefix, which sets a parameter of the view. @param {{ label: string, name: string, reset?: Query, placeholder?: string }} props */
export function KeyFilter({ label, name, reset, placeholder = 'All keys' }) {
  const value = route.use().query[name] ?? '';
  const [text, setText] = useState(value);
  const timer = useRef(0);
  /** @param {string} it */
  const normal = (it) => escaped(unescaped(it));
  useEffect(() => setText((it) => (normal(it) === value ? it : value)), [value]);
  useEffect(() => {
    const cancel = () => clearTimeout(timer.current);
    return cancel;
  }, []);
  /** @param {string} it */
  const change = (it) => {
    setText(it);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => navigate(withQuery({ ...reset, [name]: normal(it) }), { replace: true }), 200);
  };
  return html`<div class="grow"><${Field} label=${label}>
    <input type="search" class="mono" dir="ltr" spellcheck=${false} autocapitalize="off" placeholder=${placeholder} title="Write a byte as \\xff"
      value=${text} onInput=${onText(change)} />
  <//></div>`;
}

/** The namespace of the last view, which the other pages start with. */
let recent = '';

/**
 * Shows a toolbar, and the child's view of the namespace that the URL names.
 * @param {{ tools?: View | ((namespace?: Namespace) => View), children: (namespace: Namespace) => View }} props
 */
export function InNamespace({ tools, children }) {
  const { page, path, query } = route.use();
  const poll = useNamespaces();
  const all = /** @type {Namespace[]} */ (poll.data ?? []);
  const fallback = (all.find((it) => it.name === recent) ?? all.find((it) => it.name === 'default') ?? all[0])?.name;
  useEffect(() => {
    if (path[0]) recent = path[0];
    else if (fallback) navigate(href(page, [fallback], query), { replace: true });
  }, [path[0], fallback]);
  const namespace = all.find((it) => it.name === path[0]);
  const missing = path[0] ? html`<span>There is no namespace <${Name} text=${escaped(unescaped(path[0]))} /> that you may see.</span>` : 'There is no namespace that you may see.';
  return html`<${Loaded} poll=${poll}>${() =>
    html`<div class="toolbar">
        <${Select} label="Namespace" value=${path[0] ?? ''} options=${all.map((it) => [it.name, `${it.name} (${word(it.rule, 'RULE')})`])}
          onChange=${(/** @type {string} */ it) => navigate(href(page, [it], { local: query.local }))} />
        ${typeof tools === 'function' ? tools(namespace) : tools}
      </div>
      ${namespace ? children(namespace) : (path[0] || !fallback) && html`<div class="card"><${Empty} title=${missing} /></div>`}`}<//>`;
}

/** @param {ApiError} error */
const lacksQuorum = (error) => error.status === 504 || ['NO_LEADER', 'NO_QUORUM'].includes(error.reason);

/**
 * Explains an error, and what to do about it. `grant` is the advice for a read that is denied.
 * @param {{ error?: ApiError, write?: boolean, offerLocal?: boolean, grant?: string }} props
 */
export function Problem({ error, write, offerLocal, grant = 'If your token is limited to a prefix, enter that prefix.' }) {
  if (!error) return null;
  const { holders, home, addresses, pointer, quota } = error.details;
  if (write && isUnknown(error)) {
    return html`<${Note} tone="warn" role="alert" title="It is unknown whether the write was applied.">
      ${capital(error.message).replace(/\.?$/, '.')}${error.reason !== 'REQUEST_ID_TOO_OLD' && ' You can repeat it for ten minutes: the same write takes effect only once.'}
    <//>`;
  }
  if (lacksQuorum(error)) {
    return html`<${Note} tone="warn" role="alert" title="No quorum.">
      A majority of a shard’s hosts in ${session.value.region} does not respond.${write && ' Nothing was written.'}
      ${offerLocal && html` <a href=${withQuery({ local: 1 })}>Read this node’s copy</a>, which may lack recent writes.`}
    <//>`;
  }
  if ((error.reason === 'NOT_HOLDER' && holders) || (error.reason === 'NOT_HOME' && home)) {
    const title = holders ? `Region ${session.value.region} does not hold this namespace.` : `Only region ${home} writes this key.`;
    return html`<${Note} role="alert" title=${title}>
      Use the console of ${holders ? holders.split(',').join(' or ') : home}.
      ${addresses && html` On the command line, pass <code>-e ${addresses.replaceAll(';', ',')}</code>.`}
    <//>`;
  }
  if (error.reason === 'SCHEMA_VIOLATION' || error.reason === 'QUOTA_EXCEEDED') {
    const what = pointer ? html`the field <${Name} text=${escaped(utf8(pointer))} />` : 'this value';
    return html`<${Note} tone="bad" role="alert" title=${quota ? `Over the quota on ${quota}.` : html`The schema refuses ${what}.`}>
      ${withCode(capital(error.message))}. Nothing was written.
    <//>`;
  }
  if (error.reason === 'INDEX_NOT_READY' || error.reason === 'INDEX_INCOMPLETE') {
    return html`<${Note} tone="warn" role="alert" title="The query could miss keys.">
      ${withCode(capital(error.message))}. <a href=${withQuery({ incomplete: 1 })}>Show the incomplete result</a>
    <//>`;
  }
  const limited = error.reason === 'PERMISSION_DENIED' && !write;
  return html`<${ErrorNote} error=${error} />${limited && html`<p class="muted">${grant}</p>`}`;
}

/** Like `Loaded`, with a `Problem` for errors. @template T @param {{ poll: Poll<T>, offerLocal?: boolean, grant?: string, children: (data: T) => View }} props */
export function Read({ poll, offerLocal, grant, children }) {
  const error = poll.error?.status ? poll.error : undefined;
  // Data that the caller may no longer see, or that has left the region, does not stay on the screen.
  const data = error && error.status < 429 ? undefined : poll.data;
  // The children keep their place when an error comes or goes, and with it a draft.
  return html`<${Problem} error=${error} offerLocal=${offerLocal} grant=${grant} />${data !== undefined ? children(data) : !error && html`<${Loaded} poll=${poll} />`}`;
}

/** @param {{ shards: string[] }} props */
export const Unconfirmed = ({ shards }) =>
  shards.length > 0 &&
  html`<${Note} tone="warn" role="status" title="No quorum for ${list(shards)}.">This is the copy of ${session.value.node}, which may lack recent writes.<//>`;

export const ReadOnly = () => html`<${Note} tone="idle">Your token may read this key, but not write it.<//>`;

/** The end of a long form. Its buttons, and the reason why a write failed, stay in view. @param {{ problem?: View, children: View }} props */
export const FormFoot = ({ problem, children }) => html`<div class="form-foot">${problem}<div class="row end">${children}</div></div>`;

/** Command lines with what each does. @param {{ items: ([string, string[] | undefined] | false | undefined)[] }} props */
export const Commands = ({ items }) =>
  html`<details class="commands">
    <summary>On the command line</summary>
    ${items.map((it) => it && it[1] && html`<p>${it[0]}</p><${Command} args=${it[1]} />`)}
  </details>`;

/**
 * One version of a key with its origin, and actions as children. Without a value, `absent` says why.
 * @param {{ title: string, tone?: string, version?: Version, value?: Value, hint?: string, other?: Value, lost?: boolean, absent?: string, children?: View }} props
 */
export function Pane({ title, tone = 'idle', version, value = version?.value, hint, other, lost, absent = 'The key has no value.', children }) {
  const id = useId();
  const expire = version?.expireTime;
  const expiry = expire && html`, ${Date.parse(expire) < Date.now() ? 'expired' : 'expires'} <${Ago} time=${expire} />`;
  return html`<div class="pane ${tone}" role="group" aria-labelledby=${id}>
    <div class="pane-head">
      <h3 id=${id}>${title}</h3>
      ${version && html`<p><${Badge}>${version.originRegion}<//> ${exact(version.writeTime)} <span>dot ${dotOf(version.dot)}</span></p>`}
      ${hint && html`<p>${hint}</p>`}
    </div>
    ${value ? html`<${ValueView} label="${title}: content" value=${value} other=${other} lost=${lost} note=${expiry} />` : html`<p class="absent">${absent}</p>`}
    ${children && html`<div class="pane-foot">${children}</div>`}
  </div>`;
}

/** What the namespace's merge function makes of the values of a key. @param {{ entry: Entry, children?: View }} props */
export function Merged({ entry: { merged, mergeError }, children }) {
  if (mergeError) return html`<${Note} tone="bad" title="The merge function has no result.">${withCode(capital(mergeError.message))} <code class="muted">${mergeError.reason.replace('MERGE_ERROR_REASON_', '')}</code><//>`;
  return merged && html`<${Pane} title="Merged" tone="info" value=${merged.value} hint="By the merge function; not stored yet" absent="The function deletes the key." children=${children} />`;
}

/** What happens when the hold of an open conflict ends. @param {{ entry: Entry }} props */
export function Hold({ entry: { settleTime, merged, mergeError } }) {
  if (!settleTime) return null;
  if (mergeError) return 'The end of the hold does not settle them while the merge function fails.';
  const [what, inputs] = merged ? ['the merged value replaces them', 'they'] : ['value 1 wins', 'the others'];
  return html`<span>Unless someone chooses, ${what} <${Due} time=${settleTime} />, and ${inputs} go to the ledger.</span>`;
}

/** A time that may have passed. @param {{ time: string }} props */
export const Due = ({ time }) => (Date.parse(time) - clock.use() < 3000 ? 'shortly' : html`<${Ago} time=${time} />`);

/** Says so if the view reads only the serving node's replica. */
export const LocalNote = () =>
  route.use().query.local &&
  html`<${Note} tone="warn" title="Local read.">
    This is the copy of ${session.value.node}, which may lack recent writes. <a href=${withQuery({ local: '' })}>Read with a quorum</a>
  <//>`;
