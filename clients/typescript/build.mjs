// Compiles the package twice: as ES modules, and as CommonJS for `require`, which Jest uses by default.

import { execFileSync } from 'node:child_process';
import { writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';

const [cwd, compiler] = [new URL('.', import.meta.url), createRequire(import.meta.url).resolve('typescript/bin/tsc')];
for (const project of ['tsconfig.json', 'tsconfig.cjs.json']) {
  execFileSync(process.execPath, [compiler, '-p', project], { cwd, stdio: 'inherit' });
}
writeFileSync(new URL('dist/cjs/package.json', cwd), '{"type": "commonjs"}\n');
