// Opens the console of a real demo in Chromium. A test fails if its page has an error, or sends a request elsewhere.
//
//   TOMBOLO_BIN        the program
//   CHROMIUM_PATH      the browser; by default the first one on the PATH
//   CONSOLE_DEMO       the ready file of a running demo, for one test file; without it, each process starts its own
//   CONSOLE_SOURCE=1   serves the console from the working tree, so that a change needs no build
import assert from 'node:assert/strict';
import { existsSync, readFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after } from 'node:test';
import { fileURLToPath } from 'node:url';

import axe from 'axe-core';

import { launch } from './browser.mjs';
import { Demo, PATIENCE, SHARED } from './demo.mjs';

export { Demo, eventually } from './demo.mjs';

export const SOURCE = fileURLToPath(new URL('../../../src/http/console/', import.meta.url));

/** The browser's message about a node that does not answer, directly or through a proxy. */
const UNREACHABLE = /^Failed to load resource: (net::ERR_|.* status of 502)/;

let browser;
let shared;
after(async () => {
  await (await browser)?.close();
  await (await shared)?.stop();
});

/** The regions us, eu and ap with one node each. A test that injects a fault ends it in `t.after`. */
export async function sharedDemo() {
  shared ??= process.env.CONSOLE_DEMO ? new Demo(process.env.CONSOLE_DEMO) : Demo.start(SHARED);
  return shared;
}

async function serveSource(route) {
  const path = join(SOURCE, new URL(route.request().url()).pathname.split('/console/')[1] || 'index.html');
  if (!existsSync(path)) return route.continue();
  if (!path.endsWith('.html')) return route.fulfill({ path });
  // With the server's content security policy.
  return route.fulfill({ response: await route.fetch(), body: readFileSync(path) });
}

const endings = new WeakMap();

/** Like `t.after`, except that a failure does not skip later hooks, which may have to heal the shared demo. */
function atEnd(t, hook) {
  if (!endings.has(t)) {
    endings.set(t, []);
    t.after(async () => {
      const errors = [];
      for (const it of endings.get(t)) await Promise.resolve().then(it).catch((error) => errors.push(error));
      if (errors.length) throw errors[0];
    });
    t.after = (later) => atEnd(t, later);
  }
  endings.get(t).push(hook);
}

/**
 * Opens `hash`, such as `#/nodes`, in a new browser profile, and returns Playwright's page.
 * Options: `demo`, `node` (or a region), `mayFail` (a pattern of files that need not load), and those of Playwright's `newContext`.
 */
export async function open(t, hash = '', { demo, node = 'us', mayFail, ...options } = {}) {
  const origin = (demo ?? (await sharedDemo())).origin(node);
  browser ??= launch();
  const defaults = { viewport: { width: 1280, height: 800 }, reducedMotion: 'reduce', ignoreHTTPSErrors: true };
  const context = await (await browser).newContext({ ...defaults, ...options });
  context.setDefaultTimeout(PATIENCE);
  if (process.env.CONSOLE_SOURCE) await context.route(`${origin}/console/**`, serveSource);
  const page = await context.newPage();
  const faults = [];
  page.on('pageerror', (error) => faults.push(error.stack ?? `${error}`));
  page.on('console', (message) => {
    if (mayFail?.test(message.location().url)) return;
    // The browser asks for the icon whenever it likes, also while a test has stopped the node.
    if (message.location().url.endsWith('/icon.svg') && UNREACHABLE.test(message.text())) return;
    // Errors of the API are part of normal use.
    const api = message.text().startsWith('Failed to load resource') && message.location().url.startsWith(`${origin}/v1/`);
    if (message.type() === 'error' && !api) faults.push(`${message.text()} (${message.location().url})`);
  });
  context.on('request', (request) => {
    if (new URL(request.url()).origin !== new URL(origin).origin) faults.push(`a request to ${request.url()}`);
  });
  atEnd(t, async () => {
    if (t.passed === false) {
      const path = join(tmpdir(), `tombolo-console-${t.name.replace(/\W+/g, '-')}.png`);
      await page.screenshot({ path, fullPage: true }).then(() => t.diagnostic(`screenshot: ${path}`), () => {});
    }
    await context.close();
    assert.deepEqual([...new Set(faults)], []);
  });
  await page.goto(`${origin}/console/${hash}`);
  return page;
}

/** Waits until `locator` contains the text or matches the pattern. */
export const shows = (locator, text) => locator.filter({ hasText: text }).first().waitFor();

/** Asserts that axe finds nothing on the page, in both themes. */
export async function accessible(page) {
  if (await page.evaluate('!window.axe')) await page.evaluate(`${axe.source};0`);
  // The themes differ only in their colours.
  const all = { rules: { 'target-size': { enabled: true } } };
  for (const [colorScheme, options] of [['dark', { runOnly: ['color-contrast', 'link-in-text-block'] }], ['light', all]]) {
    await page.emulateMedia({ colorScheme });
    const found = await page.evaluate(async (options) => {
      const { violations } = await window.axe.run({ ...options, resultTypes: ['violations'] });
      return violations.flatMap((it) => it.nodes.map((node) => `${it.id}: ${node.html}: ${node.failureSummary}`));
    }, options);
    assert.deepEqual(found, [], `${page.url()} (${colorScheme})`);
  }
}

/** Presses Tab until `locator` has the focus. */
export async function tabTo(page, locator) {
  await locator.waitFor();
  for (let presses = 0; presses < 150; presses++) {
    if (await locator.evaluate((it) => it === document.activeElement)) return;
    await page.keyboard.press('Tab');
  }
  assert.fail(`the keyboard does not reach ${locator}`);
}
