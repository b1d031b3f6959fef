// Says why a write lost, and what a person decided.
import { Badge } from '../../components.js';
import { duration } from '../../format.js';
import { html } from '../../preact.js';

/** @import { Review, Version, Write } from '../../types.js' */

export const MERGED = 'CONFLICT_CAUSE_MERGED';

/**
 * A few words for a table, and a sentence.
 * @param {string} cause @param {Version} winner @param {Write} loser @param {{ inField?: boolean, inDocument?: boolean, loserIsDelete?: boolean }} [place]
 */
export function reason(cause, winner, loser, { inField, inDocument, loserIsDelete } = {}) {
  const [won, lost] = [winner.originRegion, loser.originRegion];
  const gap = (Date.parse(winner.writeTime) - Date.parse(loser.writeTime)) / 1000;
  const concurrent = `${won === lost ? `Two clients in region ${won}` : `Regions ${lost} and ${won}`} wrote this ${inField ? 'field' : 'key'} without seeing each other’s write.`;
  switch (cause) {
    case 'CONFLICT_CAUSE_BOUND':
      return { short: 'too many values', long: `The key had more than 16 concurrent values, or more than 3 MiB of them. That of region ${lost} was the oldest.` };
    case 'CONFLICT_CAUSE_DEADLINE':
      return { short: 'hold ended', long: `${concurrent} Nobody chose a value before the hold ended, so the latest won: that of region ${won}.` };
    case 'CONFLICT_CAUSE_EPOCH':
      return { short: 'new home', long: `Region ${lost} was no longer the key’s home after a failover. The new home, ${won}, wins whatever the clocks say.` };
    case 'CONFLICT_CAUSE_BLIND':
      return { short: 'put without context', long: `The key had concurrent values, and a put without a context in region ${won} replaced all of them.` };
    case MERGED:
      return { short: 'merge function', long: `The hold ended while the key had concurrent values. The namespace’s merge function combined them, and region ${won} wrote the result.` };
    default:
      if (gap < 0 && loserIsDelete) return { short: 'written after it', long: `Region ${won} wrote after it had received the deletion, so it wins whatever the clocks say.` };
      // Only an object of a document beats a later value.
      if (gap < 0 || (inDocument && winner.value?.data?.startsWith('{'))) return { short: 'an object', long: `${concurrent} An object wins against any other value, whatever the clocks say.` };
      if (gap > 0) return { short: `${duration(gap)} later`, long: `${concurrent} The later write wins, and region ${won} wrote ${duration(gap)} later.` };
      return { short: 'tie-break', long: `${concurrent} Both wrote in the same millisecond, so the logical clock and then the dot decided for region ${won}.` };
  }
}

/** A field counts as kept even if it was written by hand. @param {Review} review @param {boolean} [inField] */
export const outcome = (review, inField) =>
  /** @type {Record<string, string | false>} */ ({ REVIEW_OUTCOME_KEPT: !inField && 'Kept', REVIEW_OUTCOME_RESTORED: 'Put back', REVIEW_OUTCOME_MERGED: 'Merged' })[review.outcome] || 'Reviewed';

/** @param {{ review?: Review, inField?: boolean }} props */
export const ReviewBadge = ({ review, inField }) =>
  review ? html`<${Badge} tone="ok">${outcome(review, inField)}<//>` : html`<${Badge} tone="warn">To review<//>`;
