// A real nginx, and the configurations that the manual has for it.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';

import { eventually } from './demo.mjs';

const MANUAL = readFileSync(new URL('../../../docs/operate/proxy.md', import.meta.url), 'utf8');

/** A configuration of the manual, with the test's own addresses and files. @param {number} index @param {Record<string, string>} own */
export function recipe(index, own) {
  let text = [...MANUAL.matchAll(/```nginx\n(.*?)```/gs)][index][1];
  for (const [shown, replacement] of Object.entries(own)) {
    assert(text.includes(shown), `the manual has no ${shown}`);
    text = text.replaceAll(shown, replacement);
  }
  assert.doesNotMatch(text, /:7104\b/, 'an address of the manual is left');
  return text;
}

/** Starts a program that ends with this process at the latest. @param {string} program @param {string[]} args */
export function background(program, args) {
  const child = spawn(program, args);
  const [exited, kill] = [once(child, 'exit'), () => child.kill('SIGKILL')];
  let log = '';
  child.stderr.on('data', (text) => (log += text));
  process.once('exit', kill);
  return { child, log: () => log, stop: () => (process.off('exit', kill), kill(), exited) };
}

/** Holds 99 ports from `first` on. */
export async function lockPorts() {
  const script = fileURLToPath(new URL('../../../scripts/lib/with-ports', import.meta.url));
  const { child, stop } = background(script, ['sh', '-c', 'echo "$TOMBOLO_BASE_PORT"; exec cat']);
  return { first: Number(`${await once(child.stdout, 'data')}`), stop };
}

/** Runs nginx with this `http` block, and its files in `directory`. @param {string} directory @param {string} http */
export async function startNginx(directory, http) {
  const paths = ['client_body', 'proxy', 'fastcgi', 'scgi', 'uwsgi'].map((it) => `${it}_temp_path ${it};`).join(' ');
  const file = join(directory, 'nginx.conf');
  writeFileSync(file, `daemon off; master_process off; pid pid; error_log stderr; events {} http { access_log off; ${paths}\n${http}}`);
  const nginx = background('nginx', ['-p', directory, '-c', file, '-e', 'stderr']);
  // It writes the file when it listens.
  await eventually(() => nginx.child.exitCode !== null || readFileSync(join(directory, 'pid')));
  assert.equal(nginx.child.exitCode, null, nginx.log());
  return nginx;
}
