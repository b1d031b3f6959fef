// Says why a write lost, and what a person decided.
import { Badge } from '../../components.js';
import { duration } from '../../format.js';
import { html } from '../../preact.js';

/** @import { Review, Write } from '../../values/types.js' */

/** A few words for a table, and a sentence. @param {string} cause @param {Write} winner @param {Write} loser */
export function reason(cause, winner, loser) {
  const [won, lost] = [winner.originRegion, loser.originRegion];
  const gap = (Date.parse(winner.writeTime) - Date.parse(loser.writeTime)) / 1000;
  const concurrent = `${won === lost ? `Two clients in region ${won}` : `Regions ${lost} and ${won}`} wrote this key without seeing each other’s write.`;
  switch (cause) {
    case 'CONFLICT_CAUSE_BOUND':
      return { short: 'too many values', long: `The key had more than 16 concurrent values, or more than 3 MiB of them. That of region ${lost} was the oldest.` };
    case 'CONFLICT_CAUSE_DEADLINE':
      return { short: 'hold ended', long: `${concurrent} Nobody chose a value before the hold ended, so the latest won: that of region ${won}.` };
    case 'CONFLICT_CAUSE_EPOCH':
      return { short: 'new home', long: `Region ${lost} was no longer the key’s home after a failover. The new home, ${won}, wins whatever the clocks say.` };
    default:
      if (gap > 0) return { short: `${duration(gap)} later`, long: `${concurrent} The later write wins, and region ${won} wrote ${duration(gap)} later.` };
      return { short: 'tie-break', long: `${concurrent} Both wrote in the same millisecond, so the logical clock and then the dot decided for region ${won}.` };
  }
}

/** A review of a map's field does not record what was written. @param {Review} review @param {boolean} [inMap] */
export const outcome = (review, inMap) =>
  (!inMap && { REVIEW_OUTCOME_KEPT: 'Kept', REVIEW_OUTCOME_RESTORED: 'Put back', REVIEW_OUTCOME_MERGED: 'Merged' }[review.outcome]) || 'Reviewed';

/** @param {{ review?: Review, inMap?: boolean }} props */
export const ReviewBadge = ({ review, inMap }) =>
  review ? html`<${Badge} tone="ok">${outcome(review, inMap)}<//>` : html`<${Badge} tone="warn">To review<//>`;
