// What several pages about the cluster show.
import { Icon } from '../components.js';
import { quote } from '../format.js';
import { html } from '../preact.js';
import { href } from '../router.js';

/** The answer to a page's question. @param {{ tone: string, title: string, children?: unknown }} props */
export const Verdict = ({ tone, title, children }) =>
  html`<div class="answer ${tone}" data-testid="verdict"><${Icon} name=${tone} /><div><strong>${title}</strong>${children && html`<p>${children}</p>`}</div></div>`;

/** @param {{ namespace: string, of: import('../types.js').Keyed }} props */
export function KeyLink({ namespace, of: { key, keyBase64 } }) {
  const text = key === undefined ? `base64 ${keyBase64}` : /\p{C}|^\s*$/u.test(key) ? quote(key) : key;
  return html`<a class="mono" href=${href('key', [namespace], { key, keyBase64 })}>${text}</a>`;
}

/** "a=b, c=d". @param {Record<string, string>} [labels] */
export const labelText = (labels = {}) => Object.entries(labels).map((it) => it.join('=')).join(', ');
