/** Programs that were written for a release keep working. `tsconfig.test.json` also compiles its example for Express. */

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';

import { expectShownOutput, ROOT, startNode } from './support.js';

const read = (...path: string[]): string => readFileSync(join(ROOT, 'tests', ...path), 'utf8');
const releases = readdirSync(join(ROOT, 'tests', 'released')).filter((name) => /^[\d.]+$/.test(name));
const changelog = read('..', 'CHANGELOG.md');
/** The compiler numbers symbols, as in `__@iterator@153`, and any new code can change those numbers. */
const factsOf = (text: string): string[] => text.replace(/(__@\w+)@\d+/g, '$1').split('\n');
const today = new Set(factsOf(execFileSync(process.execPath, ['build/test/interface.js'], { encoding: 'utf8' })));

for (const release of releases) {
  test(`the interface has only listed breaks since ${release}; see docs/reference/compatibility.md`, () => {
    const released = factsOf(read('released', release, 'typescript.txt'));
    assert.ok(released.includes('Client is exported'));
    const removedOrChanged = released.filter((fact) => !fact.startsWith('#') && !today.has(fact));
    const unlisted = removedOrChanged.filter((fact) => !changelog.includes(`<!-- breaks typescript: ${fact} -->`));
    assert.deepEqual(unlisted, []);
  });

  test(`the examples in the manual of ${release} print what it says`, async () => {
    const node = await startNode(30);
    for (const page of ['develop.mjs', 'reference.mjs']) {
      await expectShownOutput(read('released', release, 'typescript', page), node);
    }
  });
}
