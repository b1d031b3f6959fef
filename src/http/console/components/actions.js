// Forms, dialogs, and the command line of an action.
import { useAction } from '../api.js';
import { quote } from '../format.js';
import { html, useEffect, useId, useLayoutEffect, useRef, useState } from '../preact.js';
import { session } from '../session.js';
import { ErrorNote, Icon } from './status.js';

/** @import { View } from '../preact.js' */

/** Labels the control that is its child. @param {{ label: string, children: View }} props */
export const Field = ({ label, children }) => html`<label class="field"><span>${label}</span>${children}</label>`;

/** @param {{ label: string, value: string, options: (string | [string, string])[], onChange: (value: string) => void }} props */
export function Select({ label, value, options, onChange }) {
  const id = useId();
  const pairs = options.map((it) => (typeof it === 'string' ? [it, it] : it));
  if (!pairs.some(([it]) => it === value)) pairs.unshift([value, value]);
  /** @param {{ currentTarget: HTMLSelectElement }} event */
  const change = (event) => onChange(event.currentTarget.value);
  return html`<div class="field">
    <label for=${id}>${label}</label>
    <select id=${id} value=${value} onChange=${change}>${pairs.map(([it, title]) => html`<option key=${it} value=${it}>${title}</option>`)}</select>
  </div>`;
}

/**
 * Shows `tombolo ARGS`, quoted for a shell, with the serving node as its endpoint. Put `--` before users' text.
 * @param {{ args: string[], endpoint?: string }} props
 */
export function Command({ args, endpoint = session.value.endpoint }) {
  const end = args.includes('--') ? args.indexOf('--') : args.length;
  const text = ['tombolo', ...args.toSpliced(end, 0, ...(endpoint ? ['-e', endpoint] : []))].map(quote).join(' ');
  const code = useRef(/** @type {HTMLElement | null} */ (null));
  const [result, setResult] = useState('');
  useEffect(() => {
    const timer = setTimeout(() => setResult(''), 2000);
    return () => clearTimeout(timer);
  }, [result]);
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      setResult('Copied');
    } catch {
      // Only pages from localhost or with TLS have a clipboard.
      if (code.current) getSelection()?.selectAllChildren(code.current);
      setResult('Selected');
    }
  };
  return html`<div class="command">
    <code ref=${code}>${text}</code>
    <span role="status">${result}</span>
    <button type="button" class="quiet" aria-label="Copy the command" title="Copy the command" onClick=${copy}><${Icon} name="copy" /></button>
  </div>`;
}

/**
 * A modal dialog, open while it is rendered. Afterwards, the focus returns to where it was.
 * @param {{ title: string, onClose: () => void, wide?: boolean, children: View }} props
 */
export function Dialog({ title, onClose, wide, children }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const id = useId();
  useLayoutEffect(() => {
    const [element, opener] = [dialog.current, document.activeElement];
    element?.showModal();
    return () => {
      element?.close();
      setTimeout(() => {
        if (document.activeElement === document.body && !opener?.isConnected) document.querySelector('main')?.focus();
      });
    };
  }, []);
  return html`<dialog ref=${dialog} class=${wide ? 'wide' : ''} aria-labelledby=${id} onClose=${() => dialog.current && onClose()}>
    <header>
      <h2 id=${id}>${title}</h2>
      <button type="button" class="quiet" aria-label="Close" onClick=${onClose}><${Icon} name="close" /></button>
    </header>
    <div class="stack">${children}</div>
  </dialog>`;
}

/**
 * Explains an action, shows its command line, and runs it. Closes on success, and shows an error otherwise.
 * @param {{ title: string, verb: string, args: string[], action: () => Promise<unknown>, onClose: () => void,
 *   danger?: boolean, children?: View }} props
 */
export function Confirm({ title, verb, args, action, onClose, danger, children }) {
  const { run, busy, error } = useAction(() => action().then(onClose));
  return html`<${Dialog} title=${title} onClose=${onClose}>
    ${children}
    <${Command} args=${args} />
    <${ErrorNote} error=${error} />
    <div class="row end">
      <button type="button" onClick=${onClose}>Cancel</button>
      <button type="button" class=${danger ? 'danger' : 'primary'} aria-disabled=${busy} onClick=${() => run()}>${verb}</button>
    </div>
  <//>`;
}
