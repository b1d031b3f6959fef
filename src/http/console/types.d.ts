// The messages of proto/tombolo/v1 as JSON, with the fields that the console uses. 64-bit integers are strings.

export interface Node {
  nodeId: string;
  clientAddress: string;
  httpAddress: string;
  state: string;
  lastSeenSeconds: number;
  version: string;
  clockOffsetSeconds: number;
  clock: string;
  drained: boolean;
  certificateExpireTime?: string;
  certificateProblem: string;
  lowDiskFreeBytes?: string;
  accessControl?: boolean;
}

export interface NodeOverview {
  node: Node;
  shardsLed: number;
  diskFreeBytes?: string;
  startTime?: string;
}

export interface Shard {
  shard: number;
  leaderNodeId: string;
  term: string;
  commitIndex: string;
  voters: string[];
  learners: string[];
  problem: string;
  waitsFor: string;
}

export interface Region {
  name: string;
  number: number;
  local: boolean;
  state: string;
  membership: string;
  incarnation: number;
  level: number;
  clientAddresses: string[];
  labels: Record<string, string>;
  backups?: {
    complete?: { name: string; place: string; beginTime: string; records: string; bytes: string };
    verified?: { name: string; verifyTime: string };
    failed?: { failTime: string; problem: string };
  };
}

export interface Sample {
  time: string;
  writesAtRisk: string;
  lagSeconds: Record<string, number>;
  readsPerSecond: number;
  writesPerSecond: number;
  errorsPerSecond: number;
  conflictsPerSecond: number;
}

export interface NamespaceAtRisk {
  namespace: string;
  writes: string;
  oldestSeconds: number;
  onlyHolder: boolean;
}

export interface Traffic {
  namespace: string;
  peerRegion: string;
  changeBytes: string;
  repairBytes: string;
  reportBytes: string;
  bytesPerSecond: number;
}

export interface Report {
  nodeId: string;
  version: string;
  nodesUp: number;
  nodeCount: number;
  shardsWithLeader: number;
  shardCount: number;
  atRisk?: { writes: string; oldestSeconds: number; namespaces: NamespaceAtRisk[]; unheardRegions: string[] };
  ledgerEntries: string;
  missingShards: number[];
  latest?: Sample;
  nodes: NodeOverview[];
  shards: Shard[];
  traffic: Traffic[];
  history: Sample[];
}

export interface RegionOverview {
  region: Region;
  report?: Report;
  reportAgeSeconds: number;
  reportOutdated: boolean;
  viaRegion: string;
  reportError: string;
}

export interface RegionLink {
  fromRegion: string;
  toRegion: string;
  state: string;
  sinceTime?: string;
  lagSeconds?: number;
  unacknowledgedEvents?: string;
  unacknowledgedBytes?: string;
  lastError: string;
  ageSeconds: number;
}

export interface Problem {
  code: string;
  severity: string;
  subject: { region: string; nodeId: string; shard?: number; peerRegion: string };
  text: string;
  sinceTime?: string;
  runbook: string;
  reporterRegion: string;
}

export interface Overview {
  clusterId: string;
  region: string;
  time: string;
  healthy: boolean;
  summary: string;
  problems: Problem[];
  regions: RegionOverview[];
  links: RegionLink[];
  sampleSeconds: number;
}

export interface Dot {
  region: number;
  incarnation: number;
  seq: string;
}

export interface Keyed {
  key?: string;
  keyBase64?: string;
}

export interface AtRisk {
  writes: (Keyed & { dot: Dot; isDelete: boolean })[];
}

export interface ShardDifferences {
  shard: number;
  samePoint: boolean;
  keys: (Keyed & { here: Dot[]; there: Dot[] })[];
  more: boolean;
}

export interface Link {
  phase: string;
  repairsDone: string;
  lastError: string;
  repair?: { share: number };
}

export interface Tombstones {
  count: string;
  waitsForRegions: string[];
}

export interface Home {
  prefix?: string;
  prefixBase64?: string;
  region: string;
}

export interface Policy {
  regions?: { all: boolean; names: string[] };
  require: Record<string, string>;
  labels: Record<string, string>;
  writes?: { homes: Home[]; elsewhere: string; failover: string };
  onIsolation: string;
  isolationAfter?: string;
  replication?: { priority: string; bytesPerSecond: string; interval?: string };
  defaultTtl?: string;
  maxTtl?: string;
  quota?: { bytes: string; keys: string };
  schema?: { hash: string };
  merge?: { hash: string };
}

export interface Namespace {
  name: string;
  id: number;
  rule: string;
  createTime?: string;
  hold?: string;
  policy?: Policy;
  policyVersion: string;
}

export interface NamespaceSize {
  name: string;
  total?: { keys: string; bytes: string; estimated: boolean };
  notHeld: boolean;
}

export interface RegionProgress {
  region: string;
  version: string;
  stage: string;
  home: boolean;
  open: boolean;
  finished: boolean;
  excluded: boolean;
  waitsFor: string[];
  nodes: { nodeId: string; erased: boolean; blockers: string[] }[];
}

export interface NamespaceStatus {
  regions: RegionProgress[];
  finished: boolean;
  notConfirmed: string[];
}

export interface PolicyVersion {
  version: string;
  policy?: Policy;
  failover?: { fromRegion: string; automatic: boolean; homes: Home[] };
  user: string;
  region: string;
  createTime?: string;
  comment: string;
}
