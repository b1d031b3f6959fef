/** Sessions: sets of opaque tokens. A request sends all, and the token of its reply replaces exactly those. */

import { invalid } from './error.js';
import { urlSafe } from './wire.js';

/** The first byte of a token set; see docs/reference/consistency.md. */
const TOKEN_SET = 0x23;
const TOKEN_SET_MAX = 1024;
/** The characters above which a node joins the tokens. A cookie has room for about 4,000. */
const JOIN_ABOVE = 2000;

function varint(number: number): number[] {
  return number < 0x80 ? [number] : [(number & 0x7f) | 0x80, ...varint(number >>> 7)];
}

export function tokenSet(tokens: readonly string[]): string {
  if (tokens.length <= 1) return tokens[0] ?? '';
  const parts = tokens.map((it) => Buffer.from(it, 'base64')).flatMap((it) => [Buffer.from(varint(it.length)), it]);
  return Buffer.concat([Buffer.from([TOKEN_SET, ...varint(tokens.length)]), ...parts]).toString('base64url');
}

/** Everything that one user has seen. Calls in a session see their earlier writes, also in another region. */
export class Session {
  readonly #tokens = new Set<string>();
  #joining: Promise<void> | undefined;

  /** Continues a session from its `token`, or starts a new one. The first node that gets the token verifies it. */
  static from(token: string | null | undefined): Session {
    const session = new Session();
    if (!token) return session;
    if (!/^[\w+/-]+=*$/.test(token)) throw invalid('the session token is not base64', 'SESSION_TOKEN_INVALID');
    // It may be a token set. No other token is ever beside it, because every request sends it.
    session.replace([], token);
    return session;
  }

  /** Text for a cookie or a URL. It is not secret, and empty while the session has seen nothing. */
  get token(): string {
    return tokenSet(this.tokens);
  }

  /** @internal */
  get tokens(): string[] {
    return [...this.#tokens];
  }

  /**
   * Whether a node would refuse the token.
   * @internal
   */
  get isTooLong(): boolean {
    return this.#tokens.size > TOKEN_SET_MAX;
  }

  /** @internal */
  replace(sent: readonly string[], reply: string): void {
    for (const token of sent) this.#tokens.delete(token);
    if (reply) this.#tokens.add(urlSafe(reply));
  }

  /**
   * Keeps the session short after concurrent calls. If `join` fails, the session is long but still complete.
   * @internal
   */
  async shorten(join: (tokens: string[]) => Promise<string>): Promise<void> {
    // The first round may be another call's, and lack the token of this one.
    for (let rounds = 2 + this.#tokens.size / TOKEN_SET_MAX; rounds >= 1 && this.#isLong(); rounds--) {
      if (!this.#joining) {
        const sent = this.tokens.slice(0, TOKEN_SET_MAX);
        this.#joining = join(sent)
          .then((joined) => {
            this.replace(sent, joined);
          })
          .finally(() => (this.#joining = undefined));
      }
      try {
        await this.#joining;
      } catch {
        return;
      }
    }
  }

  #isLong(): boolean {
    return this.isTooLong || (this.#tokens.size > 1 && this.tokens.join('..').length > JOIN_ABOVE);
  }
}
