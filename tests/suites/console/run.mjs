// Runs the test files that are its arguments, or all. The files of a group run in one process, one after the other,
// and share its browser and its demo. The groups run side by side.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { readdirSync } from 'node:fs';
import { basename } from 'node:path';
import { fileURLToPath } from 'node:url';

/** Groups that mostly wait for elections or for links to fail. All other files are one more group. */
const WAITING = [
  ['outage.test.mjs', 'slow/data-limits.test.mjs', 'slow/live.test.mjs'],
  ['slow/overview.test.mjs', 'slow/policies.test.mjs', 'slow/proxy.test.mjs'],
];

/** Without arguments, `slow` runs only at full size. Each page is still opened by frame.test.mjs. */
const FOLDERS = process.env.TOMBOLO_FULL_SIZE ? ['', 'slow/'] : [''];

const cwd = fileURLToPath(new URL('.', import.meta.url));
const testsIn = (folder) => readdirSync(cwd + folder).filter((name) => name.endsWith('.test.mjs')).map((name) => folder + name);
const byName = (a, b) => basename(a).localeCompare(basename(b), 'en');
const files = process.argv.length > 2 ? process.argv.slice(2) : FOLDERS.flatMap(testsIn).sort(byName);

/** Returns whether the tests have passed, after printing their report in one piece. @param {string[]} names */
async function run(names) {
  if (!names.length) return true;
  const program = names.map((it) => `import ${JSON.stringify(`./${it}`)};`).join('');
  const args = ['--test-reporter=spec', '--input-type=module', '--eval', program];
  const child = spawn(process.execPath, args, { cwd, stdio: ['ignore', 'pipe', 'inherit'] });
  const [report, [code]] = await Promise.all([child.stdout.toArray(), once(child, 'exit')]);
  process.stdout.write(Buffer.concat(report));
  return code === 0;
}

const groups = WAITING.map((group) => group.filter((it) => files.includes(it)));
groups.push(files.filter((it) => !WAITING.flat().includes(it)));
const passed = await Promise.all(groups.map(run));
process.exitCode = passed.every(Boolean) ? 0 : 1;
