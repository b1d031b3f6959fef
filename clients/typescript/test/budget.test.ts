/** More concurrent calls than the retry budget has tokens. The clock stands still, so there is no allowance. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test, type TestContext } from 'node:test';
import { setImmediate } from 'node:timers/promises';

import { connect } from 'tombolo';

import { eventually, PATIENCE, PING, times } from './support.js';

const [CALLS, TOKENS] = [250, 100];
const committed = (): Response => Response.json({ committed: true, failedChecks: [], results: [{ context: '' }] });

interface Load {
  attempts: number;
  done: Promise<unknown>;
}

/** Starts the puts. `answer` gets the number of an attempt, or 0 for a ping. */
async function start(t: TestContext, answer: (attempt: number) => Promise<Response> | Response): Promise<Load> {
  const load: Load = { attempts: 0, done: Promise.resolve() };
  t.mock.method(performance, 'now', () => 0);
  t.mock.timers.enable({ apis: ['setInterval'] });
  const keys = connect({
    endpoints: 'localhost:7104',
    timeout: PATIENCE,
    fetch: (url, { signal }) =>
      Promise.race([
        url.includes(':awaitReplication') ? Response.json({}) : answer(url.endsWith(PING) ? 0 : ++load.attempts),
        once(signal, 'abort').then(() => Promise.reject(new Error('aborted'))),
      ]),
  }).namespace('default');
  load.done = Promise.all(times(CALLS, () => keys.put('k', 'v')));
  // Those beyond the first 64 wait for a slot.
  await eventually(() => load.attempts >= CALLS);
  return load;
}

/** Lets the first attempts reach their limit. */
async function tick(t: TestContext): Promise<void> {
  for (let ticks = 0; ticks < 4; ticks++) {
    t.mock.timers.tick(500);
    await setImmediate();
  }
}

test('slow attempts are awaited when the budget is empty', { timeout: PATIENCE }, async (t) => {
  const node = new EventTarget();
  const late = once(node, 'ready');
  const load = await start(t, (attempt) => (attempt ? late.then(committed) : new Response()));
  await tick(t);
  await eventually(() => load.attempts >= CALLS + TOKENS);
  node.dispatchEvent(new Event('ready'));
  await load.done;
  assert.equal(load.attempts, CALLS + TOKENS);
});

test('all calls leave a node that has become silent', { timeout: PATIENCE }, async (t) => {
  const node = new EventTarget();
  const late = once(node, 'ready');
  const load = await start(t, () => late.then(committed));
  t.mock.method(performance, 'now', () => 2000);
  await tick(t);
  await eventually(() => load.attempts === 2 * CALLS);
  node.dispatchEvent(new Event('ready'));
  await load.done;
});
