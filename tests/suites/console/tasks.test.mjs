// The page with the background tasks of each node.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { link, runShown } from './data-support.mjs';
import { accessible, open, shows } from './harness.mjs';

const row = (page, name) => page.getByRole('row', { name }).first();

test('each task shows its last pass', async (t) => {
  const page = await open(t, '#/tasks');
  await row(page, /^allocator us-1 ok just now/).waitFor();
  assert.match(await runShown(page, 'ctl tasks'), /peer monitor/);
});

test('a failing task comes first, and its error stays text', async (t) => {
  const page = await open(t, '#/unknown');
  const lastError = 'cannot store the events: <img src="x"><b>denied</b>';
  const tasks = [
    { nodeId: '1', name: 'cleanup', lastPassAgeSeconds: 1, lastError: 'cannot trim: no leader', lastErrorAgeSeconds: 7200 },
    { nodeId: '1', name: 'scrub', runningSeconds: 90, lastError: '' },
    { nodeId: '2', name: 'event journal', lastPassAgeSeconds: 4, failingSeconds: 75, lastError, lastErrorAgeSeconds: 4 },
  ];
  const missingNodes = [{ nodeId: '3', tooOld: true, text: 'us-3 runs an earlier release' }];
  await page.route(/\/v1\/tasks/, (route) => route.fulfill({ json: { region: 'us', tasks, missingNodes } }));
  await link(page, 'Tasks').click();
  await row(page, 'scrub us-1 busy for 1 min 30 s none yet –').waitFor();
  await row(page, 'cleanup us-1 ok just now cannot trim: no leader 2 h ago').waitFor();
  const first = page.getByRole('row').nth(1);
  await shows(first, /event journal.*us-2.*failing for 1 min 15 s/);
  await shows(first, lastError);
  await shows(page.getByRole('main'), 'us-3 runs an earlier release');
  await accessible(page);

  await page.getByLabel('Node', { exact: true }).selectOption('us-1');
  await row(page, /^event journal/).waitFor({ state: 'detached' });
  await shows(page.getByRole('main'), 'ctl tasks --node 1');
});
