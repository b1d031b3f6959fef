import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';

import { ROOT } from './support.js';

const read = (file: string): string => readFileSync(join(ROOT, file), 'utf8');
const manifest = (file: string): { version: string; devDependencies: object } => JSON.parse(read(file)) as never;

test('both manifests have the version of the server, and one compiler', () => {
  const [root, client] = [manifest('package.json'), manifest('clients/typescript/package.json')];
  const version = /^version = "(.*)"$/m.exec(read('Cargo.toml'))?.[1];
  assert.deepEqual([root.version, client.version], [version, version]);
  assert.deepEqual({ ...client.devDependencies, ...root.devDependencies }, client.devDependencies);
});
