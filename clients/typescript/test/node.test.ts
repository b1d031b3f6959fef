/** The client, its guide and the example for Express, against one real node. */

import assert from 'node:assert/strict';
import { EventEmitter, once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { join } from 'node:path';
import { test } from 'node:test';
import { promisify } from 'node:util';

import { connect, type Fetch, Session } from 'tombolo';

import { createApp } from '../example/app.js';
import { RateLimitStore } from '../example/rate-limit-store.js';
import { SessionStore } from '../example/session-store.js';
import { collect, eventually, expectShownOutput, listen, PATIENCE, ROOT, startNode, times } from './support.js';

const node = await startNode(0);
const db = connect({ endpoints: node.endpoint, timeout: PATIENCE });
const keys = await db.createNamespace('plain');
const counters = await db.createNamespace('counters', { rule: 'counter' });

test('long numbers keep their digits from a read to a write', async () => {
  const untouched = '"id":9007199254740993,"list":[0.10000000000000000001,1e400],"text":"\\"12345678901234567890"';
  await keys.put('digits', `{${untouched},"changed":9007199254740993}`);
  const read = (await keys.get('digits'))?.json() as { id: number };
  assert.equal(read.id, 2 ** 53);
  await keys.put('digits', { ...read, changed: 1 });
  assert.equal((await keys.get('digits'))?.text, `{${untouched},"changed":1}`);
});

test('keys and values are any bytes', async () => {
  const odd = ['..', '=a', 'a b+%/?', Buffer.from([0xff, 0])];
  for (const key of odd) await keys.put(key, key);
  const entries = await keys.getMany([...odd, 'nobody'], { consistency: { maxStaleness: 1 } });
  assert.deepEqual(
    entries.map((it) => it?.bytes),
    [...odd.map((it) => Buffer.from(it)), undefined],
  );
  assert.deepEqual(
    (await keys.page({ prefix: Buffer.from([0xff]) })).entries.map((it) => it.keyBytes),
    [odd[3]],
  );
  await keys.put('empty', '');
  assert.equal((await keys.get('empty'))?.text, '');
  await keys.delete('empty');
  assert.equal(await keys.get('empty'), undefined);
});

test('a commit reports its failed checks', async () => {
  const { context } = await keys.read('checked');
  const commit = { checks: [{ key: 'checked', context }], writes: [{ key: 'checked', put: 'a' }] };
  assert.equal((await keys.commit(commit)).committed, true);
  const { committed, failed } = await keys.commit({
    ...commit,
    checks: [{ key: 'checked', equals: 'a' }, ...commit.checks],
  });
  assert.equal(committed, false);
  assert.deepEqual(
    failed.map(({ check, entry }) => [check, entry.key, entry.text]),
    [[1, 'checked', 'a']],
  );
});

test('an addition counts once, if its reply is lost or its caller repeats it', async () => {
  let attempts = 0;
  const lossy: Fetch = async (url, init) => {
    const response = await fetch(url, init);
    if (++attempts % 2 === 0) return response;
    throw new Error(`lost: ${await response.text()}`);
  };
  const flaky = connect({ endpoints: node.endpoint, timeout: PATIENCE, fetch: lossy }).namespace('counters');
  assert.equal(await flaky.incr('n', { by: 2n ** 60n }), 2n ** 60n);
  const repeated = flaky.withSession(new Session());
  for (let call = 0; call < 2; call++) {
    assert.equal(await repeated.incr('n', { idempotencyKey: 'order 7', ttl: 3600_000 }), 2n ** 60n + 1n);
  }
  assert.equal((await counters.get('n'))?.counter, 2n ** 60n + 1n);
});

test('a map has fields of every type', async () => {
  const maps = await db.createNamespace('maps', { rule: 'map' });
  await maps.mutate('m', [
    { field: ['a', 'count'], add: -2 },
    { field: ['flag'], enable: true },
    { field: ['gone'], assign: 'x' },
    { field: ['high'], max: 'z' },
    { field: ['low'], min: 'a' },
    { field: ['set'], addElements: ['x', Buffer.from([0xff])] },
  ]);
  await maps.mutate('m', [
    { field: ['gone'], delete: true },
    { field: ['set'], removeElements: ['x'] },
  ]);
  const map = await maps.read('m');
  assert.deepEqual(
    map.fields.map(([name]) => name),
    ['a', 'flag', 'high', 'low', 'set'],
  );
  assert.deepEqual(
    [
      map.field('a')?.field('count')?.counter,
      map.field('flag')?.flag,
      map.field('high')?.text,
      map.field('set')?.elements,
    ],
    [-2n, true, 'z', [Buffer.from([0xff])]],
  );
  assert.throws(() => map.text, { reason: 'TYPE_MISMATCH' });
  await assert.rejects(maps.mirror(), /needs the rule lww/);
  await assert.rejects(
    maps.transaction((tx) => tx.get('m')),
    { reason: 'TYPE_MISMATCH' },
  );
  await assert.rejects(db.createNamespace('maps', { ifAbsent: true }), /has the rule map/);
});

test('a large set is read whole', async () => {
  const sets = await db.createNamespace('sets', { rule: 'set' });
  for (const part of 'ab') await sets.mutate('..', [{ addElements: times(800, (it) => `${part}${it}`) }]);
  assert.equal((await sets.get('..'))?.elements.length, 1600);
  assert.equal((await sets.page()).entries[0]?.elements.length, 1600);
});

test('siblings are never hidden, and a context replaces them', async () => {
  const carts = await db.createNamespace('carts', { rule: 'siblings' });
  const { context } = await carts.read('k');
  for (const value of 'ab') await carts.put('k', value, { context });
  const entry = await carts.read('k');
  assert.throws(() => entry.text, { reason: 'CONFLICT' });
  await carts.put(
    'k',
    entry.versions
      .map((it) => it.text)
      .sort()
      .join(''),
    { context: entry.context },
  );
  assert.equal((await carts.get('k'))?.text, 'ab');
});

test('a query keeps the types and digits of its values', async () => {
  const indexed = await db.createNamespace('indexed', { policy: { indexes: { byName: { by: { fields: [{ path: '/n' }] } } } } });
  const values = [null, true, 1, 1e-7, 1e21, 2n ** 64n, 2n ** 64n + 1n];
  for (const value of values) await indexed.put(String(value), `{"n": ${String(value)}}`);
  for (const value of values) {
    const found = await collect(indexed.query('by', { equal: [value] }));
    assert.deepEqual(found.map((it) => it.key), [String(value)]);
  }
  const { entries } = await indexed.queryPage('by', { atLeast: 1e21, atMost: null, keysOnly: true, consistency: 'causal' });
  assert.equal(entries.length, 1);
  assert.throws(() => entries[0]?.text, { reason: 'TYPE_MISMATCH' });
  for (const [options, message] of [
    [{ atLeast: NaN }, /cannot hold the NaN in `atLeast`/],
    [{ equal: [-Infinity] }, /cannot hold the -Infinity/],
    [{ equal: [undefined] }, /not undefined/],
    [{ equal: 'open' }, /must be an array/],
    [{ atMost: new Date() }, /not date/],
    [{ atMost: { number: '1x' } }, /not a number of JSON/],
    [{ atLeast: 0, greaterThan: 0 }, /cannot be combined/],
    [{ prefix: 'a' }, /has no `prefix`/],
  ] as const) {
    await assert.rejects(indexed.query('by', options as never).next(), message);
  }
});

test('indexes are created, listed and dropped', async () => {
  const orders = await db.createNamespace('with-indexes');
  const index = { fields: [{ path: '/a', descending: true, each: false }], prefix: 'order/', perTag: true };
  for (const name of ['by_a', 'other', 'by_a']) await orders.createIndex(name, index);
  await assert.rejects(orders.createIndex('by_a', { fields: [{ path: '/b' }] }), /drops or redefines/);
  await assert.rejects(orders.dropIndex('byA'), /not the name of an index/);
  await orders.dropIndex('other');
  await eventually(async () => (await orders.listIndexes()).every((it) => it.ready));
  const progress = { ready: true, builtShards: 2, shards: 2, passedKeys: 0, keys: 0, bytes: 0 };
  assert.deepEqual(await orders.listIndexes(), [{ name: 'by_a', index, ...progress, leftOut: [], leftOutCounted: true }]);
});

test('scans and pages continue from their tokens', async () => {
  const names = ['tree/a', 'tree/b/1', 'tree/b/2', 'tree/c'];
  await keys.commit({ writes: names.map((key) => ({ key, put: 'v' })) });
  const options = { prefix: 'tree/', reverse: true };
  const { entries, next } = await keys.page({ ...options, limit: 1 });
  assert.match(next ?? '', /^[\w-]+$/);
  const rest = await collect(keys.scan({ ...options, after: next, limit: 2 }));
  assert.deepEqual(
    [...entries, ...rest].map((it) => it.key),
    names.slice(1).reverse(),
  );
  const level = await collect(keys.scan({ prefix: 'tree/', delimiter: '/' }));
  assert.deepEqual(
    level.map((it) => [it.key, it.isPrefix]),
    [
      ['tree/a', false],
      ['tree/b/', true],
      ['tree/c', false],
    ],
  );
});

test('the keys with a prefix are counted and deleted in several steps', async () => {
  for (let hundred = 0; hundred < 11; hundred++) {
    await keys.commit({ writes: Array.from({ length: 100 }, (_, number) => ({ key: `many/${hundred}/${number}`, put: 'v' })) });
  }
  await keys.put('many', 'outside');
  await assert.rejects(keys.deletePrefix(''), /prefix is empty/);
  assert.deepEqual(await keys.deletePrefix('many/', { dryRun: true }), { deleted: 1100, kept: 0 });
  assert.equal(await keys.count({ prefix: 'many' }), 1101);
  assert.deepEqual(await keys.deletePrefix('many/'), { deleted: 1100, kept: 0 });
  assert.equal(await keys.count({ prefix: 'many' }), 1);
});

test('a touch extends a value, and revives none', async () => {
  await keys.put('login', 'ada', { ttl: 3600_000 });
  assert.equal(await keys.touch('login', 9 * 3600_000), true);
  assert.ok(Number((await keys.get('login'))?.versions[0]?.expireTime) > Date.now() + 8 * 3600_000);
  await keys.delete('login');
  assert.equal(await keys.touch('login', 1000), false);
});

test('a session fits into a cookie after concurrent calls', async () => {
  const session = new Session();
  await Promise.all(times(150, (it) => keys.withSession(session).put(`many/${it}`, 'v')));
  assert.match(session.token, /^[\w-]{1,2100}$/);
  const continued = keys.withSession(Session.from(session.token));
  assert.equal((await collect(continued.scan({ prefix: 'many/', consistency: 'causal' }))).length, 150);
  await assert.rejects(keys.withSession(Session.from('AAAA')).get('k'), { reason: 'SESSION_TOKEN_INVALID' });
});

test('concurrent transactions lose no update, and one that throws writes nothing', async () => {
  const add = (): Promise<void> =>
    keys.transaction(async (tx) => {
      tx.put('total', String(Number((await tx.get('total'))?.text ?? 0) + 1));
    });
  await Promise.all(times(8, add));
  const failing = keys.transaction(async (tx) => {
    tx.put('total', 'own');
    throw new Error((await tx.get('total'))?.text);
  });
  await assert.rejects(failing, { message: 'own' });
  assert.equal((await keys.get('total'))?.text, '8');
});

test('a transaction that only reads runs on a snapshot after a conflict', async () => {
  await Promise.all([keys.put('report/a', '0'), keys.put('report/b', '0')]);
  const seen: unknown[] = [];
  await keys.transaction(async (tx) => {
    await tx.get('report/a');
    await keys.put('report/b', String(seen.push((await tx.get('report/b'))?.text)));
  });
  assert.deepEqual(seen, ['0', '1']);
});

test('a watch resumes after the token of an event', async () => {
  const first = keys.watch({ prefix: 'watched/' });
  const after = (await first.next()).value?.token;
  await first.return();
  await keys.put('watched/k', 'v');
  await keys.delete('watched/k');
  const seen = [];
  for await (const event of keys.watch({ prefix: 'watched/', after })) {
    if (event.type === 'put') seen.push(event.value.text);
    if (event.type === 'delete' && seen.push(event.key)) break;
  }
  assert.deepEqual(seen, ['v', 'watched/k']);
});

test('a mirror follows its prefix, also after it was saved', async (t) => {
  const controller = new AbortController();
  t.after(() => {
    controller.abort();
  });
  const options = { prefix: '{app}/', signal: controller.signal };
  for (const name of 'ab') await keys.put(`{app}/${name}`, '1');
  const mirror = await keys.mirror(options);
  const saved = mirror.save();
  await keys.commit({
    writes: [
      { key: '{app}/a', delete: true },
      { key: '{app}/b', put: '2' },
    ],
  });
  for (const copy of [mirror, await keys.mirror({ ...options, saved })]) {
    await eventually(() => [...copy].map(([key, value]) => `${key}=${value.text}`).join() === '{app}/b=2');
  }
});

for (const path of ['docs/develop/typescript.md', 'docs/reference/typescript.md']) {
  test(`the examples of ${path} print what it says`, async () => {
    const page = readFileSync(join(ROOT, path), 'utf8');
    const blocks = [...page.matchAll(/```ts\n(.*?)```/gs)].map((it) => it[1] ?? '').filter((it) => !it.includes('tls:'));
    await expectShownOutput(blocks.join(''), node);
  });
}

test('a put takes an object and a condition, and a namespace takes a policy', async () => {
  const limited = await db.createNamespace('limited', { policy: { quota: { keys: 1000 }, defaultTtl: '1h' } });
  const { context } = await limited.put('ada', { age: 36 }, { ifAbsent: true });
  const refusal = { reason: 'CONDITION_FAILED', outcome: 'not-applied' };
  await assert.rejects(limited.put('ada', {}, { ifAbsent: true }), refusal);
  await limited.put('ada', [37], { ifUnchanged: context, ifPresent: true });
  await assert.rejects(limited.delete('ada', { ifEquals: '[36]' }), refusal);
  const ada = await limited.get('ada');
  assert.deepEqual([ada?.json(), ada?.versions[0]?.expireTime instanceof Date], [[37], true]);
  // @ts-expect-error: policies are typed.
  await assert.rejects(db.createNamespace('typo', { policy: { qouta: {} } }), /qouta/);

  const hits = await db.createNamespace('expiring', { rule: 'counter' });
  await hits.mutate('home', [{ add: 1 }], { ttl: 3600_000 });
  assert.ok((await hits.get('home'))?.versions[0]?.expireTime);
});

test('the session store keeps a cookie of the browser session, and a logout after an early save', async () => {
  const logins = await db.createNamespace('early');
  const store = new SessionStore(logins);
  const [set, destroy] = [promisify(store.set.bind(store)), promisify(store.destroy.bind(store))];
  const session = { user: 'ada', cookie: { maxAge: false } } as unknown as Parameters<typeof set>[1];
  await set('id', session);
  await set('id', session);
  assert.ok(Number((await logins.get('id'))?.versions[0]?.expireTime) > Date.now() + 3600_000);
  await destroy('id');
  await set('id', session);
  assert.equal(await logins.get('id'), undefined);
});

test('two Express servers share logins and one exact limit', async (t) => {
  // All requests are in one window.
  const now = Date.now();
  t.mock.method(Date, 'now', () => now);
  const gate = new EventEmitter();
  // Express only logs the errors of a store that come after the response has begun.
  const logged = t.mock.method(console, 'error');
  const start = async (): Promise<string> => {
    const app = await createApp(db, 'secret');
    app.post('/slow', async (request, response) => {
      gate.emit('entered');
      await once(gate, 'leave');
      if ('rename' in request.query) request.session.user = 'bob';
      response.end();
    });
    return `http://${await listen(t, createServer(app))}`;
  };
  const [a, b] = [await start(), await start()];

  // The slow request ends after the logout: once with a touch, and once with a write.
  for (const query of ['', '?rename']) {
    const login = await fetch(`${a}/login/ada`, { method: 'POST' });
    const headers = { cookie: login.headers.get('set-cookie')?.split(';')[0] ?? '' };
    assert.deepEqual(await (await fetch(`${b}/me`, { headers })).json(), { user: 'ada' });
    const slow = fetch(`${a}/slow${query}`, { method: 'POST', headers });
    await once(gate, 'entered');
    assert.equal((await fetch(`${b}/logout`, { method: 'POST', headers })).status, 204);
    gate.emit('leave');
    await (await slow).text();
    assert.equal((await fetch(`${a}/me`, { headers })).status, 401);
  }

  const responses = await Promise.all(times(30, (it) => fetch(`${it % 2 ? a : b}/me`)));
  assert.deepEqual(
    [401, 429].map((status) => responses.filter((it) => it.status === status).length),
    [10, 20],
  );
  assert.equal(logged.mock.callCount(), 0);
});

test('the store of the rate limiter takes hits back, and forgets them in the next window', async (t) => {
  let now = Date.now();
  t.mock.method(Date, 'now', () => now);
  const store = new RateLimitStore(counters, 'limit/');
  await store.decrement('ada');
  for (let hit = 0; hit < 2; hit++) await store.increment('ada');
  await store.decrement('ada');
  assert.equal((await store.get('ada'))?.totalHits, 1);
  await Promise.all(times(5, () => store.decrement('ada')));
  assert.equal((await store.get('ada'))?.totalHits, 0);
  now += 60_000;
  assert.equal((await store.increment('ada')).totalHits, 1);
  await store.resetKey('ada');
  assert.equal(await store.get('ada'), undefined);
});
