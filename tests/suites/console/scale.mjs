// A benchmark: how soon the console's pages show data, and how long they block the browser, with many keys and
// conflicts. It starts its own demo of $TOMBOLO_BIN.
//
//   node scale.mjs [--keys 1000000] [--conflicts 100000] [--runs 3]
import { execFile } from 'node:child_process';
import { createWriteStream } from 'node:fs';
import { join } from 'node:path';
import { pipeline } from 'node:stream/promises';
import { setTimeout as sleep } from 'node:timers/promises';
import { parseArgs, promisify } from 'node:util';

import { launch } from './browser.mjs';
import { Demo, PATIENCE, PROGRAM } from './demo.mjs';

const number = (fallback) => ({ type: 'string', default: fallback });
const { values } = parseArgs({ options: { keys: number('1000000'), conflicts: number('100000'), runs: number('3') } });
const [keys, conflicts, runs] = [values.keys, values.conflicts, values.runs].map(Number);
if (![keys, conflicts, runs].every(Number.isInteger) || conflicts < 101 || keys < conflicts || runs < 1) {
  throw new Error('--conflicts must be from 101 to --keys, and --runs at least 1');
}

/** The bound of a load, and of its replication. */
const LOAD_MS = 1_800_000;
/** How long a page is watched after it shows data, so that it updates itself at least once. */
const WATCH_MS = 4500;
const keyOf = (index) => `order-${`${index}`.padStart(8, '0')}`;

/** Writes the keys from `start` to `end` in a region. */
async function load(demo, region, start, end, ...flags) {
  const file = join(demo.ready.data_dir, `${region}.tsv`);
  function* lines() {
    for (let index = start; index < end; index++) yield `${keyOf(index)}\t{"quantity":${index % 7},"region":"${region}"}\n`;
  }
  await pipeline(lines, createWriteStream(file));
  const args = ['load', file, '--format', 'tsv', '-e', demo.node(region).client, ...flags];
  await promisify(execFile)(PROGRAM, args, { timeout: LOAD_MS });
}

async function fill(demo) {
  await demo.control('partition', 'us', 'eu');
  await load(demo, 'eu', 0, conflicts);
  await load(demo, 'us', 0, keys);
  await demo.control('heal');
  for (const deadline = Date.now() + LOAD_MS; Date.now() < deadline; await sleep(1000)) {
    const { stats } = await demo.api('us', 'GET', '/v1/conflict-stats?namespace=default');
    const copied = (await demo.api('eu', 'GET', '/v1/namespace-sizes?names=default')).sizes[0]?.total?.keys;
    if (Number(stats[0]?.count) >= conflicts && Number(copied) >= keys) return;
  }
  throw new Error('the regions did not converge');
}

/**
 * Opens a view in a new profile. Returns the milliseconds from the navigation until the page has the text, and
 * those of the longest task. Browsers report only tasks above 50 ms.
 */
async function measure(browser, url, text, act) {
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 } });
  page.setDefaultTimeout(PATIENCE);
  await page.addInitScript((text) => {
    window.longest = 0;
    const note = (list) => (window.longest = Math.max(window.longest, ...list.getEntries().map((it) => it.duration)));
    new PerformanceObserver(note).observe({ type: 'longtask', buffered: true });
    const observer = new MutationObserver(() => {
      if (!document.querySelector('main')?.textContent.includes(text)) return;
      observer.disconnect();
      requestAnimationFrame(() => (window.shown = performance.now()));
    });
    observer.observe(document, { childList: true, characterData: true, subtree: true });
  }, text);
  await page.goto(url);
  await page.waitForFunction(() => window.shown, undefined, { polling: 100 });
  await Promise.all([act?.(page), sleep(WATCH_MS)]);
  const result = await page.evaluate(() => [window.shown, window.longest]);
  await page.close();
  return result;
}

const demo = await Demo.start(['--regions', 'us,eu', '--nodes', '1', '--shards', '4', '--latency', '10ms']);
let browser;
try {
  console.error(`loading ${keys} keys and ${conflicts} conflicts`);
  await fill(demo);
  browser = await launch();
  const [{ id }] = (await demo.api('us', 'GET', '/v1/conflicts/default?pageSize=1')).conflicts;
  const middle = keyOf(Math.floor(keys / 2));
  const views = [
    ['Overview', 'overview', 'Dropped values'],
    ['Namespaces', 'namespaces', 'default'],
    ['Conflicts', 'conflicts', 'value of eu', (page) => page.getByRole('button', { name: 'Next', exact: true }).click()],
    ['Conflicts, their totals', 'conflicts/default', 'in the ledger'],
    ['One conflict', `conflicts/default?id=${id}`, 'The later write wins'],
    ['Data', 'data/default', keyOf(49)],
    ['Data, from the middle', `data/default?from=${middle}`, middle],
    ['Key', `key/default?key=${keyOf(0)}`, 'wrote the present value'],
    ['Live, up to 5,000 writes/s', 'live/default', 'LivePause', () => load(demo, 'us', 0, Math.min(keys, 20_000), '--rate', '5000')],
  ];
  console.log(`${keys} keys, ${conflicts} conflicts, Chromium ${browser.version()}; the median time and the longest task of ${runs} runs`);
  console.log(`${'page'.padEnd(30)}${'until data'.padStart(12)}${'longest task'.padStart(14)}`);
  for (const [title, hash, text, act] of views) {
    const results = [];
    for (let run = 0; run < runs; run++) results.push(await measure(browser, `${demo.origin('us')}/console/#/${hash}`, text, act));
    const shown = results.map((it) => it[0]).sort((one, other) => one - other)[Math.floor(runs / 2)];
    const longest = Math.max(...results.map((it) => it[1]));
    console.log(`${title.padEnd(30)}${`${Math.round(shown)} ms`.padStart(12)}${(longest ? `${Math.round(longest)} ms` : '< 50 ms').padStart(14)}`);
  }
} finally {
  await browser?.close();
  await demo.stop();
}
