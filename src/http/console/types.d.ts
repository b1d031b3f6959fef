// The messages of the API as JSON. tests/suites/console/generate-types.mjs generates them from the OpenAPI document.
import type { GetResponse, HistoryReference, KeyResult } from '../../../tests/suites/console/generated/messages.js';

export type * from '../../../tests/suites/console/generated/messages.js';
export type {
  ConflictReview as Review,
  GetConflictResponse as ConflictDetails,
  GetHistoryResponse as History,
  GetNamespaceStatusResponse as NamespaceStatus,
  GetOverviewResponse as Overview,
  NamespacePolicy as Policy,
  NamespaceTraffic as Traffic,
  RegionReport as Report,
} from '../../../tests/suites/console/generated/messages.js';

/** Any message that has a key. */
export type Keyed = Pick<KeyResult, 'key' | 'keyBase64'>;
/** Any message that names a write. */
export type Write = HistoryReference;
/** A key with its values, read alone or in a list. */
export type Entry = KeyResult & Pick<GetResponse, 'nextElementToken'>;
