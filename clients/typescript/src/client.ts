/** The client of one region. */

import { Caller } from './call.js';
import { amended, hasReason } from './error.js';
import { Namespace, type ReplicationOptions } from './namespace.js';
import type { ConnectOptions } from './nodes.js';
import { newRequestId } from './request-id.js';

/** How concurrent writes merge; see docs/concepts/data-model.md. */
export type Rule = 'lww' | 'siblings' | 'json' | 'counter' | 'bounded' | 'set' | 'map' | 'flag' | 'max' | 'min';

export interface CreateOptions extends ReplicationOptions {
  /** `lww` by default. */
  rule?: Rule | undefined;
  /** A `NamespacePolicy` in the JSON of docs/reference/http.md. */
  policy?: object | undefined;
  /** Accepts a namespace that exists, if it has this rule. Its policy is not compared. */
  ifAbsent?: boolean | undefined;
}

export class Client {
  readonly #caller: Caller;

  constructor(options: ConnectOptions) {
    this.#caller = new Caller(options);
  }

  /** Does not check that the namespace exists. */
  namespace(name: string): Namespace {
    return new Namespace(this.#caller, name);
  }

  async createNamespace(name: string, options: CreateOptions = {}): Promise<Namespace> {
    const { rule = 'lww', policy, ackRegions, ifAbsent } = options;
    const [namespace, rest] = [this.namespace(name), this.#caller.budget(options)];
    const body = { namespace: { name, rule, policy }, ackRegions };
    try {
      await this.#caller.call({ path: '/v1/namespaces', body, write: { id: newRequestId() } }, options);
    } catch (error) {
      if (!ifAbsent || !hasReason(error, 'NAMESPACE_EXISTS')) throw error;
      const found = await namespace.rule(rest());
      if (found !== rule) throw amended(error, { message: `namespace \`${name}\` has the rule ${found}, not ${rule}` });
    }
    return namespace;
  }
}

/** Returns at once. Connections are opened as calls need them, and idle ones do not keep the process alive. */
export function connect(options: ConnectOptions): Client {
  return new Client(options);
}
