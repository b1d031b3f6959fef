// The API and the console behind nginx: with its defaults, and with the manual's configurations.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import http from 'node:http';
import https from 'node:https';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { after, before, describe, test } from 'node:test';

import { button, group, link } from '../data-support.mjs';
import { PATIENCE, PROGRAM } from '../demo.mjs';
import { Demo, eventually, open, shows } from '../harness.mjs';
import { background, lockPorts, recipe, startNginx } from '../nginx.mjs';

describe('behind nginx', () => {
  /** A node without TLS and access control, and a demo with both. */
  let node, demo;
  let directory, ports, nginx, ca, token;
  /** Base URLs. Only `secure` leads to the demo. @type {Record<'direct' | 'root' | 'prefixed' | 'short' | 'production' | 'secure', string>} */
  let at;

  /** Returns the response when it begins. @param {string} url */
  async function begin(url, { body, ...options } = {}) {
    const defaults = { ca, agent: false, maxHeaderSize: 1 << 17, signal: AbortSignal.timeout(PATIENCE) };
    const request = (url.startsWith('https') ? https : http).request(url, { ...defaults, ...options });
    return (await once(request.end(body), 'response'))[0];
  }

  /** Returns the whole response, which must have `status`. @param {string} url */
  async function call(url, { status = 200, ...options } = {}) {
    const response = await begin(url, options);
    const text = Buffer.concat(await response.toArray()).toString();
    assert.equal(response.statusCode, status, `${url.slice(0, 100)}: ${text.slice(0, 300)}\n${nginx.log().slice(-600)}`);
    return { headers: response.headers, text };
  }

  const put = (base, key, body, headers) => call(`${base}/v1/kv/default/${encodeURIComponent(key)}`, { method: 'PUT', body, headers });
  const post = (url, json) => call(url, { method: 'POST', body: JSON.stringify(json), headers: { 'content-type': 'application/json' } });
  const storedAt = (key) => `${at.direct}/v1/kv/default/=${Buffer.from(key).toString('base64url')}?raw`;
  const visit = (t, base, hash) => open(t, hash, { demo: { origin: () => base } });
  const ready = (base) => eventually(() => call(`${base}/readyz`));

  /** Starts a watch, and returns a function that waits for the next line with a text. */
  async function watch(t, base, query, accept = '*/*') {
    const response = await begin(`${base}/v1/watch/default?checkpointInterval=1h&${query}`, { headers: { accept } });
    const reader = createInterface(response).on('error', () => {});
    const lines = reader[Symbol.asyncIterator]();
    t.after(() => response.destroy());
    return async (text) => {
      for (let line; !(line = await lines.next()).done; ) if (line.value.includes(text)) return line.value;
      assert.fail(`the watch has ended without ${text}`);
    };
  }

  async function create(page, key, value) {
    await link(page, 'New key').click();
    const dialog = page.getByRole('dialog');
    await dialog.getByLabel('Key', { exact: true }).fill(key);
    await dialog.getByLabel('Value', { exact: true }).and(page.getByRole('textbox')).fill(value);
    await button(dialog, 'Save').click();
    return dialog;
  }

  async function follows(page, base, key, write) {
    await page.goto(`${base}/console/#/live/default`);
    await shows(page.getByRole('status'), 'Live');
    await write();
    await page.getByRole('row', { name: key }).waitFor();
  }

  function startNode() {
    const settings = ['api.http_hosts=["db.test"]', 'shards=8', 'storage.ballast_bytes=0', 'raft_log.segment_bytes=18874368'];
    const args = ['server', '--listen', `127.0.0.1:${ports.first}`, '--data-dir', join(directory, 'data')];
    node = background(PROGRAM, [...args, ...settings.flatMap((it) => ['--set', it])]);
  }

  before(async () => {
    directory = mkdtempSync(join(tmpdir(), 'tombolo-proxy-'));
    ports = await lockPorts();
    startNode();
    demo = await Demo.start(['--regions', 'us', '--nodes', '1', '--shards', '1', '--secure']);
    const access = (...args) => demo.run('us', 'ctl', 'access', ...args, '--timeout', '30s');
    await access('role', 'create', 'root', 'admin');
    await access('user', 'create', 'root', '--role', 'root');
    token = (await access('token', 'create', 'root', '-o', 'raw')).trim();
    const certificate = 'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy -addext subjectAltName=IP:127.0.0.1';
    execFileSync('openssl', [...certificate.split(' '), '-keyout', 'db.key', '-out', 'db.pem'], { cwd: directory, stdio: 'pipe' });
    ca = readFileSync(join(directory, 'db.pem'));

    const [direct, root, prefixed, production, secure, unused, short] = [3, 10, 11, 12, 13, 14, 15].map((it) => `127.0.0.1:${ports.first + it}`);
    at = {
      direct: `http://${direct}`,
      root: `http://${root}`,
      prefixed: `http://${prefixed}/tombolo`,
      short: `http://${short}/tombolo`,
      production: `https://${production}/tombolo`,
      secure: `https://${secure}/tombolo`,
    };
    // One of the three nodes is down.
    const own = (listen, upstream) => ({
      'listen 443': `listen ${listen}`,
      '10.0.0.1:7104': unused,
      '10.0.0.2:7104': upstream,
      '10.0.0.3:7104': upstream,
      'proxy_connect_timeout 5s': `proxy_connect_timeout ${PATIENCE}ms`,
      '/etc/nginx': directory,
      '/etc/tombolo': join(demo.ready.data_dir, 'certs'),
      '.shop.': `.${demo.ready.cluster_id}.`,
    });
    const withoutTls = { 'upstream tombolo': 'upstream plain', 'https://tombolo': 'http://plain', $tombolo_: '$plain_' };
    nginx = await startNginx(
      directory,
      `server { listen ${root}; location / { proxy_pass http://${direct}; } }
      server { listen ${prefixed}; location /tombolo/ { proxy_pass http://${direct}/; } location /second/ { proxy_pass http://${direct}/; } }
      server { listen ${short}; ${recipe(0, { '127.0.0.1:7104': direct })} }
      ${recipe(1, { ...own(production, direct), ...withoutTls }).replace(/proxy_ssl_.*/g, '')}
      ${recipe(1, own(secure, demo.node('us').http))}`,
    );
    assert.equal(node.child.exitCode, null, node.log());
    await ready(at.direct);
  });
  after(async () => {
    for (const it of [nginx, node, demo, ports]) await it?.stop();
    rmSync(directory, { recursive: true, force: true });
  });

  test('watches deliver each change, and are not silent for as long as nginx waits', async (t) => {
    const forms = [['', '*/*', '"checkpoint"'], ['', 'text/event-stream', ': keep-alive'], ['sse', '*/*', ': keep-alive']];
    const cases = [at.root, at.prefixed, at.short, at.production].flatMap((base) => forms.map((form) => [base, ...form]));
    await Promise.all(
      cases.map(async ([base, query, accept, filler], index) => {
        const find = await watch(t, base, `prefix=watched-${index}&${query}`, accept);
        await find('"checkpoint"');
        await put(base, `watched-${index}`, 'news');
        await find('"news"');
        await find(filler);
      }),
    );
  });

  test('redirects and the OpenAPI document keep the prefix', async () => {
    for (const base of [at.root, at.prefixed, at.short, at.production]) {
      for (const url of [`${base}/`, `${base}/console`]) {
        const { headers } = await call(url, { headers: { accept: 'text/html' }, status: 307 });
        assert.equal(new URL(headers.location, url).href, `${base}/console/`);
      }
      const url = `${base}/v1/openapi.json`;
      assert.equal(new URL(JSON.parse((await call(url)).text).servers[0].url, url).href, `${base}/`);
    }
  });

  // Under a name without TLS, browsers do not send Sec-Fetch-Site.
  for (const [name, host] of [['root', '127.0.0.1'], ['prefixed', 'db.test']]) {
    test(`with the defaults, the console writes and follows changes (${name}, ${host})`, async (t) => {
      const base = at[name].replace('127.0.0.1', host);
      const page = await visit(t, base, '#/data/default');
      await shows(group(await create(page, `=${name}//../a b`, 'Ada'), 'Value'), 'Ada');
      await eventually(async () => assert.equal((await call(storedAt(`=${name}//../a b`))).text, 'Ada'));
      await follows(page, base, `live-${name}`, () => put(at.direct, `live-${name}`, 'news'));
    });
  }

  test('with TLS and access control, the console signs in, writes and follows changes', async (t) => {
    await call(`${at.secure}/v1/kv/default`, { status: 401 });
    const page = await visit(t, at.secure, '#/data/default');
    await page.getByLabel('Token').fill(token);
    await button(page, 'Sign in').click();
    await shows(group(await create(page, 'a/b', 'Ada'), 'Value'), 'Ada');
    await eventually(async () => assert.match(await demo.run('us', 'get', 'a/b'), /Ada/));
    await follows(page, at.secure, 'live-secure', () => demo.run('us', 'put', 'live-secure', 'news', '--timeout', '45s'));
  });

  test('the console keeps a token to its prefix, and names a limit of the proxy', async (t) => {
    const page = await visit(t, at.prefixed, '#/data/default');
    const failure = await page.evaluate(async () => {
      const api = await import('./api.js');
      const error = await api.post('/v1/kv/default:commit', 'x'.repeat(1 << 20)).catch((it) => it);
      api.setToken('secret');
      return error.message;
    });
    assert.match(failure, /too large for the proxy/);
    for (const [base, expected] of [[at.prefixed.replace('tombolo', 'second'), ''], [at.prefixed, 'secret']]) {
      await page.goto(`${base}/console/`);
      assert.equal(await page.evaluate(async () => (await import('./api.js')).token.value), expected);
    }
  });

  test('pages under another name or port still cannot write', async (t) => {
    const page = await visit(t, at.root.replace('127.0.0.1', 'other.test'), '#/data/default');
    await shows((await create(page, 'foreign', 'v')).getByRole('alert'), 'api.http_hosts');
    // This page has no content security policy, so only the node can refuse its requests.
    const other = await page.context().browser().newPage();
    t.after(() => other.close());
    for (const host of ['127.0.0.1', 'db.test']) {
      await other.goto(`${at.prefixed.replace('127.0.0.1', host)}/livez`);
      const write = (url) => fetch(url, { method: 'PUT', body: 'v', headers: { 'tombolo-same-origin': '1' } });
      await assert.rejects(other.evaluate(write, `${at.root.replace('127.0.0.1', host)}/v1/kv/default/foreign`), /Failed to fetch/);
    }
    await call(storedAt('foreign'), { status: 404 });
  });

  test("with the manual's configurations, keys arrive unchanged, and foreign names are refused", async () => {
    for (const [base, long] of [[at.short, 'é'.repeat(1024)], [at.production, 'é'.repeat(2048)]]) {
      for (const key of ['a/b', 'a//b', 'a/../c', '=YQ', '50%2F', 'a b+c?d#e', 'a:mutate', 'a\nb', long]) {
        await put(base, key, base + key);
        assert.equal((await call(storedAt(key))).text, base + key);
      }
      const { text } = await call(`${base}/v1/kv/default`, { headers: { host: 'other.test' }, servername: '', status: 403 });
      assert.match(text, /HOST_REFUSED/);
    }
  });

  test('with the defaults, the last line tells that a stream is complete', async () => {
    await put(at.root, 'exported', 'v');
    const exported = async (shard, query) => (await post(`${at.root}/v1/shards/${shard}:export${query}`, {})).text;
    const shards = await Promise.all(Array.from({ length: 8 }, (_, shard) => exported(shard, '?markEnd')));
    for (const text of shards) assert.match(text, /(^|\n){"end":true}\n$/);
    const filled = shards.findIndex((text) => text.includes('"records"'));
    assert.match(await exported(filled, '?markEnd&sse'), /\n\ndata: {"end":true}\n\n$/);
    assert.doesNotMatch(await exported(filled, ''), /"end"/);
    for (let number = 0; number < 8; number++) await put(at.root, `paged-${number}`, 'x'.repeat(1 << 19));
    const { text } = await call(`${at.root}/v1/kv/default?prefix=paged-`, { headers: { accept: 'application/x-ndjson' } });
    const tokens = text.trim().split('\n').map((line) => JSON.parse(line).pageToken);
    assert(tokens.length > 1);
    assert.equal(tokens.indexOf(''), tokens.length - 1);
  });

  test('for production, large requests and conditions pass', async () => {
    await post(`${at.production}/v1/kv/default:commit`, { writes: [{ key: 'large', put: { data: 'x'.repeat(1 << 20) } }] });
    const { headers, text } = await call(`${at.production}/v1/kv/default/large?raw`);
    assert.equal(text.length, 1 << 20);
    // The repeat would fail its condition if it lost its id.
    for (let round = 0; round < 2; round++) await put(at.production, 'large', 'v', { 'if-match': headers.etag, 'idempotency-key': 'once' });
  });

  test('for production, a put whose reply is lost takes effect once', async (t) => {
    // Takes the place of the node that is down, which nginx tries again from time to time.
    let lost;
    const lossy = http.createServer(async (request) => {
      const { method, url, headers, socket } = request;
      lost = await call(at.direct + url, { method, headers, body: Buffer.concat(await request.toArray()) });
      socket.destroy();
    });
    await once(lossy.listen(ports.first + 14, '127.0.0.1'), 'listening');
    t.after(() => lossy.close());
    const repeated = await eventually(async () => {
      const reply = await put(at.production, 'repeated', 'v');
      assert(lost);
      return reply;
    });
    assert.deepEqual(JSON.parse(repeated.text).dot, JSON.parse(lost.text).dot);
  });

  test('a long session token passes: for production in headers, and with the defaults in the body', async () => {
    let session = '';
    for (let number = 0; session.length <= 4096; number++) {
      assert(number < 100, 'the token does not grow');
      const namespace = `session-${number}`;
      await post(`${at.direct}/v1/namespaces`, { namespace: { name: namespace, rule: 'lww' } });
      const calls = Array.from({ length: 24 }, (_, id) => ({ id, put: { namespace, key: `${id}`, value: { data: '' } } }));
      await post(`${at.direct}/v1/kv:multiplex`, { calls });
      session = (await call(`${at.production}/v1/kv/${namespace}`, { headers: { 'tombolo-session': session } })).headers['tombolo-session'];
    }
    const [url, headers] = [`${at.root}/v1/kv/session-0`, { 'tombolo-session': session }];
    const { text } = await call(url, { headers: { ...headers, 'tombolo-tokens': 'body' } });
    assert(JSON.parse(text).sessionToken.length > 4096);
  });

  test('the console and an EventSource outlast a crash of the node, and miss nothing', async (t) => {
    const page = await visit(t, at.prefixed, '#/live/default');
    await shows(page.getByRole('status'), 'Live');
    // Not the console, whose files might still be loading at the crash.
    const application = await page.context().browser().newPage({ ignoreHTTPSErrors: true });
    t.after(() => application.close());
    application.setDefaultTimeout(PATIENCE);
    await application.goto(`${at.production}/livez`);
    await application.evaluate(() => {
      const source = new EventSource('v1/watch/default?prefix=outage');
      Object.assign(window, { received: '', breaks: 0 });
      source.onmessage = ({ data }) => (window.received += data);
      source.onerror = () => window.breaks++;
    });
    await application.waitForFunction(() => window.received);
    // So that both have a position to resume from.
    await put(at.direct, 'outage-before', 'seen');
    await page.getByRole('row', { name: 'outage-before seen' }).waitFor();
    await application.waitForFunction(() => window.received.includes('"seen"'));
    const streams = await Promise.all([at.short, at.production].map((base) => begin(`${base}/v1/watch/default`)));
    // A stream that is cut does not end like a complete one.
    await Promise.all([...streams.map((it) => assert.rejects(it.toArray(), { code: 'ECONNRESET' })), node.stop()]);
    await shows(page.getByRole('alert'), 'does not respond.');
    await shows(page.getByRole('status'), 'Reconnecting');
    await application.waitForFunction(() => window.breaks > 1);
    await call(`${at.production}/v1/cluster`, { status: 502 });
    // So that neither reconnects before the write.
    nginx.child.kill('SIGSTOP');
    startNode();
    await eventually(() => put(at.direct, 'outage', 'missed'));
    nginx.child.kill('SIGCONT');
    await page.getByRole('row', { name: 'outage missed' }).waitFor();
    await application.waitForFunction(() => window.received.includes('"missed"'));
  });
});
