// The messages about keys and values, as JSON. See proto/tombolo/v1.

export type Keyed = { key?: string; keyBase64?: string };
export type Dot = { region: number; incarnation: number; seq: string };
export type Value = {
  data?: string;
  dataBase64?: string;
  counter?: string;
  saturated?: boolean;
  flag?: boolean;
  set?: { elements?: string[]; elementsBase64?: string[]; expireTimes?: string[] };
  map?: { fields: { name: string; value: Value; dataType?: string; expireTime?: string }[] };
};
export type Write = { dot: Dot; originRegion: string; writeTime: string; hybridTime: string };
export type Version = Write & { value?: Value; expireTime?: string };
export type Entry = Keyed & {
  versions: Version[];
  context: string;
  partial?: boolean;
  settleTime?: string;
  nextElementToken?: string;
  merged?: { value?: Value; deleted: boolean };
  mergeError?: { reason: string; message: string };
};
export type Element = { fieldPath: string[]; kind: string; member?: string; memberBase64?: string; shareRegion: string; shareTotal: string };

export type Review = { outcome: string; reviewTime: string };
export type Conflict = Keyed & {
  id: string;
  winner: Version;
  loser: Version;
  resolveTime: string;
  cause: string;
  loserIsDelete: boolean;
  fieldPath: string[];
  review?: Review;
};
export type ConflictDetails = { conflict: Conflict; current: Version[]; context: string; rule: string; unreachable: string[] };
export type ConflictStats = { winnerRegion: string; loserRegion: string; count: string; reviewedCount: string; newestTime: string };
export type OpenConflict = Entry & { sinceTime: string };
export type LateWrite = Keyed & { version: Version; effect: string; conflictId: string };

export type HistoryWrite = Version & {
  kind: string;
  valueBytes: string;
  valueTruncated: boolean;
  state: string;
  supersedes: Dot[];
  overwrittenBy?: Write;
  lostTo?: Write;
  cause: string;
  conflictId: string;
  review?: Review;
  element?: Element;
};
export type History = {
  writes: HistoryWrite[];
  nextPageToken: string;
  complete: boolean;
  completeSince?: string;
  rule: string;
  region: string;
  unreachable: string[];
};

export type Change = Keyed &
  Write & {
    kind: string;
    version?: Version;
    element?: Element;
    fields?: Change[];
    conflict?: { lostTo?: Dot; ledgerId: string; beat: { ledgerId: string }[]; beside: Dot[] };
  };
