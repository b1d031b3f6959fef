// A real `tombolo demo`, and the command line for it.
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { promisify } from 'node:util';

export const PROGRAM = process.env.TOMBOLO_BIN ?? fileURLToPath(new URL('../../../target/debug/tombolo', import.meta.url));

const WITH_PORTS = fileURLToPath(new URL('../../../scripts/lib/with-ports', import.meta.url));

/** The demo that the test files of a process share. */
export const SHARED = ['--regions', 'us,eu,ap', '--nodes', '1', '--shards', '2', '--latency', '10ms'];

/** The bound of every wait, in milliseconds. */
export const PATIENCE = 60_000;

/** Calls `attempt` until it does not throw, and returns its result. */
export async function eventually(attempt) {
  const deadline = Date.now() + PATIENCE;
  for (;;) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await sleep(150);
    }
  }
}

export class Demo {
  /** Uses a running demo. */
  constructor(readyFile) {
    this.readyFile = readyFile;
    this.ready = JSON.parse(readFileSync(readyFile, 'utf8'));
    this.contexts = join(this.ready.data_dir, 'contexts.toml');
    this.secure = existsSync(join(this.ready.data_dir, 'certs'));
  }

  /** Starts a demo on ports of its own. @param {string[]} args */
  static async start(args) {
    const directory = mkdtempSync(join(tmpdir(), 'tombolo-console-'));
    const readyFile = join(directory, 'ready.json');
    const shell = ['sh', '-c', 'exec "$0" "$@" --base-port "$TOMBOLO_BASE_PORT"'];
    const all = ['demo', ...args, '--data-dir', join(directory, 'data'), '--ready-file', readyFile];
    const child = spawn(WITH_PORTS, [...shell, PROGRAM, ...all], { stdio: ['ignore', 'ignore', 'inherit'] });
    const exited = once(child, 'exit');
    const kill = () => child.kill('SIGINT');
    process.once('exit', kill);
    await eventually(() => child.exitCode !== null || readFileSync(readyFile));
    if (child.exitCode !== null) throw new Error(`the demo failed; see ${directory}`);
    const demo = new Demo(readyFile);
    demo.stop = async () => {
      kill();
      await exited;
      rmSync(directory, { recursive: true, force: true });
    };
    return demo;
  }

  async stop() {}

  /** A node by its name, or the first one of a region. */
  node(name) {
    return this.ready.nodes.find((it) => it.name === name || it.region === name);
  }

  origin(name) {
    return `${this.secure ? 'https' : 'http'}://${this.node(name).http}`;
  }

  /** Runs `tombolo demo ARGS`, such as `control('partition', 'us', 'eu')`. */
  async control(...args) {
    await promisify(execFile)(PROGRAM, ['demo', ...args, '--data-dir', this.ready.data_dir], { timeout: PATIENCE });
  }

  /** Runs `tombolo ARGS` in a region, as an administrator, and returns what it prints. */
  async run(region, ...args) {
    const env = this.secure
      ? { TOMBOLO_CONTEXTS_FILE: this.contexts, TOMBOLO_CONTEXT: region }
      : { TOMBOLO_ENDPOINTS: this.node(region).client };
    const options = { env: { ...process.env, ...env }, timeout: PATIENCE };
    return (await promisify(execFile)(PROGRAM, args, options)).stdout;
  }

  /** Sends a request to the HTTP API of a demo without TLS. A `body` that is a plain object is sent as JSON. */
  async api(region, method, path, body, headers = {}) {
    const json = body?.constructor === Object;
    const response = await fetch(this.origin(region) + path, {
      method,
      body: json ? JSON.stringify(body) : body,
      headers: json ? { 'content-type': 'application/json', ...headers } : headers,
      signal: AbortSignal.timeout(PATIENCE),
    });
    const text = await response.text();
    if (!response.ok) throw new Error(`${method} ${path}: ${response.status} ${text}`);
    return JSON.parse(text);
  }

  /** Creates a namespace with a new name that begins with `prefix`, waits until all regions have it, and returns the name. */
  async namespace(prefix, ...args) {
    const { regions } = this.ready;
    // A demo that is kept between runs already has the prefix.
    const { namespaces } = await this.api(regions[0].name, 'GET', '/v1/namespaces?pageSize=1000');
    const name = `${prefix}-${namespaces.filter((it) => it.name.startsWith(`${prefix}-`)).length + 1}`;
    await this.run(regions[0].name, 'ctl', 'namespace', 'create', name, ...args, '--timeout', '30s');
    for (const region of regions) await eventually(() => this.run(region.name, 'count', '-n', name));
    return name;
  }
}
