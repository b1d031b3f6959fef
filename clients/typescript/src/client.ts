/** The client of a cluster. */

import { expectFields } from './arguments.js';
import { Caller } from './call.js';
import { hasReason, invalid, TomboloError } from './error.js';
import { Namespace } from './namespace.js';
import { type ConnectOptions, Nodes, type RegionsOptions } from './nodes.js';
import { expectOptions, type ReplicationOptions } from './options.js';
import type { NamespacePolicy } from './policy.js';
import { Regions } from './regions.js';
import { newRequestId } from './request-id.js';

/** How concurrent writes merge; see docs/concepts/data-model.md. */
export type Rule = 'lww' | 'siblings' | 'json' | 'counter' | 'bounded' | 'set' | 'map' | 'flag' | 'max' | 'min';

export interface CreateOptions extends ReplicationOptions {
  /** `lww` by default. */
  rule?: Rule | undefined;
  policy?: NamespacePolicy | undefined;
  /** Accepts a namespace that exists, if it has this rule. Its policy is not compared, and one region is enough. */
  ifAbsent?: boolean | undefined;
}

function newCaller(options: ConnectOptions | RegionsOptions): Caller {
  expectFields(options, 'the argument of `connect`', ['endpoints', 'regions', 'token', 'tls', 'timeout', 'fetch']);
  const { regions, endpoints, timeout = 10_000 } = options as Partial<ConnectOptions & RegionsOptions>;
  if (regions === undefined) return new Caller(new Nodes(options as ConnectOptions), timeout);
  if (endpoints !== undefined) throw invalid('`regions` cannot be combined with `endpoints`');
  const callers = Object.entries(regions).map(([name, region]): [string, Caller] => {
    const own = typeof region === 'object' && 'endpoints' in region ? region : { endpoints: region };
    expectFields(own, `region \`${name}\``, ['endpoints', 'serverName']);
    const tls = own.serverName === undefined ? options.tls : { ...options.tls, serverName: own.serverName };
    return [name, new Caller(new Nodes({ ...options, endpoints: own.endpoints, tls }), timeout)];
  });
  const [first] = callers;
  if (!first || first[0] === '0') throw invalid('`regions` must be an object with the endpoints of each region by its name');
  return new Caller(first[1].nodes, timeout, new Regions(callers, timeout));
}

export class Client {
  readonly #caller: Caller;

  constructor(options: ConnectOptions | RegionsOptions) {
    this.#caller = options instanceof Caller ? options : newCaller(options);
  }

  /** Does not check that the namespace exists. */
  namespace(name: string): Namespace {
    return new Namespace(this.#caller, name);
  }

  /** A client for only one of the `regions`. It shares the connections of this one. */
  region(name: string): Client {
    const region = this.#caller.regions?.all.find((it) => it.name === name);
    if (!region) throw invalid(`region \`${name}\` is not in \`regions\``);
    return new Client(region.caller as unknown as ConnectOptions);
  }

  async createNamespace(name: string, options: CreateOptions = {}): Promise<Namespace> {
    expectOptions(options, 'createNamespace');
    const { rule = 'lww', policy, ackRegions, ifAbsent } = options;
    const [namespace, rest] = [this.namespace(name), this.#caller.budget(options)];
    // Only a creation needs the catalog's home.
    let found = ifAbsent ? await namespace.rule(rest()).catch(unlessMissing) : undefined;
    if (found === undefined) {
      const body = { namespace: { name, rule, policy: policy && { regions: { all: true }, ...policy } }, ackRegions };
      try {
        await this.#caller.call({ path: '/v1/namespaces', body, write: { id: newRequestId() } }, rest());
        return namespace;
      } catch (error) {
        if (!ifAbsent || !hasReason(error, 'NAMESPACE_EXISTS')) throw error;
      }
      found = await namespace.rule(rest());
    }
    if (found === rule) return namespace;
    const message = `namespace \`${name}\` has the rule ${found}, not ${rule}`;
    throw new TomboloError({ code: 'ALREADY_EXISTS', reason: 'NAMESPACE_EXISTS', message });
  }
}

function unlessMissing(error: unknown): undefined {
  if (!hasReason(error, 'NAMESPACE_NOT_FOUND')) throw error;
}

/** Returns at once. Connections are opened as calls need them, and idle ones do not keep the process alive. */
export function connect(options: ConnectOptions | RegionsOptions): Client {
  return new Client(options);
}
