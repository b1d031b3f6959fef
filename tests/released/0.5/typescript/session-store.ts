import type { Request } from 'express';
import { type Session, type SessionData, Store } from 'express-session';
import type { Namespace } from 'tombolo';

type Callback<T> = (error: unknown, result?: T) => void;

/** For cookies without `maxAge`. */
const DEFAULT_TTL_MS = 24 * 3600_000;

/** A store for `express-session`, in a namespace with the rule `lww`. A request that ends after a logout does not undo it. */
export class SessionStore extends Store {
  /** The sessions that were found in the namespace, as opposed to new ones. */
  readonly #loaded = new WeakSet<SessionData>();

  constructor(private readonly logins: Namespace) {
    super();
  }

  override createSession(request: Request, data: SessionData): Session & SessionData {
    const session = super.createSession(request, data);
    this.#loaded.add(session);
    return session;
  }

  get(id: string, callback: Callback<SessionData | null>): void {
    report(
      this.logins.get(id).then((entry) => (entry ? (entry.json() as SessionData) : null)),
      callback,
    );
  }

  set(id: string, session: SessionData, callback?: Callback<unknown>): void {
    const checks = this.#loaded.has(session) ? [{ key: id, present: true } as const] : [];
    const writes = [{ key: id, put: JSON.stringify(session), ttl: ttlOf(session) }];
    report(this.logins.commit({ checks, writes }), callback);
  }

  override touch(id: string, session: SessionData, callback?: Callback<unknown>): void {
    report(this.logins.touch(id, ttlOf(session)), callback);
  }

  destroy(id: string, callback?: Callback<unknown>): void {
    report(this.logins.delete(id), callback);
  }
}

function ttlOf({ cookie }: SessionData): number {
  return Math.max(1, cookie.maxAge ?? DEFAULT_TTL_MS);
}

function report<T>(call: Promise<T>, callback: Callback<T> = () => undefined): void {
  call.then((result) => {
    callback(null, result);
  }, callback);
}
