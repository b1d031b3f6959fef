// Keys as every page shows them.
import { html } from '../preact.js';
import { href } from '../router.js';
import { ESCAPE } from './bytes.js';

/** @param {string} text */
export const Escape = (text) => html`<span class="escape">${text}</span>`;

/** @param {string} text @param {number} length */
export const cut = (text, length) => (text.length > length ? `${text.slice(0, length).replace(/[\ud800-\udbff]$/, '')}…` : text);

/** Text that already has escapes, such as a key. @param {{ text: string, length?: number }} props */
export const Name = ({ text, length = 120 }) =>
  html`<bdi class="name" dir="ltr">${cut(text, length).split(ESCAPE).map((it, at) => (at % 2 ? Escape(it) : it))}</bdi>`;

/** @param {{ namespace: string, name: string }} props */
export const KeyLink = ({ namespace, name }) => html`<a class="key" href=${href('key', [namespace], { key: name })}><${Name} text=${name} /></a>`;
