// Writes generated/messages.d.ts, the types of the API's messages, from the OpenAPI document.
import assert from 'node:assert/strict';
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';

import { compile } from 'json-schema-to-typescript';

/**
 * In the document, every field that is a message or a time is optional. The console relies on these.
 * @type {Record<string, string[]>}
 */
const ALWAYS_SET = {
  AtRiskWrite: ['dot'],
  Change: ['dot', 'writeTime'],
  ClusterEvent: ['time'],
  CompleteBackup: ['beginTime'],
  Conflict: ['winner', 'loser', 'resolveTime'],
  ConflictReview: ['reviewTime'],
  ConflictStats: ['newestTime'],
  FailedBackup: ['failTime'],
  GetConflictResponse: ['conflict'],
  GetLoadResponse: ['time'],
  GetOverviewResponse: ['time'],
  HistoryReference: ['dot', 'writeTime'],
  HistoryWrite: ['dot', 'writeTime'],
  LateWrite: ['version'],
  ListEventsResponse: ['time'],
  LoadSample: ['time'],
  MapField: ['value'],
  NodeOverview: ['node'],
  OpenConflict: ['sinceTime'],
  Problem: ['subject'],
  RegionOverview: ['region'],
  Sample: ['time'],
  SlowCall: ['time'],
  VerifiedBackup: ['verifyTime'],
  Version: ['dot', 'writeTime'],
};

/** @param {string} _ @param {any} schema */
function simplify(_, schema) {
  // Beside a description, a reference would become a copy of its type.
  if (schema?.$ref) return { $ref: schema.$ref.replace('components/schemas', '$defs') };
  // The console treats all floating-point fields as numbers. JSON has text for those that are not finite.
  if (schema?.anyOf?.[1]?.enum?.includes('NaN')) return { type: 'number', description: schema.description };
  return schema;
}

const text = readFileSync(new URL('../../../docs/reference/openapi.json', import.meta.url), 'utf8');
const { schemas } = JSON.parse(text, simplify).components;
for (const [name, fields] of Object.entries(ALWAYS_SET)) {
  for (const field of fields) assert(schemas[name]?.properties[field], `the document has no ${name}.${field}`);
  schemas[name].required = [...(schemas[name].required ?? []), ...fields];
}
const options = { additionalProperties: false, unreachableDefinitions: true, format: false };
const types = await compile({ type: 'object', $defs: schemas }, 'Messages', options);
mkdirSync(new URL('generated', import.meta.url), { recursive: true });
writeFileSync(new URL('generated/messages.d.ts', import.meta.url), types);
