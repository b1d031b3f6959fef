// Pages whose files the browser fetches when they are first opened.
import { lostSince } from './api.js';
import { Empty, Page } from './components.js';
import { html, useEffect, useRef, useState } from './preact.js';
import { session } from './session.js';

/** @typedef {import('./router.js').Route} Route */
/** @typedef {(route: Route) => import('./preact.js').View} PageView */

/** Browsers remember a failed import, so only a reload helps. It follows by itself when a lost node returns. */
function NotLoaded() {
  const lost = !!lostSince.use();
  const wasLost = useRef(false);
  useEffect(() => {
    if (wasLost.current && !lost) location.reload();
    wasLost.current = lost;
  }, [lost]);
  return html`<${Page} title="Not loaded">
    <${Empty} title="The files of this page could not be loaded.">
      ${lost ? 'It opens when the node responds again.' : html`<button onClick=${() => location.reload()}>Reload</button>`}
    <//>
  <//>`;
}

/** @param {() => Promise<{ default: PageView }>} load @returns {PageView} */
export function lazy(load) {
  /** @type {PageView | undefined} */
  let View;
  return (route) => {
    const [settled, setSettled] = useState(false);
    useEffect(() => {
      if (View) return;
      // The files of two versions do not fit together.
      if (session.value.upgraded && !lostSince.value) return location.reload();
      load().then((it) => (View = it.default), console.warn).then(() => setSettled(true));
    }, []);
    if (View) return html`<${View} ...${route} />`;
    return settled ? html`<${NotLoaded} />` : html`<div class="loading" role="status">Loading…</div>`;
  };
}
