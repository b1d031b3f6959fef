/** The driver of the TypeScript client. ../../README.md defines its protocol. */

import { readFileSync } from 'node:fs';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

import type { Client, Entry, IndexValue, Mirror, Namespace, Transaction } from '../../../typescript/src/index.js';
import { connect, Session, TomboloError } from '../../../typescript/src/index.js';

/** Each call has only its own arguments. */
interface Request {
  id: number;
  call: string;
  client: number;
  session?: number;
  mirror: number;
  namespace: string;
  endpoints: string[];
  regions?: [name: string, endpoints: string[]][];
  timeout_ms: number;
  token_file?: string;
  if_absent?: boolean;
  pause_ms?: number;
  meanwhile?: [key: string, value: string | null][];
  ca?: string;
  server_name?: string;
  token?: string;
  key?: string;
  value?: string;
  ttl_ms?: number;
  amount: string;
  idempotency_key?: string;
  request_id?: string;
  prefix?: string;
  delimiter?: string;
  reverse?: boolean;
  limit?: number;
  after?: string;
  changes: [key: string, amount: number][];
  saved?: string;
  index: string;
  equal?: IndexValue[];
  bounds?: Partial<Record<'at_least' | 'greater_than' | 'at_most' | 'less_than', IndexValue>>;
  text_prefix?: string;
  tag?: string;
  start_after?: { values: IndexValue[]; key: string };
  allow_incomplete?: boolean;
}

/** Objects by the id of the request that has created them. */
class Handles<T> {
  readonly #objects = new Map<number | undefined, T>();

  add(id: number, object: T): number {
    this.#objects.set(id, object);
    return id;
  }

  get(id: number | undefined): T {
    const object = this.#objects.get(id);
    if (!object) throw new Error(`unknown handle ${String(id)}`);
    return object;
  }
}

const [clients, sessions, mirrors] = [new Handles<Client>(), new Handles<Session>(), new Handles<Mirror>()];

const bytes = (text = ''): Buffer => Buffer.from(text, 'latin1');
const text = (bytes: Buffer): string => bytes.toString('latin1');
const pair = (entry: Entry): unknown => [text(entry.keyBytes), entry.isPrefix ? null : text(entry.bytes)];

async function change(attempt: Transaction, changes: Request['changes']): Promise<number[]> {
  const balances = [];
  for (const [key, amount] of changes) {
    const balance = Number((await attempt.get(bytes(key)))?.text ?? 0);
    if (amount !== 0) attempt.put(bytes(key), String(balance + amount));
    balances.push(balance);
  }
  return balances;
}

async function transact(keys: Namespace, attempt: Transaction, request: Request, runs: number): Promise<unknown> {
  let result: unknown;
  if (request.call === 'book') {
    const found = await attempt.scan({ prefix: bytes(request.prefix), limit: request.limit, reverse: request.reverse });
    if (found.length < Number(request.amount)) attempt.put(bytes(request.key), 'booked');
    result = { found: found.map(pair), runs };
  } else {
    result = await change(attempt, request.changes);
  }
  for (const [key, value] of runs === 1 ? (request.meanwhile ?? []) : []) {
    await (value === null ? keys.delete(key) : keys.put(key, value));
  }
  return sleep(request.pause_ms ?? 0, result);
}

function sumOf(entry: Entry): string | null {
  try {
    return String(entry.counter);
  } catch {
    return null;
  }
}

async function query(keys: Namespace, request: Request): Promise<unknown> {
  const { index, equal, bounds = {}, start_after: position, reverse, limit, after } = request;
  const options = {
    ...{ equal, reverse, limit, after, textPrefix: request.text_prefix, allowIncomplete: request.allow_incomplete },
    ...{ atLeast: bounds.at_least, greaterThan: bounds.greater_than, atMost: bounds.at_most, lessThan: bounds.less_than },
    tag: request.tag && bytes(request.tag),
    startAfter: position && { values: position.values, key: bytes(position.key) },
  };
  if (request.call === 'query_page') {
    const { entries, incomplete, next } = await keys.queryPage(index, options);
    return { entries: entries.map(pair), incomplete, next: next ?? null };
  }
  const [hits, entries] = [keys.query(index, options), [] as unknown[]];
  for await (const entry of hits) entries.push(pair(entry));
  return { entries, incomplete: hits.incomplete };
}

async function run(request: Request): Promise<unknown> {
  const { id, endpoints, regions, token_file: file, ca, session } = request;
  switch (request.call) {
    case 'connect': {
      const tls = ca === undefined ? undefined : { ca: readFileSync(ca), serverName: request.server_name };
      const token = file === undefined ? request.token : () => readFileSync(file, 'utf8');
      const places = regions ? { regions: Object.fromEntries(regions) } : { endpoints };
      return clients.add(id, connect({ ...places, token, tls, timeout: request.timeout_ms }));
    }
    case 'ensure_namespace':
      await clients.get(request.client).createNamespace(request.namespace, { rule: 'counter', ifAbsent: true });
      return null;
    case 'session':
      return sessions.add(id, Session.from(request.saved));
    case 'save_session':
      return sessions.get(session).token;
    case 'mirror_entries':
      return mirrors
        .get(request.mirror)
        .entries()
        .map(([key, value]) => [text(key), text(value.bytes)]);
    case 'save_mirror':
      return mirrors.get(request.mirror).save();
    case 'close_mirror':
      mirrors.get(request.mirror).close();
      return null;
  }
  const keys = clients.get(request.client).namespace(request.namespace);
  return runOnKeys(session === undefined ? keys : keys.withSession(sessions.get(session)), request);
}

async function runOnKeys(keys: Namespace, request: Request): Promise<unknown> {
  const { ttl_ms: ttl, reverse, limit, after, saved } = request;
  const [key, prefix] = [bytes(request.key), bytes(request.prefix)];
  const range = { prefix, delimiter: request.delimiter && bytes(request.delimiter), reverse, limit, after };
  switch (request.call) {
    case 'get': {
      const entry = await keys.get(key);
      return entry ? text(entry.bytes) : null;
    }
    case 'put':
      try {
        await keys.put(key, bytes(request.value), { ttl, ifAbsent: request.if_absent });
        return request.if_absent ?? null;
      } catch (error) {
        if (error instanceof TomboloError && error.reason === 'CONDITION_FAILED' && request.if_absent) return false;
        throw error;
      }
    case 'delete':
      await keys.delete(key);
      return null;
    case 'touch':
      return keys.touch(key, ttl ?? 0);
    case 'incr':
      return String(await keys.incr(key, { by: BigInt(request.amount), idempotencyKey: request.idempotency_key, requestId: request.request_id }));
    case 'counter':
      return String((await keys.get(key))?.counter ?? 0n);
    case 'scan': {
      const entries = [];
      for await (const entry of keys.scan(range)) entries.push(pair(entry));
      return entries;
    }
    case 'page': {
      const { entries, next } = await keys.page(range);
      return { entries: entries.map(pair), next: next ?? null };
    }
    case 'query':
    case 'query_page':
      return query(keys, request);
    case 'sums':
      return (await keys.page(range)).entries.map(sumOf);
    case 'transaction':
    case 'book': {
      let runs = 0;
      return keys.transaction((attempt) => transact(keys, attempt, request, ++runs));
    }
    case 'mirror':
      return mirrors.add(request.id, await keys.mirror({ prefix, saved }));
  }
  throw new Error(`unknown call \`${request.call}\``);
}

function describe(error: unknown): unknown {
  if (!(error instanceof TomboloError)) return { message: String(error), reason: null, outcome: 'broken' };
  return { message: error.message, reason: error.reason || null, outcome: error.outcome.replace('-', '_') };
}

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line) as Request;
  void run(request)
    .then(
      (result) => ({ result }),
      (error: unknown) => ({ error: describe(error) }),
    )
    .then((reply) => process.stdout.write(`${JSON.stringify({ id: request.id, ...reply })}\n`));
}
// Open mirrors would keep the process alive.
process.exit();
