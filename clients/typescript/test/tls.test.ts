/** TLS and tokens, against one real node with access control. */

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';

import { connect, type ConnectOptions, type Namespace } from 'tombolo';

import { eventually, oneAttempt, PATIENCE, startNode } from './support.js';

const node = await startNode(10, '--secure');
const file = (name: string): Buffer => readFileSync(join(node.directory, 'certs', name));
const tls = { ca: file('ca.crt'), serverName: `us.${node.cluster}.tombolo.internal` };

function keys(options: Partial<ConnectOptions>): Namespace {
  return connect({ endpoints: `https://${node.endpoint}`, timeout: PATIENCE, ...options }).namespace('default');
}

test('a certificate identifies its user', async () => {
  const admin = keys({ tls: { ...tls, cert: file('admin.user.crt'), key: file('admin.user.key') } });
  await admin.put('k', 'v');
  assert.equal((await admin.get('k'))?.text, 'v');
  await assert.rejects(keys({ tls }).get('k'), { reason: 'UNAUTHENTICATED' });
});

test('a token with grants for one prefix is enough for a mirror', async (t) => {
  node.ctl('access role create app read:default:app/ write:default:app/');
  node.ctl('access user create app --role app');
  const token = node.ctl('access token create app -o raw');
  const app = keys({ tls, token: () => Promise.resolve(token) });
  const mirror = await app.mirror({ prefix: 'app/' });
  t.after(() => {
    mirror.close();
  });
  await app.put('app/k', 'v');
  await eventually(() => mirror.get('app/k')?.text === 'v');
  await assert.rejects(app.put('k', 'v'), { reason: 'PERMISSION_DENIED', outcome: 'not-applied' });
});

test('a node with another authority or name gets no request', async () => {
  for (const options of [{}, { tls: { ...tls, serverName: 'eu.invalid' } }]) {
    const { token, signal, stop } = oneAttempt();
    await assert.rejects(keys({ ...options, token }).put('k', 'v', { signal }), stop);
  }
});
