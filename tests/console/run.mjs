// Runs the test files that are its arguments, or all, one after the other with one demo.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { readdirSync } from 'node:fs';
import { fileURLToPath } from 'node:url';

import { BASE_PORT, Demo, SHARED } from './demo.mjs';

const cwd = fileURLToPath(new URL('.', import.meta.url));
const files = process.argv.length > 2 ? process.argv.slice(2) : readdirSync(cwd).filter((it) => it.endsWith('.test.mjs'));
const demo = await Demo.start(SHARED);
const args = ['--test', '--test-concurrency=1', '--test-reporter=spec', ...files];
const env = { ...process.env, CONSOLE_DEMO: demo.readyFile, CONSOLE_BASE_PORT: `${BASE_PORT}` };
const [code] = await once(spawn(process.execPath, args, { cwd, env, stdio: 'inherit' }), 'exit');
await demo.stop();
process.exitCode = code ?? 1;
