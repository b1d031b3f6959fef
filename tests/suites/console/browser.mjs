// Starts Chromium: $CHROMIUM_PATH, or the first one on the PATH.
import assert from 'node:assert/strict';
import { existsSync } from 'node:fs';
import { delimiter, join } from 'node:path';

import { chromium } from 'playwright-core';

export function launch() {
  const directories = process.env.PATH.split(delimiter);
  const candidates = ['chromium-headless-shell', 'chromium', 'chromium-browser', 'google-chrome'].flatMap((name) => directories.map((it) => join(it, name)));
  const executablePath = process.env.CHROMIUM_PATH ?? candidates.find(existsSync);
  assert(executablePath, 'no Chromium; run scripts/lib/test-console, or set CHROMIUM_PATH');
  return chromium.launch({ executablePath, args: ['--disable-gpu', '--disable-quic', '--no-proxy-server', '--host-resolver-rules=MAP *.test 127.0.0.1'] });
}
