// The built manual ($SITE) in Chromium, at the width of a phone, and below a path as on a shared host.
import assert from 'node:assert/strict';
import { existsSync, readdirSync, readFileSync, statSync } from 'node:fs';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { launch } from '../console/browser.mjs';

const { SITE } = process.env;
const ADDRESS = 'http://manual.test/tombolo/';

const browser = await launch();
after(() => browser.close());

/** A page that gets the site's files as from a web server. The test fails if a script fails or a file is missing. */
async function open(t) {
  const page = await browser.newPage({ viewport: { width: 375, height: 700 } });
  const faults = [];
  page.setDefaultTimeout(240_000);
  page.on('pageerror', (error) => faults.push(`${page.url()}: ${error.message}`));
  await page.route('**', (route) => {
    const url = route.request().url().split('?')[0];
    const file = join(SITE, url.replace(ADDRESS, ''));
    if (existsSync(file)) return route.fulfill({ path: statSync(file).isDirectory() ? join(file, 'index.html') : file });
    faults.push(`${url} is missing`);
    return route.abort();
  });
  t.after(async () => {
    await page.close();
    assert.deepEqual(faults, []);
  });
  return page;
}

const fits = (page) => page.evaluate(() => [document.documentElement, document.querySelector('.content')].every((it) => it.scrollWidth <= it.clientWidth));

test('the first page leads to the seven parts, and the search to a runbook', async (t) => {
  const page = await open(t);
  await page.goto(ADDRESS);
  await page.waitForURL('**/docs/README.html');
  assert.deepEqual(await page.locator('.part-title').allTextContents(), ['Start', 'Concepts', 'Build', 'Operate', 'Runbooks', 'Reference', 'Internals']);
  assert.ok(await fits(page));
  await page.keyboard.press('s');
  await page.locator('#mdbook-searchbar').pressSequentially('lost majority');
  await page.locator('#mdbook-searchresults a[href*="runbooks/majority-loss.html"]').first().click();
  await page.waitForURL('**/majority-loss.html*');
});

test('the path in an error leads to its section', async (t) => {
  const page = await open(t);
  // A web server adds the slash.
  await page.goto(`${ADDRESS}docs/reference/errors.md/#no_leader`);
  await page.waitForURL('**/docs/reference/errors.html#no_leader');
  assert.equal(await page.locator(':target').textContent(), 'NO_LEADER');
  assert.ok(await fits(page));
});

test('every diagram is drawn, and fits', async (t) => {
  const page = await open(t);
  const files = readdirSync(join(SITE, 'docs'), { recursive: true }).filter((it) => it.endsWith('.html'));
  const withDiagrams = files.filter((it) => readFileSync(join(SITE, 'docs', it), 'utf8').includes('<pre class="mermaid">'));
  assert.ok(withDiagrams.length > 0);
  for (const file of withDiagrams) {
    await page.goto(`${ADDRESS}docs/${file}`);
    for (const diagram of await page.locator('pre.mermaid').all()) {
      assert.notEqual(await diagram.locator('> svg[aria-roledescription]').getAttribute('aria-roledescription'), 'error', file);
    }
    assert.ok(await fits(page), file);
  }
});
