/** Installs the package outside the checkout. For a git URL, npm downloads the compiler. */

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { cpSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, test } from 'node:test';

import { ROOT, startNode } from './support.js';

const TOOLS = join(ROOT, 'clients/typescript/node_modules');

const node = await startNode(20);
const directory = mkdtempSync(join(tmpdir(), 'tombolo-'));
after(() => {
  rmSync(directory, { recursive: true });
});

function run(cwd: string, program: string, ...words: string[]): string {
  return execFileSync(program, words, { cwd, encoding: 'utf8' });
}

/** The files of the repository that the package needs, without anything built. */
function checkout(name: string): string {
  const files = run(
    ROOT,
    'git',
    'ls-files',
    'package.json',
    '.gitignore',
    'README.md',
    'LICENSE',
    'clients/typescript',
  );
  for (const file of files.trimEnd().split('\n')) cpSync(join(ROOT, file), join(directory, name, file));
  return join(directory, name);
}

function expectUsable(name: string, source: string): void {
  const app = join(directory, name);
  mkdirSync(app);
  writeFileSync(join(app, 'package.json'), '{"type": "module"}');
  run(app, 'npm', 'install', '--no-audit', '--no-fund', source);
  const program = `import { connect } from 'tombolo';
    const keys = connect({ endpoints: '${node.endpoint}', timeout: 120_000 }).namespace('default');
    await keys.put('k', '${name}');
    const text: string | undefined = (await keys.get('k'))?.text;
    console.log(text);`;
  writeFileSync(join(app, 'main.ts'), program);
  const options = [
    '--strict',
    '--skipDefaultLibCheck',
    '--module',
    'nodenext',
    '--typeRoots',
    join(TOOLS, '@types'),
    '--types',
    'node',
  ];
  run(app, join(TOOLS, '.bin/tsc'), ...options, 'main.ts');
  assert.equal(run(app, process.execPath, 'main.js'), `${name}\n`);
  // As Jest loads it. Later releases of Node.js could require an ES module, but Jest cannot.
  assert.match(run(app, process.execPath, '-p', "require('tombolo').connect && require.resolve('tombolo')"), /cjs/);
  assert.ok(['LICENSE', 'README.md'].every((it) => existsSync(join(app, 'node_modules/tombolo', it))));
  const lock = JSON.parse(readFileSync(join(app, 'package-lock.json'), 'utf8')) as { packages: object };
  assert.deepEqual(Object.keys(lock.packages), ['', 'node_modules/tombolo']);
}

test('from a tarball', () => {
  const client = join(checkout('packed'), 'clients/typescript');
  symlinkSync(TOOLS, join(client, 'node_modules'));
  const tarball = run(client, 'npm', 'pack', '--silent').trim();
  expectUsable('tarball', join(client, tarball));
});

test('from a git URL', () => {
  const repository = checkout('repository');
  run(repository, 'git', 'init', '--quiet');
  run(repository, 'git', 'add', '.');
  run(
    repository,
    'git',
    '-c',
    'user.name=test',
    '-c',
    'user.email=test@example.com',
    'commit',
    '--quiet',
    '-m',
    'test',
  );
  expectUsable('git', `git+file://${repository}`);
});
