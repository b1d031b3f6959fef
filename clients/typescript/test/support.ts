/** Servers for the tests: real nodes, and fakes that answer as a test says. */

import assert from 'node:assert/strict';
import { execFile, execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { createServer, type ServerResponse } from 'node:http';
import type { AddressInfo, Server, Socket } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';
import { after, type TestContext } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import { fileURLToPath } from 'node:url';

/** Only a hang lets a test wait this long. */
export const PATIENCE = 120_000;
export const ROOT = fileURLToPath(new URL('../../../..', import.meta.url));

export async function eventually(condition: () => boolean | Promise<boolean>): Promise<void> {
  const until = performance.now() + PATIENCE;
  while (!(await condition())) {
    assert.ok(performance.now() < until, `never true: ${String(condition)}`);
    await sleep(10);
  }
}

export async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

export function times<T>(count: number, make: (index: number) => T): T[] {
  return Array.from({ length: count }, (_, index) => make(index));
}

export interface Demo {
  /** The HTTP address. */
  endpoint: string;
  directory: string;
  cluster: string;
  /** Runs `tombolo ctl` as the administrator. */
  ctl: (words: string) => string;
}

/** One node, until the tests of the file end. Each file has its own `offset` in the block of ports. */
export async function startNode(offset: number, ...options: string[]): Promise<Demo> {
  const { TOMBOLO_BIN: program, TOMBOLO_BASE_PORT: base } = process.env;
  assert.ok(program && base, 'run scripts/lib/test-typescript');
  const [directory, port] = [mkdtempSync(join(tmpdir(), 'tombolo-')), Number(base) + offset];
  const ready = join(directory, 'ready.json');
  const layout = ['--regions', 'us', '--nodes', '1', '--shards', '2', '--base-port', String(port)];
  const words = ['demo', ...layout, '--data-dir', join(directory, 'data'), '--ready-file', ready, ...options];
  const demo = spawn(program, words, { stdio: ['ignore', 'ignore', 'inherit'] });
  const exited = once(demo, 'exit');
  process.on('exit', () => demo.kill());
  after(async () => {
    demo.kill();
    await exited;
    rmSync(directory, { recursive: true });
  });
  await eventually(() => existsSync(ready) || demo.exitCode !== null);
  assert.equal(demo.exitCode, null);
  const { cluster_id: cluster } = JSON.parse(readFileSync(ready, 'utf8')) as { cluster_id: string };
  const env = { ...process.env, TOMBOLO_CONTEXTS_FILE: join(directory, 'data/contexts.toml') };
  const ctl = (words: string): string =>
    execFileSync(program, `ctl ${words} --context us --timeout 2m`.split(' '), {
      env,
      encoding: 'utf8',
      stdio: 'pipe',
    });
  return { endpoint: `127.0.0.1:${port + 3}`, directory: join(directory, 'data'), cluster, ctl };
}

/** Runs an example of the manual, whose comments show what it prints. */
export async function expectShownOutput(example: string, node: Demo): Promise<void> {
  const program = example.replace('localhost:7104', node.endpoint).replace('10_000', String(PATIENCE));
  const { stdout } = await promisify(execFile)(process.execPath, ['--input-type=module', '-e', program]);
  const shown = [...program.matchAll(/console\.log\(.*\); \/\/ (.*)/g)].map((it) => it[1]);
  assert.deepEqual(stdout.trimEnd().split('\n'), shown);
}

/** Runs a server until the test ends, and returns its address. */
export async function listen(t: TestContext, server: Server): Promise<string> {
  const sockets: Socket[] = [];
  server.on('connection', (socket: Socket) => sockets.push(socket));
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => {
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  return `127.0.0.1:${(server.address() as AddressInfo).port}`;
}

export interface Received {
  url: URL;
  body: {
    requestId?: { client: string; number: string };
    sessionToken?: string;
    attempt?: { turn: string; canWait?: boolean };
  };
}

export type Answer = (response: ServerResponse, request: Received) => void;

export const PING = '/livez';

/** A holder that answers pings. It gives other requests these answers in turn, and then repeats the last one. */
export async function fake(t: TestContext, ...answers: Answer[]): Promise<{ endpoint: string; received: Received[] }> {
  const received: Received[] = [];
  const server = createServer((request, response) => {
    if (request.url === PING) {
      response.end();
      return;
    }
    if (request.url?.includes(':awaitReplication')) {
      response.end('{}');
      return;
    }
    void text(request).then((body) => {
      const parsed = { url: new URL(request.url ?? '', 'http://localhost'), body: JSON.parse(body || '{}') as object };
      answers[Math.min(received.push(parsed), answers.length) - 1]?.(response, parsed);
    });
  });
  return { endpoint: await listen(t, server), received };
}

/** Ends a write before its second attempt. It rejects with `stop` itself only if the first has written nothing. */
export function oneAttempt(): { token: () => string; signal: AbortSignal; stop: Error } {
  const [controller, stop] = [new AbortController(), new Error('no second attempt')];
  let attempts = 0;
  const token = (): string => {
    if (attempts++ === 0) return 'token';
    controller.abort(stop);
    throw stop;
  };
  return { token, signal: controller.signal, stop };
}

export function reply(message: object, status = 200): Answer {
  return (response) => response.writeHead(status).end(JSON.stringify(message) + '\n');
}

export function refuse(code: string, reason: string, details: object): Answer {
  return reply({ code, reason, message: 'no', details }, 503);
}

export const committed = reply({ committed: true, failedChecks: [], results: [{ context: '', sum: '1' }] });
export const hangUp: Answer = (response) => response.destroy();
export const silence: Answer = () => undefined;

export function version(value: object): object {
  return { dot: { region: 1, incarnation: 1, seq: '1' }, value, originRegion: 'us', writeTime: '2026-01-01T00:00:00Z' };
}
