// The list of problems, and their runbooks, which the node serves.
import { send, url, usePoll } from '../api.js';
import { Badge, Card, Dialog, Icon, Loaded, withCode } from '../components.js';
import { capital, word } from '../format.js';
import { html, useState } from '../preact.js';
import { href, navigate, route } from '../router.js';
import { lasted } from './state.js';

const SHOWN = 5;

/** The present view, with or without a runbook. @param {string} runbook */
const withRunbook = (runbook) => href(route.value.page, route.value.path, { ...route.value.query, runbook });

/** @param {{ overview: import('../types.js').Overview, problems: import('../types.js').Problem[] }} props */
export function Problems({ overview, problems }) {
  const [all, setAll] = useState(false);
  const items = problems.slice(0, all ? undefined : SHOWN).map((it) => {
    const severity = word(`${it.severity}`, 'SEVERITY');
    const tone = severity === 'warning' ? 'warn' : 'bad';
    const runbook = /runbooks\/([\w-]+)\.md/.exec(it.runbook)?.[1];
    const local = /^(NODE|SHARD|DISK|CLOCK|CERT)/.test(it.code);
    const notes = [capital(severity), it.sinceTime && `for ${lasted(overview, it.sinceTime)}`, `${local ? 'in' : 'seen by'} ${it.reporterRegion}`];
    return html`<li key=${JSON.stringify([it.code, it.subject, it.reporterRegion])} class=${tone}>
      <${Icon} name=${tone} />
      <div>
        <a href=${href(local ? 'nodes' : 'region', [it.subject.region])}>${withCode(capital(it.text))}</a>
        <p class="muted">${notes.filter(Boolean).join(' · ')}${!runbook && it.runbook && ` · ${it.runbook}`}</p>
      </div>
      ${runbook && html`<a class="button" href=${withRunbook(runbook)}>Runbook</a>`}
    </li>`;
  });
  const more = html`<button class="quiet" onClick=${() => setAll(!all)}>${all ? 'Show fewer' : `Show all ${problems.length}`}</button>`;
  return html`<${Card} title="Problems" actions=${problems.length ? problems.length > SHOWN && more : html`<${Badge} tone="ok">none<//>`}>
    ${problems.length > 0 && html`<ul class="problems">${items}</ul>`}
  <//>`;
}

/** Renders code, emphasis and links. Of the manual, the node has only the runbooks. @param {string} text @returns {unknown[]} */
const inline = (text) =>
  text.split(/(`[^`]+`|\*\*[^*]+\*\*|\*[^*\s][^*]*\*|\[[^\]]+\]\([^)]+\))/).map((part, index) => {
    if (index % 2 === 0) return part;
    if (part[0] === '`') return html`<code>${part.slice(1, -1)}</code>`;
    if (part[0] === '*') return html`<strong>${inline(part.replace(/^\*+|\*+$/g, ''))}</strong>`;
    const [title, target] = part.slice(1, -1).split('](');
    const runbook = /^([\w-]+)\.md/.exec(target)?.[1];
    if (runbook) return html`<a href=${withRunbook(runbook)}>${inline(title)}</a>`;
    return html`${inline(title)}${target.startsWith('../') && ` (${new URL(target, 'file:/docs/operate/runbooks/').pathname.slice(1)})`}`;
  });

/** Renders the Markdown that runbooks use. @param {string} text */
function block(text) {
  if (text[0] === '#') return html`<h3>${inline(text.replace(/^#+ /, ''))}</h3>`;
  if (text[0] === '|') {
    const [head, , ...rows] = text.split('\n').map((it) => it.split(/(?<!\\)\|/).slice(1, -1).map(inline));
    return html`<table><tr>${head.map((it) => html`<th>${it}</th>`)}</tr>${rows.map((row) => html`<tr>${row.map((it) => html`<td>${it}</td>`)}</tr>`)}</table>`;
  }
  const [before, ...items] = text.split(/^(?:-|\d+\.) /m);
  const start = /^(\d+)\. /m.exec(text)?.[1];
  return html`${before && html`<p>${inline(before)}</p>`}
    ${items.length > 0 && html`<${start ? 'ol' : 'ul'} start=${start}>${items.map((it) => html`<li>${inline(it)}</li>`)}<//>`}`;
}

/** The runbook that the URL names. */
export function Runbook() {
  const name = route.use().query.runbook;
  const poll = usePoll(name ? async (signal) => (await send('GET', url`/console/runbooks/${name}.md`, { signal })).text() : null, [name], 0);
  if (!name) return null;
  const [, title = 'Runbook', body = ''] = /^# (.*)\n([^]*)/.exec(poll.data ?? '') ?? [];
  const blocks = body.split(/^ *```.*\n/m).map((part, index) =>
    index % 2 ? html`<pre>${part}</pre>` : part.split(/\n\n+/).map((it) => it.trim() && block(it.trim())),
  );
  return html`<${Dialog} key=${name} wide title=${title} onClose=${() => navigate(withRunbook(''), { replace: true })}>
    <${Loaded} poll=${poll}>${() => html`<div class="stack runbook" tabindex="0">${blocks}</div>`}<//>
  <//>`;
}
