// State that several components share.
import { useLayoutEffect, useState } from './preact.js';

/** @template T */
export class Store {
  /** @type {Set<(value: T) => void>} */
  #listeners = new Set();

  /** @param {T} value */
  constructor(value) {
    this.value = value;
  }

  /** @param {T} value */
  set(value) {
    if (value === this.value) return;
    this.value = value;
    for (const listener of this.#listeners) listener(value);
  }

  /** A hook: returns the value, and renders the component again when it changes. */
  use() {
    const [, setSeen] = useState(this.value);
    useLayoutEffect(() => {
      setSeen(this.value);
      this.#listeners.add(setSeen);
      return () => void this.#listeners.delete(setSeen);
    }, [this]);
    return this.value;
  }
}

/**
 * Reads or writes the browser's storage, which users can forbid. The empty value removes the entry.
 * @param {'localStorage' | 'sessionStorage'} area @param {string} name @param {string} [value]
 */
export function stored(area, name, value) {
  try {
    if (value) window[area].setItem(`tombolo.${name}`, value);
    else if (value === '') window[area].removeItem(`tombolo.${name}`);
    return window[area].getItem(`tombolo.${name}`) ?? '';
  } catch {
    return value ?? '';
  }
}

/** The browser's time in milliseconds, once a second. */
export const clock = new Store(Date.now());
setInterval(() => clock.set(Date.now()), 1000);
