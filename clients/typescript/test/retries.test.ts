/** Retries, outcomes and sessions, against fake nodes. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { type AddressInfo, createServer as createTcpServer } from 'node:net';
import { test, type TestContext } from 'node:test';

import { connect, type Namespace, type Outcome, Session, TomboloError } from 'tombolo';

import { type Answer, collect, committed, eventually, fake, hangUp, listen, oneAttempt, PATIENCE } from './support.js';
import { PING, type Received, refuse, reply, silence, times, version } from './support.js';

async function keysOf(t: TestContext, ...answers: Answer[]): Promise<{ keys: Namespace; received: Received[] }> {
  const { endpoint, received } = await fake(t, ...answers);
  return { keys: connect({ endpoints: endpoint, timeout: PATIENCE }).namespace('default'), received };
}

/** An address on which the test has stopped listening. */
async function closedEndpoint(): Promise<string> {
  const server = createTcpServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { port } = server.address() as AddressInfo;
  await once(server.close(), 'close');
  return `127.0.0.1:${port}`;
}

const diskFull = refuse('RESOURCE_EXHAUSTED', 'DISK_FULL', { retry: 'never' });
const noLeader = refuse('UNAVAILABLE', 'NO_LEADER', { retry: 'safe' });
const pending = refuse('DEADLINE_EXCEEDED', 'ACK_REGIONS_PENDING', { retry: 'never', write: 'stands' });
const found = (sessionToken: string): Answer => reply({ results: [{ versions: [], context: '' }], sessionToken });

/** Answers shortly before the limit of a first attempt. */
function late(answer: Answer): Answer {
  return (response, request) => setTimeout(answer, 1200, response, request);
}

test('all attempts of a write have one id, and the next write has another', async (t) => {
  const { keys, received } = await keysOf(t, hangUp, noLeader, reply({}, 502), committed);
  await keys.incr('k');
  await keys.incr('k');
  const ids = received.map((it) => JSON.stringify(it.body.requestId));
  assert.deepEqual(
    ids.map((it) => ids.indexOf(it)),
    [0, 0, 0, 0, 4],
  );
});

test('a query repeats a page that has failed, and stays incomplete', async (t) => {
  const page = (key: string, rest: object): Answer => reply({ results: [{ key, versions: [version({ data: '1' })], context: '' }], ...rest });
  const notReady = refuse('UNAVAILABLE', 'INDEX_NOT_READY', { retry: 'safe' });
  const answers = [page('a', { pageToken: 'AQ==', incomplete: true }), hangUp, notReady, page('b', { pageToken: '' })];
  const { keys, received } = await keysOf(t, ...answers);
  const hits = keys.query('by', { limit: 5, allowIncomplete: true });
  assert.deepEqual([(await collect(hits)).map((it) => it.key), hits.incomplete], [['a', 'b'], true]);
  assert.deepEqual(received.at(-1)?.body, { index: 'by', equal: [], allowIncomplete: true, pageToken: 'AQ', limit: 4 });
});

test('an idempotency key becomes the same id as in the other libraries', async (t) => {
  const { keys, received } = await keysOf(t, committed);
  await keys.put('k', 'v', { idempotencyKey: 'order 7' });
  await keys.commit({ checks: [{ key: 'k', absent: true }] }, { idempotencyKey: 'order 7' });
  const id = { client: '10473278047964947015', number: '8684927204806806186' };
  assert.deepEqual(
    received.map((it) => it.body.requestId),
    [id, id],
  );
});

const HISTORIES: [name: string, answers: Answer[], outcome: Outcome][] = [
  ['a refusal', [diskFull], 'not-applied'],
  ['a safe error, then a refusal', [noLeader, diskFull], 'not-applied'],
  ['no answer, then a refusal', [hangUp, noLeader, diskFull], 'unknown'],
  ['an error of a proxy, then a refusal', [reply({}, 504), diskFull], 'unknown'],
  ['a reply that is cut, then a refusal', [(it) => it.end('{"commit'), diskFull], 'unknown'],
  ['a refusal of a proxy', [reply({}, 413)], 'not-applied'],
  ['an internal error', [refuse('INTERNAL', 'INTERNAL', { retry: 'never', write: 'may stand' })], 'unknown'],
  ['pending replication', [hangUp, pending], 'committed'],
];
for (const [name, answers, outcome] of HISTORIES) {
  test(`after ${name}, the outcome is ${outcome}`, async (t) => {
    const { keys, received } = await keysOf(t, ...answers, committed);
    await assert.rejects(keys.put('k', 'v'), { name: 'TomboloError', outcome });
    assert.equal(received.length, answers.length);
  });
}

test('the id of an error repeats its write', async (t) => {
  const { keys, received } = await keysOf(t, hangUp, diskFull, committed);
  const error = await keys.put('k', 'v').catch((error: unknown) => error);
  assert.ok(error instanceof TomboloError);
  await keys.put('k', 'v', { requestId: error.requestId });
  assert.deepEqual(received[2]?.body, received[0]?.body);
});

test('a refused repeat leaves the outcome unknown', async (t) => {
  const { keys } = await keysOf(t, hangUp, diskFull);
  const error = await keys.put('k', 'v').catch((error: unknown) => error);
  assert.ok(error instanceof TomboloError);
  const { requestId } = error;
  await assert.rejects(keys.put('k', 'v', { requestId }), { reason: 'DISK_FULL', outcome: 'unknown', requestId });
});

test('whatever `fetch` rejects with, the write has an outcome and an id', async (t) => {
  const { endpoint } = await fake(t, diskFull);
  for (const rejection of [new DOMException('cut', 'AbortError'), undefined, null, 'cut', { errors: [null] }]) {
    const fails = t.mock.fn(fetch);
    // The first request asks whether the region holds the namespace.
    fails.mock.mockImplementationOnce(() => Promise.reject(rejection as Error), 1);
    const keys = connect({ endpoints: endpoint, timeout: PATIENCE, fetch: fails }).namespace('default');
    await assert.rejects(keys.put('k', 'v'), { reason: 'DISK_FULL', outcome: 'unknown', requestId: /./ });
  }
});

test('a token function that fails is called again', async (t) => {
  const { endpoint } = await fake(t, diskFull);
  const token = t.mock.fn(
    () => Promise.resolve('token'),
    () => Promise.reject(new Error('the vault is down')),
    { times: 1 },
  );
  const keys = connect({ endpoints: endpoint, timeout: PATIENCE, token }).namespace('default');
  await assert.rejects(keys.put('k', 'v'), { reason: 'DISK_FULL', outcome: 'not-applied' });
});

test('the timeout and the signal end the wait for a token', async (t) => {
  const { endpoint } = await fake(t, committed);
  const token = t.mock.fn(() => new Promise<string>(() => undefined));
  const keys = connect({ endpoints: endpoint, timeout: PATIENCE, token }).namespace('default');
  const [controller, reason] = [new AbortController(), new Error('enough')];
  const call = keys.put('k', 'v', { signal: controller.signal });
  await eventually(() => token.mock.callCount() > 0);
  controller.abort(reason);
  await assert.rejects(call, reason);
  await assert.rejects(keys.put('k', 'v', { timeout: 50 }), { message: /`token`/, outcome: 'not-applied' });
});

test('a read has no unknown outcome', async (t) => {
  const { keys } = await keysOf(t, hangUp, diskFull);
  await assert.rejects(keys.get('k'), { outcome: 'not-applied', requestId: undefined });
});

test('a wait for other regions outlasts one attempt, and the write stays committed', async (t) => {
  const { keys, received } = await keysOf(t, late(pending), hangUp, diskFull);
  await assert.rejects(keys.put('k', 'v', { ackRegions: 1 }), { reason: 'ACK_REGIONS_PENDING', outcome: 'committed' });
  assert.equal(received.length, 3);
});

test('at the deadline, the error is the last that a node has given', async (t) => {
  const { keys } = await keysOf(t, noLeader, silence);
  await assert.rejects(keys.put('k', 'v', { timeout: 4000 }), { reason: 'NO_LEADER', outcome: 'unknown' });
});

test('a refused connection has written nothing', async () => {
  const { token, signal, stop } = oneAttempt();
  const keys = connect({ endpoints: await closedEndpoint(), timeout: PATIENCE, token }).namespace('default');
  await assert.rejects(keys.put('k', 'v', { signal }), stop);
});

test('the client leaves nodes that fail, and stays with one that works', async (t) => {
  const [broken, working] = [await fake(t, hangUp), await fake(t, committed)];
  const endpoints = [await closedEndpoint(), broken.endpoint, working.endpoint];
  const keys = connect({ endpoints, timeout: PATIENCE }).namespace('default');
  for (let call = 0; call < 10; call++) await keys.put('k', 'v');
  assert.ok(broken.received.length <= 1);
});

test('a pool of dead connections costs one attempt', async (t) => {
  const [dead, waiting] = [new Set<unknown>(), [] as (() => void)[]];
  let lost = 0;
  const server = createServer((request, response) => {
    const answer = (): void => void response.end('{"results": []}');
    if (waiting.length < 10) {
      dead.add(request.socket);
      if (waiting.push(answer) === 10) for (const it of waiting) it();
    } else if (dead.has(request.socket)) lost += Number(request.url !== PING);
    else answer();
  });
  const keys = connect({ endpoints: await listen(t, server), timeout: PATIENCE }).namespace('default');
  await Promise.all(times(10, () => keys.get('k')));
  await keys.get('k', { timeout: 1000 }).catch(() => undefined);
  await keys.get('k');
  assert.ok(lost <= 1, `${lost} attempts have met a dead connection`);
});

test('a signal rejects with its reason, unless a write may have been applied', async (t) => {
  const { keys, received } = await keysOf(t, silence);
  const [controller, reason] = [new AbortController(), new Error('enough')];
  const { signal } = controller;
  const calls = [
    assert.rejects(keys.get('k', { signal }), reason),
    assert.rejects(keys.put('k', 'v', { signal }), { code: 'CANCELLED', outcome: 'unknown', cause: reason }),
  ];
  await eventually(() => received.length >= 2);
  controller.abort(reason);
  await Promise.all([...calls, assert.rejects(keys.put('k', 'v', { signal }), reason)]);
});

test('incr reads the counter if the reply has no sum', async (t) => {
  const noSum = reply({ committed: true, failedChecks: [], results: [{ context: '' }] });
  const counter = reply({ results: [{ versions: [version({ counter: '7' })], context: '' }] });
  const { keys } = await keysOf(t, noSum, counter, noSum, diskFull);
  assert.equal(await keys.incr('k'), 7n);
  await assert.rejects(keys.incr('k'), { outcome: 'committed' });
});

test('errors name the release or the setting that is missing', async (t) => {
  const { keys } = await keysOf(
    t,
    refuse('NOT_FOUND', 'ROUTE_NOT_FOUND', { retry: 'never' }),
    refuse('PERMISSION_DENIED', 'HTTP_OFF', { retry: 'never' }),
  );
  await assert.rejects(keys.touch('k', 1000), /may run an older version/);
  await assert.rejects(keys.get('k'), /api\.http = "full"/);
});

test('a session reports lost writes once', async (t) => {
  const lost = (details: object): Answer =>
    refuse('FAILED_PRECONDITION', 'SEEN_WRITES_LOST', { retry: 'never', ...details });
  const { keys, received } = await keysOf(t, lost({ session_token: 'BBBB' }), lost({}), found('CCCC'), found('DDDD'));
  const inSession = keys.withSession(Session.from('AAAA'));
  await assert.rejects(inSession.get('k'), { reason: 'SEEN_WRITES_LOST' });
  await assert.rejects(inSession.get('k'), { reason: 'SEEN_WRITES_LOST' });
  await inSession.get('k');
  assert.deepEqual(
    received.map((it) => it.body.sessionToken ?? it.url.pathname),
    ['AAAA', 'BBBB', '/v1/sessions:join', 'CCCC'],
  );
});

test('a reply replaces only the tokens that its request had', async (t) => {
  const { keys } = await keysOf(t, found('BBBB'), found('CCCC'), found('+/8='));
  const session = Session.from('AAAA');
  await Promise.all(times(2, () => keys.withSession(session).get('k')));
  assert.match(Buffer.from(session.token, 'base64url').toString('hex'), /^2302(03041041|03082082){2}$/);
  await keys.withSession(session).get('k');
  assert.equal(session.token, '-_8');
});

test('a transaction passes its turn on, and does not run again after an unknown outcome', async (t) => {
  const conflict = reply({ committed: false, failedChecks: [], results: [], turn: 'TURN' });
  const { keys, received } = await keysOf(t, conflict, hangUp, diskFull);
  let runs = 0;
  await assert.rejects(
    keys.transaction((tx) => {
      tx.put('k', String(++runs));
    }),
    { outcome: 'unknown' },
  );
  assert.equal(runs, 2);
  assert.deepEqual(
    received.map((it) => it.body.attempt?.turn),
    ['', 'TURN', 'TURN'],
  );
});

test('a transaction waits with one request id', async (t) => {
  const wait = reply({ committed: false, failedChecks: [], results: [], turn: 'TURN', keepWaiting: true });
  const { keys, received } = await keysOf(t, wait, committed);
  await keys.transaction((tx) => {
    tx.put('k', 'v');
  });
  assert.deepEqual(
    received.map((it) => [it.body.attempt?.turn, it.body.attempt?.canWait]),
    [['', true], ['TURN', true]],
  );
  assert.deepEqual(received[0]?.body.requestId, received[1]?.body.requestId);
});

test('bad arguments are refused before anything is sent', async (t) => {
  const { keys, received } = await keysOf(t, committed);
  await assert.rejects(keys.put('k', 5 as never), /`value` must be a string, a Uint8Array/);
  await assert.rejects(keys.put('k', { tags: new Set() }), /cannot hold the set in `tags`/);
  await assert.rejects(keys.put('k', 'v', 500 as never), /must be an object, not number/);
  await assert.rejects(keys.put('k', 'v', { ifAbsent: 'false' as never }), /true or false/);
  await assert.rejects(keys.put('k', 'v', { expires: 5 } as never), /has no `expires`/);
  await assert.rejects(keys.delete('k', { ttl: 5 } as never), /has no `ttl`/);
  await assert.rejects(keys.incr('k', 5 as never), /must be an object/);
  await assert.rejects(keys.getMany('k' as never), /must be an array/);
  await assert.rejects(keys.scan('tmp/' as never).next(), /must be an object, not string/);
  await assert.rejects(keys.mirror('app/' as never), /must be an object/);
  await assert.rejects(keys.commit({ check: [], writes: [] } as never), /has no `check`/);
  await assert.rejects(keys.patch('k', { age: NaN }), /cannot hold the number in `age`/);
  for (const patch of [null, [], new Date(), Buffer.from('{}')]) {
    await assert.rejects(keys.patch('k', patch as never), /a patch must be an object/);
  }
  await assert.rejects(keys.put('\ud800', 'v'), /surrogate/);
  await assert.rejects(keys.put('k', 'v', { ttl: NaN }), /`ttl` must be a positive number/);
  await assert.rejects(keys.put('k', 'v', { timeout: 600_001 }), /ten minutes/);
  await assert.rejects(keys.put('k', 'v', { requestId: 'order 7' }), /use `idempotencyKey`/);
  await assert.rejects(keys.incr('k', { by: 2 ** 53 }), /safe integer/);
  await assert.rejects(keys.commit({ writes: [{ key: 'k', value: 'v' } as never] }), /exactly one of put/);
  await assert.rejects(keys.commit({ checks: [{ key: 'k', absent: false } as never] }), /must be true/);
  for (const options of [{ idempotencyKey: 'order 7' }, { requestId: '1-1' }]) {
    const transaction = keys.transaction(() => 0, options as never);
    await assert.rejects(transaction, /a transaction takes neither/);
  }
  await assert.rejects(keys.page({ limit: 0 }), /positive integer/);
  await assert.rejects(keys.mirror({ saved: '{}' }), /not a saved mirror/);
  assert.equal(received.length, 0);

  assert.throws(() => connect({ endpoints: [] }), /is empty/);
  assert.throws(() => connect({ endpoints: 'localhost:1', timeoutMs: 5 } as never), /has no `timeoutMs`/);
  assert.throws(() => connect({ regions: ['localhost:1'] as never }), /by its name/);
  assert.throws(() => connect({ endpoints: 'db.invalid:7104', token: 't' }), /unencrypted/);
  assert.throws(() => connect({ endpoints: 'localhost:7104', tls: { ca: 'ca.crt' } }), /not its name/);
  assert.throws(() => connect({ endpoints: 'localhost:7104' }).namespace('../users'), { reason: 'NAMESPACE_INVALID' });
  assert.throws(() => Session.from('a;b'), { reason: 'SESSION_TOKEN_INVALID' });
});
