// Runs the test files that are its arguments, or all, one after the other with one demo.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { readdirSync } from 'node:fs';
import { fileURLToPath } from 'node:url';

import { BASE_PORT, Demo, SHARED } from './demo.mjs';

const cwd = fileURLToPath(new URL('.', import.meta.url));
const files = process.argv.length > 2 ? process.argv.slice(2) : readdirSync(cwd).filter((it) => it.endsWith('.test.mjs'));

/** Returns whether the tests have passed, after printing their report in one piece. */
async function run(names, env) {
  if (!names.length) return true;
  const args = ['--test', '--test-concurrency=1', '--test-reporter=spec', ...names];
  const child = spawn(process.execPath, args, { cwd, env: { ...process.env, CONSOLE_BASE_PORT: BASE_PORT, ...env }, stdio: ['ignore', 'pipe', 'inherit'] });
  const [report, [code]] = await Promise.all([child.stdout.toArray(), once(child, 'exit')]);
  process.stdout.write(Buffer.concat(report));
  return code === 0;
}

// It has a demo of its own, and mostly waits for elections, so it runs meanwhile.
const isApart = (name) => name === 'outage.test.mjs';
const demo = await Demo.start(SHARED);
const passed = await Promise.all([run(files.filter(isApart)), run(files.filter((it) => !isApart(it)), { CONSOLE_DEMO: demo.readyFile })]);
await demo.stop();
process.exitCode = passed.every(Boolean) ? 0 : 1;
