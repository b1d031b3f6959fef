//! Reverses additions to a counter that another region has made, too.
//!
//! A deletion that had seen an addition, but not its reversal, must not subtract it again. So a share lists
//! each reversal until no such deletion can arrive. Every write of the share has that list, so further
//! reversals wait while it is full.
//!
//! The list also tells other regions what an ended region has not reversed. So an entry with the amount 0 stands
//! for the reversals whose additions it no longer names.

use bytes::Bytes;

use super::{Addition, write_share};
use crate::{
    command::OwnAddition,
    execute::{ShardState, plan::Plan},
    level,
    record::{Record, Reversal},
    typed::{last_deletion, share_in},
};

/// Maximum length of the list.
const REVERSALS_MAX: usize = 256;
/// A list up to this length is not worth a write that shortens it.
const REVERSALS_KEPT: usize = 32;

/// Reverses additions to the region's own share, and sets their amounts to 0. Returns false if it must be
/// called again with a later [`stable`](crate::command::Reverse::stable).
pub(in crate::execute) fn reverse<S: ShardState>(
    plan: &mut Plan<'_, S>,
    key: &Bytes,
    additions: Vec<&mut OwnAddition>,
    stable: u64,
) -> Result<bool, S::Error> {
    let record = plan.record(key)?;
    let Some(mut share) = share_in(&record) else { return Ok(true) };
    let deleted = last_deletion(&record, share.count.since).map_or(0, |it| it.upto);
    let mut list = List { entries: Vec::new(), deleted, stable, last_dropped: 0 };
    for &reversal in &share.reversals {
        list.add(reversal);
    }
    let mut has_changed = list.entries.len().max(REVERSALS_KEPT)
        < share.reversals.iter().filter(|reversal| reversal.added_seq != 0).count();
    for addition in additions {
        let OwnAddition { seq: added_seq, amount, .. } = *addition;
        let counts = amount != 0 && share.count.since <= added_seq && deleted < added_seq;
        // If the total would overflow, the addition is not reversed.
        if let Some(total) = share.count.total.checked_sub(amount).filter(|_| counts) {
            if REVERSALS_MAX <= list.entries.len() {
                break;
            }
            list.add(Reversal { added_seq, seq: plan.next_dot().seq, amount });
            (share.count.total, has_changed) = (total, true);
        }
        addition.amount = 0;
    }
    let is_finished = list.entries.len() <= REVERSALS_KEPT;
    if has_changed {
        // A new leader may write at an earlier level for a moment.
        let has_marker = share.reversals.iter().any(|reversal| reversal.added_seq == 0);
        share.reversals = list.entries;
        if 0 < list.last_dropped && (has_marker || level::STAND_INS <= plan.level()) {
            share.reversals.push(Reversal { added_seq: 0, seq: list.last_dropped, amount: 0 });
        }
        write_share(plan, record, key.clone(), share);
    }
    Ok(is_finished)
}

/// Whether it is certain that a share still has an addition of the change that begins with the write `first`. This
/// region has made it `offset` writes into its own change. Unless it `is_alone` there, the other region's offset can differ.
pub(in crate::execute) fn counts(record: &Record, first: u64, offset: u64, is_alone: bool) -> bool {
    let Some(share) = share_in(record) else { return false };
    let deleted = last_deletion(record, share.count.since).map_or(0, |deletion| deletion.upto);
    let may_reverse = |reversal: &Reversal| match reversal.added_seq {
        0 => first < reversal.seq,
        added => added == first || (first < added && !is_alone),
    };
    share.count.since <= first + offset
        && (deleted + 1..=share.dot.seq).contains(&first)
        && !share.reversals.iter().any(may_reverse)
}

/// The reversals of a share. Those that no deletion can tell apart have one entry.
struct List {
    entries: Vec<Reversal>,
    /// The last write that a deletion has seen.
    deleted: u64,
    /// Every deletion that can still arrive has seen the writes up to this one.
    stable: u64,
    /// The last reversal of an undeleted addition that no entry names any more.
    last_dropped: u64,
}

impl List {
    fn add(&mut self, mut new: Reversal) {
        let Self { deleted, stable, .. } = *self;
        let is_deleted = new.added_seq <= deleted;
        if new.seq <= deleted {
            return;
        }
        if (new.added_seq, new.amount) == (0, 0) || (new.seq <= stable && !is_deleted) {
            self.last_dropped = self.last_dropped.max(new.seq);
            return;
        }
        if new.added_seq <= stable {
            self.last_dropped = self.last_dropped.max(if is_deleted { 0 } else { new.seq });
            new.added_seq = if is_deleted { deleted } else { deleted + 1 };
        }
        if new.seq <= stable {
            new.seq = deleted + 1;
        }
        let is_same = |it: &&mut Reversal| (it.added_seq, it.seq) == (new.added_seq, new.seq);
        if let Some(same) = self.entries.iter_mut().rfind(is_same)
            && let Some(sum) = same.amount.checked_add(new.amount)
        {
            same.amount = sum;
        } else {
            self.entries.push(new);
        }
    }
}

/// Reverses an addition that this region has made below release level 3, by a change with the sequence
/// numbers `first` to `last`. It drops all but the latest reversals.
pub(in crate::execute) fn reverse_without_trail<S: ShardState>(
    plan: &mut Plan<'_, S>,
    addition: &Addition,
    (first, last): (u64, u64),
) -> Result<(), S::Error> {
    let (key, amount) = (addition.share_of(plan.actor()), addition.amount);
    let record = plan.record(&key)?;
    let Some(mut share) = share_in(&record) else { return Ok(()) };
    let Some(total) = share.count.total.checked_sub(amount) else { return Ok(()) };
    let deleted = last_deletion(&record, share.count.since).map_or(0, |it| it.upto);
    if share.count.since > last || deleted >= first {
        return Ok(());
    }
    share.count.total = total;
    share.reversals.push(Reversal { added_seq: first, seq: plan.next_dot().seq, amount });
    share.reversals.drain(..share.reversals.len().saturating_sub(REVERSALS_KEPT));
    write_share(plan, record, key, share);
    Ok(())
}
