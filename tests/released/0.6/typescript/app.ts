import express, { type Express } from 'express';
import { rateLimit } from 'express-rate-limit';
import session from 'express-session';
import type { Client } from 'tombolo';

import { RateLimitStore } from './rate-limit-store.js';
import { SessionStore } from './session-store.js';

declare module 'express-session' {
  interface SessionData {
    user: string;
  }
}

/** Any number of these applications share their logins, and a limit of 20 requests a minute for each address. */
export async function createApp(db: Client, secret: string): Promise<Express> {
  const rates = await db.createNamespace('rates', { rule: 'counter', ifAbsent: true });
  const logins = await db.createNamespace('logins', { ifAbsent: true });

  const app = express();
  app.use(rateLimit({ store: new RateLimitStore(rates), windowMs: 60_000, limit: 20 }));
  app.use(
    session({
      store: new SessionStore(logins),
      secret,
      cookie: { maxAge: 1800_000, sameSite: 'lax' },
      rolling: true,
      resave: false,
      saveUninitialized: false,
    }),
  );

  // A real application would check a password.
  app.post('/login/:user', (request, response, next) => {
    request.session.regenerate((error: unknown) => {
      if (error) {
        next(error);
        return;
      }
      request.session.user = request.params.user;
      response.sendStatus(204);
    });
  });

  app.get('/me', (request, response) => {
    if (request.session.user) response.json({ user: request.session.user });
    else response.sendStatus(401);
  });

  app.post('/logout', (request, response, next) => {
    request.session.destroy((error: unknown) => {
      if (error) next(error);
      else response.sendStatus(204);
    });
  });
  return app;
}
