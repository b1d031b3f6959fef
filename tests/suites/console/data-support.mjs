// What the tests of the pages about keys have in common.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { promisify } from 'node:util';

import { eventually, PATIENCE, PROGRAM } from './demo.mjs';

/** Reads and writes the keys of one namespace over HTTP. */
export function keys(demo, namespace) {
  const path = (key) => `/v1/kv/${namespace}/=${Buffer.from(key).toString('base64url')}`;
  const versions = async (region, key) => {
    const { results } = await demo.api(region, 'POST', `/v1/kv/${namespace}:batchGet`, { keysBase64: [Buffer.from(key).toString('base64')] });
    return results[0].versions;
  };
  return {
    namespace,
    versions,
    put: (region, key, value, query = '') => demo.api(region, 'PUT', path(key) + query, value),
    delete: (region, key) => demo.api(region, 'DELETE', path(key)),
    mutate: (region, key, ...operations) => demo.api(region, 'POST', `${path(key)}:mutate`, { operations }),
    /** Waits until the key has these values in us and in eu. Text stands for `{ data }`. */
    async holds(key, ...values) {
      const expected = values.map((it) => (typeof it === 'string' ? { data: it } : it));
      for (const region of ['us', 'eu']) {
        await eventually(async () => assert.deepEqual((await versions(region, key)).map((it) => it.value), expected));
      }
    },
  };
}

/** Runs `write` while eu is cut off. */
export async function apart(demo, write) {
  await demo.control('isolate', 'eu');
  try {
    await write();
  } finally {
    await demo.control('heal');
  }
}

/** A handler for `page.route`: the node gets the request, and the browser gets no reply. */
export async function loseReply(route) {
  await route.fetch();
  await route.abort();
}

export const button = (scope, name) => scope.getByRole('button', { name, exact: true });
export const link = (scope, name) => scope.getByRole('link', { name, exact: true });
export const group = (scope, name) => scope.getByRole('group', { name, exact: true });

/** Runs the command line that `scope` shows and that contains `text`, in a shell, and returns what it prints. */
export async function runShown(scope, text) {
  const command = await scope.getByText(/^tombolo /).filter({ hasText: text }).textContent();
  const script = `tombolo() { "$PROGRAM" "$@"; }; ${command}`;
  return (await promisify(execFile)('bash', ['-c', script], { env: { ...process.env, PROGRAM }, timeout: PATIENCE })).stdout;
}
