import type { Request } from 'express';
import { type Session, type SessionData, Store } from 'express-session';
import type { Namespace } from 'tombolo';

type Callback<T> = (error: unknown, result?: T) => void;

/** For cookies without `maxAge`. */
const DEFAULT_TTL_MS = 24 * 3600_000;

/**
 * A store for `express-session`, in a namespace with the rule `lww`. A request that ends after a logout does not undo it,
 * in whichever region.
 */
export class SessionStore extends Store {
  /** The id under which each session was found or saved. New sessions have none. */
  readonly #stored = new WeakMap<SessionData, string>();

  constructor(private readonly logins: Namespace) {
    super();
  }

  override createSession(request: Request, data: SessionData): Session & SessionData {
    const session = super.createSession(request, data);
    this.#stored.set(session, request.sessionID);
    return session;
  }

  get(id: string, callback: Callback<SessionData | null>): void {
    report(
      this.logins.get(id).then((entry) => (entry ? (entry.json() as SessionData) : null)),
      callback,
    );
  }

  set(id: string, session: SessionData, callback?: Callback<unknown>): void {
    report(this.#save(id, session), callback);
  }

  override touch(id: string, session: SessionData, callback?: Callback<unknown>): void {
    report(this.logins.touch(id, ttlOf(session)), callback);
  }

  destroy(id: string, callback?: Callback<unknown>): void {
    report(this.logins.delete(id), callback);
  }

  async #save(id: string, session: SessionData): Promise<void> {
    const [value, ttl] = [JSON.stringify(session), ttlOf(session)];
    if (this.#stored.get(session) !== id) {
      await this.logins.put(id, value, { ttl });
      this.#stored.set(session, id);
      return;
    }
    // A write in place loses to a logout that is still on its way from another region.
    for (let dot; (dot = (await this.logins.get(id, { keysOnly: true }))?.versions[0]?.dot); ) {
      const commit = { checks: [{ key: id, replacesInPlace: dot }], writes: [{ key: id, put: value, ttl }] };
      if ((await this.logins.commit(commit)).committed) return;
    }
  }
}

function ttlOf({ cookie }: SessionData): number {
  // It is `false` for a cookie that ends with the browser.
  return typeof cookie.maxAge === 'number' ? Math.max(1, cookie.maxAge) : DEFAULT_TTL_MS;
}

function report<T>(call: Promise<T>, callback: Callback<T> = () => undefined): void {
  call.then((result) => {
    callback(null, result);
  }, callback);
}
