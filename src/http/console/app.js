// The frame around all pages: navigation, the token prompt, and the state of the connection.
import { get, lostSince, paused, refusal, setToken, token, usePoll } from './api.js';
import { Ago, Empty, ErrorNote, Field, Icon, Loaded, Note, Page } from './components.js';
import { lazy } from './lazy.js';
import { html, render, useEffect, useErrorBoundary, useRef, useState } from './preact.js';
import { href, navigate, route } from './router.js';
import { loadSession, session } from './session.js';
import { stored } from './store.js';
import Overview from './pages/overview.js';

/** @type {{ title: string, pages: { name: string, title: string, view: import('./lazy.js').PageView, needsObserve?: boolean }[] }[]} */
const GROUPS = [
  {
    title: 'Cluster',
    pages: [
      { name: 'overview', title: 'Overview', view: Overview, needsObserve: true },
      { name: 'region', title: 'Region', view: lazy(() => import('./pages/region.js')), needsObserve: true },
      { name: 'nodes', title: 'Nodes', view: lazy(() => import('./pages/nodes.js')), needsObserve: true },
      { name: 'compare', title: 'Compare', view: lazy(() => import('./pages/compare.js')), needsObserve: true },
    ],
  },
  {
    title: 'Performance',
    pages: [
      { name: 'requests', title: 'Requests', view: lazy(() => import('./pages/requests.js')), needsObserve: true },
      { name: 'resources', title: 'Resources', view: lazy(() => import('./pages/resources.js')), needsObserve: true },
      { name: 'hot-spots', title: 'Hot spots', view: lazy(() => import('./pages/hot-spots.js')) },
      { name: 'slow-requests', title: 'Slow requests', view: lazy(() => import('./pages/slow-requests.js')), needsObserve: true },
      { name: 'events', title: 'Events', view: lazy(() => import('./pages/events.js')), needsObserve: true },
      { name: 'tasks', title: 'Tasks', view: lazy(() => import('./pages/tasks.js')), needsObserve: true },
    ],
  },
  {
    title: 'Contents',
    pages: [
      { name: 'namespaces', title: 'Namespaces', view: lazy(() => import('./pages/namespaces.js')) },
      { name: 'conflicts', title: 'Conflicts', view: lazy(() => import('./pages/conflicts.js')) },
      { name: 'data', title: 'Data', view: lazy(() => import('./pages/data.js')) },
      { name: 'key', title: 'Key', view: lazy(() => import('./pages/key.js')) },
      { name: 'live', title: 'Live', view: lazy(() => import('./pages/live.js')) },
    ],
  },
];

const Brand = () => html`<div class="brand"><img src="icon.svg" alt="" width="26" height="26" />Tombolo</div>`;

function ThemeButton() {
  const [theme, setTheme] = useState(stored('localStorage', 'theme'));
  useEffect(() => void (document.documentElement.dataset.theme = theme), [theme]);
  const next = () => setTheme(stored('localStorage', 'theme', { '': 'dark', dark: 'light' }[theme] ?? ''));
  return html`<button class="quiet" onClick=${next}><${Icon} name="theme" />Theme: ${theme || 'system'}</button>`;
}

/** @param {{ error: import('./api.js').ApiError }} props */
function SignIn({ error }) {
  const [secret, setSecret] = useState('');
  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    setToken(secret.trim());
  };
  return html`<main class="sign-in">
    <form class="card" onSubmit=${submit}>
      <${Brand} />
      <${Page} title="Sign in" lead="This cluster has access control. The console shows what your token may see, and forgets it when you close the tab.">
        <${ErrorNote} title="The token was refused." error=${token.value ? error : undefined} />
        <${Field} label="Token">
          <input type="password" required pattern=" *[!-~]+ *" placeholder="tbl1_…" autocomplete="current-password" value=${secret}
            onInput=${(/** @type {{ currentTarget: HTMLInputElement }} */ event) => setSecret(event.currentTarget.value)} />
        <//>
        <button class="primary">Sign in</button>
        <p class="muted">An administrator creates one with <code>tombolo ctl access token create USER</code>.</p>
      <//>
    </form>
  </main>`;
}

function ConnectionBanner() {
  const since = lostSince.use();
  const { node, others } = session.use();
  // Also notices a frozen node, and works on pages that poll nothing.
  usePoll((signal) => get('/v1/cluster', {}, { signal, timeout: 5000 }), [], 2000);
  if (!since) return null;
  const links = others.map((it) => html` <a href="${location.protocol}//${it.address}/console/${location.hash}">${it.node}</a>`);
  return html`<div class="banner">
    <${Note} tone="bad" title=${html`<span role="alert">${node} does not respond.</span>`}>
      Its last answer came <${Ago} time=${since} />. This page keeps what it knew, and reconnects by itself.
      ${links.length > 0 && html` Other nodes:${links}`}
    <//>
  </div>`;
}

/** Keeps the frame usable if a page fails. @param {{ children: import('./preact.js').View }} props */
function Boundary({ children }) {
  const [error] = useErrorBoundary(reportError);
  return error ? html`<${Page} title="This page failed"><${Note} tone="bad">${String(error)}<//><//>` : children;
}

function Frame() {
  const current = route.use();
  const { may, node, version, clusterId, subject } = session.use();
  const stopped = paused.use();
  const main = useRef(/** @type {HTMLElement | null} */ (null));
  const shown = useRef(current.page);
  const groups = GROUPS.map((group) => ({ ...group, pages: group.pages.filter((it) => may.observe || !it.needsObserve) })).filter((it) => it.pages.length);
  const page = groups.flatMap((it) => it.pages).find((it) => it.name === current.page);
  useEffect(() => {
    if (!page && current.page === 'overview') navigate(href('namespaces'), { replace: true });
    if (shown.current === current.page) return;
    shown.current = current.page;
    main.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [current.page, page]);
  const forbidden = GROUPS.flatMap((it) => it.pages).some((it) => it.name === current.page);
  /** @param {{ name: string, title: string }} it */
  const link = (it) =>
    html`<a href=${href(it.name)} aria-current=${it === page ? 'page' : undefined}><${Icon} name=${it.name} />${it.title}</a>`;
  return html`<div class="frame">
    <button class="skip primary" onClick=${() => main.current?.focus()}>Skip to the content</button>
    <header class="side">
      <${Brand} />
      <nav aria-label="Pages">${groups.map((group) => html`<p>${group.title}</p>${group.pages.map(link)}`)}</nav>
      <div class="tools">
        <button class="quiet" onClick=${() => paused.set(!stopped)}>
          <${Icon} name=${stopped ? 'play' : 'pause'} />${stopped ? 'Resume updates' : 'Pause updates'}
        </button>
        <${ThemeButton} />
        ${token.value && html`<button class="quiet" onClick=${() => setToken('')}><${Icon} name="arrow" />Sign out</button>`}
        <p>Served by <strong>${node}</strong><br />${clusterId} · ${version}${subject && html`<br />${subject}`}</p>
      </div>
    </header>
    <main ref=${main} tabindex="-1">
      <${ConnectionBanner} />
      ${stopped && html`<div class="banner"><${Note} tone="warn" title="Updates are paused." /></div>`}
      <${Boundary} key=${current.page}>
        ${page
          ? html`<${page.view} ...${current} />`
          : html`<${Page} title=${forbidden ? 'Not allowed' : 'Not found'}>
              <${Empty} title=${forbidden ? 'This page needs the grant “observe”.' : 'The console has no such page.'} />
            <//>`}
      <//>
    </main>
  </div>`;
}

function Console() {
  const poll = usePoll(async (signal) => (session.set(await loadSession(signal)), true), [], session.value.node ? 15_000 : 2000);
  if (poll.data) return html`<${Frame} />`;
  return html`<main class="sign-in"><div class="card"><${Brand} /><${Loaded} poll=${poll} /></div></main>`;
}

function App() {
  const [error, secret] = [refusal.use(), token.use()];
  // Another token starts without the data of the previous one.
  return error ? html`<${SignIn} error=${error} />` : html`<${Console} key=${secret} />`;
}

render(html`<${App} />`, /** @type {HTMLElement} */ (document.getElementById('app')));
