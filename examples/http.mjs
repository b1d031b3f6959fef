// Uses Tombolo's HTTP API with nothing but Node.js: node examples/http.mjs [http://localhost:7104]

import { randomUUID } from "node:crypto";

const base = `${process.argv[2] ?? "http://localhost:7104"}/v1/kv/default`;
const key = "greeting/node";
const url = `${base}/${encodeURIComponent(key)}`;

/**
 * @param {string} address
 * @param {RequestInit} [options]
 * @returns {Promise<any>} the JSON of the reply
 */
async function call(address, options) {
  const reply = await fetch(address, options);
  const body = await reply.json();
  if (!reply.ok) throw new Error(`${body.reason}: ${body.message}`);
  return body;
}

// With the same Idempotency-Key, a write is safe to repeat.
const headers = { "Idempotency-Key": randomUUID() };
await call(url, { method: "PUT", body: "hello", headers });

const { versions, context } = await call(url);
console.log(versions[0].value.data); // hello

// A compare-and-set: the second attempt fails, because the first one has changed the key.
for (const data of ["hello again", "too late"]) {
  const { committed } = await call(`${base}:commit`, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({
      checks: [{ key, contextCurrent: context }],
      writes: [{ key, put: { data } }],
    }),
  });
  console.log(data, committed); // hello again true; too late false
}
