/** Programs that were written for a release keep working. `tsconfig.test.json` also compiles its example for Express. */

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';

import { expectShownOutput, ROOT, startNode } from './support.js';

const read = (...path: string[]): string => readFileSync(join(ROOT, 'tests', ...path), 'utf8');
const names: string[] = read('releases.txt').match(/^[\d.]+/gm) ?? [];
const today = new Set(execFileSync(process.execPath, ['build/test/interface.js'], { encoding: 'utf8' }).split('\n'));

// Earlier releases had no TypeScript client.
for (const release of names.slice(names.indexOf('0.5'))) {
  test(`the interface has only grown since ${release}; see docs/reference/compatibility.md`, () => {
    const released = read('released', release, 'typescript.txt').split('\n');
    assert.ok(released.includes('Client is exported'));
    const removedOrChanged = released.filter((fact) => !fact.startsWith('#') && !today.has(fact));
    assert.deepEqual(removedOrChanged, []);
  });

  test(`the examples in the manual of ${release} print what it says`, async () => {
    const node = await startNode(30);
    for (const page of ['develop.mjs', 'reference.mjs']) {
      await expectShownOutput(read('released', release, 'typescript', page), node);
    }
  });
}
