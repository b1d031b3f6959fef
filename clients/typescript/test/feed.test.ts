/** Watches and mirrors, against fake nodes. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import type { ServerResponse } from 'node:http';
import { test, type TestContext } from 'node:test';

import { connect, type Mirror, type Namespace } from 'tombolo';

import { type Answer, eventually, fake, PATIENCE, refuse, reply, silence, version } from './support.js';

const dot = { region: 1, incarnation: 1, seq: '1' };
const lww = reply({ namespace: { rule: 'RULE_LWW' } });
const put = (key: string, data: string, current = true): object => ({
  change: { key, dot, version: version({ data }), current },
});
const entry = (key: string, data: string): object => ({ snapshotEntry: { key, versions: [version({ data })] } });
const done = (shardsLeft: number): object => ({ snapshotDone: { shardsLeft } });
const reset = { reset: { reason: 'RESET_REASON_SPLIT' } };

function line(resumeToken: string, shard: number, ...events: object[]): string {
  return JSON.stringify({ resumeToken, events: events.map((it) => ({ shard, ...it })) }) + '\n';
}

function keysAt(endpoints: string): Namespace {
  return connect({ endpoints, timeout: PATIENCE }).namespace('default');
}

function content(mirror: Mirror): string {
  return [...mirror].map(([key, value]) => `${key}=${value.text}`).join(' ');
}

/** A mirror of `a=1 b=1` in shard 0 and `c=1` in shard 1. `send` returns when it has applied the events. */
async function open(
  t: TestContext,
): Promise<{ mirror: Mirror; send: (shard: number, ...events: object[]) => Promise<void> }> {
  let stream: ServerResponse | undefined;
  const { endpoint } = await fake(t, lww, (response) => {
    stream = response;
    response.write(
      line('AAAA', 0, entry('a', '1'), entry('b', '1'), done(1)) + line('AAAA', 1, entry('c', '1'), done(0)),
    );
  });
  const mirror = await keysAt(endpoint).mirror({ checkpointInterval: PATIENCE });
  t.after(() => {
    mirror.close();
  });
  let count = 100;
  const send = async (shard: number, ...events: object[]): Promise<void> => {
    const token = `T${++count}`;
    stream?.write(line(token, shard, ...events));
    await eventually(() => mirror.save().includes(token));
  };
  return { mirror, send };
}

test('a watch continues from its last token after a cut, an error and silence, without half commits', async (t) => {
  const draining = { error: { code: 'UNAVAILABLE', reason: 'DRAINING', message: '', details: { retry: 'safe' } } };
  const answers: Answer[] = [
    (it) => it.end(line('AAAA', 0, put('a', '1')) + line('', 0, put('b', '1'))),
    (it) => it.end(line('', 0, put('b', '1')) + line('BBBB', 0, put('c', '1')) + JSON.stringify(draining)),
    (it) => it.write(line('CCCC', 0, put('d', '1'))),
    refuse('NOT_FOUND', 'NAMESPACE_NOT_FOUND', { retry: 'never' }),
  ];
  const { endpoint, received } = await fake(t, ...answers);
  const seen: string[] = [];
  const follow = async (): Promise<void> => {
    for await (const event of keysAt(endpoint).watch({ checkpointInterval: 100 })) {
      if (event.type === 'put') seen.push(`${event.key} ${event.token ?? '-'}`);
    }
  };
  await assert.rejects(follow, { reason: 'NAMESPACE_NOT_FOUND' });
  assert.deepEqual(seen, ['a AAAA', 'b -', 'c BBBB', 'd CCCC']);
  assert.deepEqual(
    received.map((it) => it.url.searchParams.get('resumeToken')),
    [null, 'AAAA', 'BBBB', 'CCCC'],
  );
});

test('leaving the loop of a watch closes its connection', async (t) => {
  let isClosed = false;
  const { endpoint } = await fake(t, (it) =>
    it.on('close', () => (isClosed = true)).write(line('AAAA', 0, put('a', '1'))),
  );
  for await (const event of keysAt(endpoint).watch()) if (event.type === 'put') break;
  await eventually(() => isClosed);
});

test('a watch and a mirror that cannot start give up', async (t) => {
  const { endpoint } = await fake(t, refuse('UNAVAILABLE', 'NO_LEADER', { retry: 'safe' }));
  const keys = connect({ endpoints: endpoint, timeout: 100 }).namespace('default');
  await assert.rejects(keys.watch().next(), { name: 'TomboloError', outcome: 'not-applied' });
  await assert.rejects(keys.mirror(), { name: 'TomboloError' });
});

test('a mirror applies only current changes, and hides expired values', async (t) => {
  const { mirror, send } = await open(t);
  const expired = { ...version({ data: '2' }), expireTime: '2020-01-01T00:00:00Z' };
  await send(0, put('a', '2'), put('a', 'lost', false), { change: { key: 'b', dot, current: true } });
  await send(1, { change: { key: 'c', dot, version: expired, current: true } });
  assert.equal(content(mirror), 'a=2');
  assert.equal(mirror.get('c'), undefined);
});

test('a mirror announces an expiry without an event, also if it was saved', async (t) => {
  const { mirror, send } = await open(t);
  let now = Date.now();
  t.mock.method(Date, 'now', () => now);
  const expiring = { ...version({ data: '2' }), expireTime: new Date(now + 1).toISOString() };
  await send(1, { change: { key: 'c', dot, version: expiring, current: true } });
  const restored = await keysAt((await fake(t, silence)).endpoint).mirror({ saved: mirror.save() });
  t.after(() => {
    restored.close();
  });
  now++;
  const signal = AbortSignal.timeout(PATIENCE);
  const changes = await Promise.all([mirror, restored].map((it) => once(it, 'change', { signal })));
  assert.deepEqual(changes, [[['c']], [['c']]]);
});

test('a mirror keeps its keys during a split, and then drops the deleted ones', async (t) => {
  const { mirror, send } = await open(t);
  const changes: string[][] = [];
  mirror.on('change', (keys) => changes.push(keys));
  for (const shard of [0, 3, 4]) await send(shard, reset);
  await send(3, entry('a', '1'), done(2));
  await send(4, done(1));
  assert.equal(content(mirror), 'a=1 b=1 c=1');
  await send(0, done(0));
  assert.equal(content(mirror), 'a=1 c=1');
  assert.deepEqual(changes, [['b']]);
});

test('a mirror that was saved in a snapshot still drops the deleted keys', async (t) => {
  const { mirror, send } = await open(t);
  await send(0, reset, entry('a', '2'));
  const { endpoint, received } = await fake(t, (it) => it.write(line('BBBB', 0, done(0))));
  const restored = await keysAt(endpoint).mirror({ saved: mirror.save() });
  t.after(() => {
    restored.close();
  });
  assert.equal(content(restored), 'a=2 b=1 c=1');
  await once(restored, 'change');
  assert.equal(content(restored), 'a=2 c=1');
  assert.equal(received[0]?.url.searchParams.get('resumeToken'), 'T101');
  await assert.rejects(keysAt(endpoint).mirror({ prefix: 'a', saved: mirror.save() }), /another namespace or prefix/);
});

test('a mirror takes a new snapshot if its token is refused, and reports a lasting error', async (t) => {
  const saved = (await open(t)).mirror.save();
  const { endpoint } = await fake(
    t,
    refuse('INVALID_ARGUMENT', 'RESUME_TOKEN_INVALID', { retry: 'never' }),
    lww,
    (it) => it.end(line('BBBB', 7, entry('b', '2'), done(0))),
    refuse('UNAUTHENTICATED', 'UNAUTHENTICATED', { retry: 'never' }),
  );
  const mirror = await keysAt(endpoint).mirror({ saved });
  await assert.rejects(once(mirror, 'never'), { reason: 'UNAUTHENTICATED' });
  assert.equal(content(mirror), 'b=2');
});

test('a running mirror takes a new snapshot if its token is refused', async (t) => {
  const { endpoint } = await fake(
    t,
    lww,
    (it) => it.end(line('AAAA', 0, entry('a', '1'), done(0))),
    refuse('INVALID_ARGUMENT', 'RESUME_TOKEN_INVALID', { retry: 'never' }),
    lww,
    (it) => it.end(line('BBBB', 7, entry('b', '2'), done(0))),
    refuse('NOT_FOUND', 'NAMESPACE_NOT_FOUND', { retry: 'never' }),
  );
  const mirror = await keysAt(endpoint).mirror();
  await assert.rejects(once(mirror, 'never'), { reason: 'NAMESPACE_NOT_FOUND' });
  assert.equal(content(mirror), 'b=2');
});

test('a watch outlives a token that was rotated', async (t) => {
  const expired = { code: 'UNAUTHENTICATED', reason: 'UNAUTHENTICATED', message: '', details: { retry: 'never' } };
  const { endpoint, received } = await fake(
    t,
    (it) => it.end(line('AAAA', 0, put('a', '1')) + JSON.stringify({ error: expired })),
    (it) => it.write(line('BBBB', 0, put('b', '1'))),
  );
  const db = connect({ endpoints: endpoint, timeout: PATIENCE, token: () => `token-${received.length}` });
  for await (const event of db.namespace('default').watch()) if (event.token === 'BBBB') break;
  assert.equal(received.length, 2);
});

test('the exception of a listener is uncaught, and does not stop the mirror', async (t) => {
  const { mirror, send } = await open(t);
  const uncaught: Error[] = [];
  process.setUncaughtExceptionCaptureCallback((error) => uncaught.push(error));
  t.after(() => {
    process.setUncaughtExceptionCaptureCallback(null);
  });
  mirror.once('change', () => {
    throw new Error('bad setting');
  });
  await send(0, put('a', '2'));
  await eventually(() => uncaught.length > 0);
  await send(0, put('a', '3'));
  assert.equal(mirror.get('a')?.text, '3');
  assert.deepEqual(uncaught, [new Error('bad setting')]);
});
