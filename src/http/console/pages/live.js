// The change feed. `#/live/NAMESPACE?prefix=&origin=`.
import { paused as allPaused } from '../api.js';
import { Badge, Card, Command, Empty, Icon, Note, Page, Select, Table } from '../components.js';
import { plural, timestamp } from '../format.js';
import { html, useMemo, useState } from '../preact.js';
import { href, navigate, withQuery } from '../router.js';
import { session } from '../session.js';
import { KeyLink, Preview } from '../values.js';
import { InNamespace, KeyFilter, Problem, exact } from './data/parts.js';
import { keyCommand, useRegions } from './data/requests.js';
import { ROWS_MAX, useFeed } from './live/feed.js';

/** @import { Row } from './live/feed.js' */

/** @param {string} namespace @param {Row} row */
function conflictOf(namespace, { conflict, key }) {
  /** @param {string} title @param {import('../router.js').Query} query */
  const link = (title, query) => html`<a href=${href('conflicts', [namespace], query)}><${Badge} tone="warn">${title}<//></a>`;
  if (conflict?.ledgerId) return link('Lost a conflict', { id: conflict.ledgerId });
  if (conflict?.beat[0]?.ledgerId) return link('Won a conflict', { id: conflict.beat[0].ledgerId });
  return conflict?.beside.length ? link('Concurrent value', { view: 'open', key }) : null;
}

/** @param {{ namespace: string, query: Record<string, string> }} props */
function Changes({ namespace, query }) {
  const [stopped, setStopped] = useState(false);
  const paused = allPaused.use() || stopped;
  const feed = useFeed(namespace, query, paused);
  const toggle = () => {
    setStopped(!paused);
    allPaused.set(false);
  };
  const [tone, state] = paused ? ['idle', 'Paused'] : feed.connected ? ['ok', 'Live'] : !feed.retries ? ['bad', 'Stopped'] : feed.error ? ['warn', 'Reconnecting'] : ['idle', 'Connecting'];
  const table = useMemo(() => {
    /** @type {import('../components.js').Column<Row>[]} */
    const columns = [
      { title: 'Written', cell: (it) => exact(it.writeTime) },
      { title: 'Region', cell: (it) => html`<strong>${it.originRegion}</strong>` },
      { title: 'Key', cell: (it) => html`<${KeyLink} namespace=${namespace} name=${it.key} />` },
      { title: 'Change', cell: (it) => html`<div class="one-line">${conflictOf(namespace, it)}${it.text === undefined ? html`<span class="muted">deleted</span>` : html`<${Preview} text=${it.text} />`}</div>` },
    ];
    const empty = html`<${Empty} icon="live" title="No changes yet.">Writes of every region appear here when region ${session.value.region} applies them.<//>`;
    return html`<${Table} label="Changes" columns=${columns} rows=${feed.rows} rowKey=${(/** @type {Row} */ it) => it.id} empty=${empty} />`;
  }, [feed.rows]);
  const until = feed.time && state !== 'Live' ? `, until ${timestamp(feed.time)}` : '';
  const hint = `${plural(feed.total, 'change')} since ${timestamp(feed.started)}${until}.${feed.total > ROWS_MAX ? ` The newest ${ROWS_MAX} are shown.` : ''}`;
  const actions = html`<span role="status"><${Badge} tone=${tone}>${state}<//></span>
    <button onClick=${toggle}><${Icon} name=${paused ? 'play' : 'pause'} />${paused ? 'Resume' : 'Pause'}</button>`;
  return html`<${Card} title=${namespace} hint=${hint} actions=${actions}>
    <${Command} args=${[...keyCommand(['watch'], namespace, query.prefix ?? ''), ...(query.origin ? ['--origin', query.origin] : [])]} />
    ${!paused && !!feed.error?.status && html`<${Problem} error=${feed.error} />`}
    ${feed.skipped > 0 && html`<${Note} tone="warn" title="Some changes before ${timestamp(feed.skipped)} are missing.">A shard has split, or the change log could not supply them.<//>`}
    ${(feed.retries || feed.rows.length > 0) && html`<div class="feed">${table}</div>`}
  <//>`;
}

/** @param {import('../router.js').Route} props */
export default function Live({ query }) {
  const tools = html`<${KeyFilter} label="Key prefix" name="prefix" />
    <${Select} label="Written in" value=${query.origin ?? ''} options=${[['', 'Any region'], ...useRegions()]} onChange=${(/** @type {string} */ origin) => navigate(withQuery({ origin }))} />`;
  return html`<${Page} title="Live" lead="What is changing right now?">
    <${InNamespace} tools=${tools}>${(/** @type {{ name: string }} */ it) => html`<${Changes} namespace=${it.name} query=${query} />`}<//>
  <//>`;
}
