//! Counters. Their sum is that of the kept additions which no kept deletion has seen.
//!
//! A write has the total of its region's share, so an addition is the difference to the record before it.
//!
//! A deadline belongs to a whole *count*: the additions to a share from its beginning until it expires or is deleted.
//! Other writes may have begun, ended or touched a count. So the replay makes the counts of the kept additions again.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use tombolo_core::{
    Actor, Content, Dot, HybridTime, Record, VersionVector,
    element::Element,
    record::{Delta, Reversal},
    stamp::Purpose,
    typed::{Assembly, Value},
};

use super::{Class, Event, LACKS_INTENT, deadline_in, seen_before, timeline::Timeline};

const DELETED_IN_BACKUP: &str =
    "a deletion that was on its way during the backup has deleted a part of it";

#[derive(Default)]
struct KeptCount {
    /// The last addition to an earlier count.
    follows: u64,
    /// By the additions that have written them. A touch takes precedence.
    deadlines: BTreeMap<u64, HybridTime>,
    /// A deletion ends the touches that it has seen.
    touches: Timeline<Option<HybridTime>>,
}

/// Its numbers are those of its owner's writes.
#[derive(Default)]
struct KeptShare {
    additions: BTreeMap<u64, i128>,
    /// The additions of which the backup has only the sum, except for the last.
    summed: Range<u64>,
    /// By their first additions.
    counts: BTreeMap<u64, KeptCount>,
    /// Up to which addition kept deletions have deleted it.
    deleted: Timeline<u64>,
    /// The additions that are not kept.
    others: BTreeSet<u64>,
    /// The last addition that any deletion has deleted.
    last_deleted: u64,
}

#[derive(Default)]
pub(super) struct Counter {
    shares: BTreeMap<Actor, KeptShare>,
    /// All its writes so far, and their deadlines in milliseconds.
    writes: VersionVector,
    deadlines: BTreeSet<u64>,
}

/// What a write adds to the share that has this record.
pub(super) fn amount(record: &Record, write: &Delta) -> i128 {
    let Content::Count { count, .. } = write.sibling.content else { return 0 };
    let totals = record.siblings().iter().filter_map(|held| match held.content {
        Content::Count { count: before, .. } if before.since == count.since => {
            Some((u64::MAX, before.total))
        }
        Content::CounterTombstone { count: before, upto, .. } if before.since == count.since => {
            Some((upto, before.total))
        }
        _ => None,
    });
    i128::from(count.total) - totals.max().map_or(0, |(_, total)| i128::from(total))
}

/// The sum and the deadline of some shares; `None` if readers see none.
pub(super) fn sum_of<'a>(
    shares: impl IntoIterator<Item = (Element, &'a Record)>,
    now: HybridTime,
) -> Option<(i128, Option<HybridTime>)> {
    let (mut assembly, mut part) = (None, None);
    for (element, record) in shares {
        assembly
            .get_or_insert_with(|| Assembly::at_depth(element.path.len()).at_time(now))
            .add(&element, record);
        part = Some(element.part);
    }
    let (mut assembly, part) = assembly.zip(part)?;
    let deadline = assembly.take_deadlines().of_part(&part);
    if let Value::Counter(sum) = assembly.finish().pop()? { Some((sum, deadline)) } else { None }
}

fn upto(deletions: &Timeline<u64>, seen: &VersionVector) -> u64 {
    deletions.seen_by(seen).into_iter().max().unwrap_or(0)
}

impl KeptShare {
    /// The first addition and the deadline of the count that a region has at a time, if it has `seen` these writes.
    fn count(
        &self,
        owner: Actor,
        seen: &VersionVector,
        time: HybridTime,
    ) -> Option<(u64, Option<HybridTime>)> {
        let known = seen.get(owner);
        let (&since, count) = self.counts.range(..=known).next_back()?;
        let last = self.additions.range(since..=known).next_back().map_or(since, |(&seq, _)| seq);
        let given = count.deadlines.range(..=known).next_back().map(|(_, &deadline)| deadline);
        let deadline = count.touches.seen_by(seen).into_iter().flatten().max().or(given);
        (upto(&self.deleted, seen) < last && deadline.is_none_or(|deadline| time < deadline))
            .then_some((since, deadline))
    }

    fn add(&mut self, seq: u64, amount: i128, is_first: bool, deadline: Option<HybridTime>) {
        if is_first || self.counts.is_empty() {
            let follows = self.additions.last_key_value().map_or(0, |(&seq, _)| seq);
            self.counts.insert(seq, KeptCount { follows, ..KeptCount::default() });
        }
        if let Some(count) = self.counts.values_mut().next_back() {
            let last = count.deadlines.values().next_back().copied();
            count.deadlines.extend(deadline.filter(|_| deadline != last).map(|new| (seq, new)));
        }
        *self.additions.entry(seq).or_default() += amount;
    }

    /// The reversal of a duplicate shares the fate of that addition, which belongs to the actual count that begins at `since`.
    fn reverse(
        &mut self,
        reversal: &Reversal,
        since: u64,
        has_seen_other: bool,
    ) -> Result<(), &'static str> {
        // It names the beginning of the addition's change, or only the last deletion before it.
        let first = reversal.added_seq.max(since);
        let kept = self.additions.range(first..).map(|(&seq, _)| seq).take(2);
        let candidates =
            BTreeSet::from_iter(kept.chain(self.others.range(first..).copied().take(2)));
        if has_seen_other && reversal.added_seq <= self.last_deleted + 1 && candidates.len() > 1 {
            return Err("the region has reverted a repeated addition, which may be a selected one");
        }
        if let Some(amount) = candidates.first().and_then(|seq| self.additions.get_mut(seq)) {
            *amount -= i128::from(reversal.amount);
        }
        Ok(())
    }

    fn delete(&mut self, dot: Dot, seen: &VersionVector, last: u64) {
        if upto(&self.deleted, seen) < last {
            self.deleted.add(dot, seen, last);
            if let Some((_, count)) = self.counts.range_mut(..=last).next_back() {
                count.touches.add(dot, seen, None);
            }
        }
    }
}

impl Counter {
    pub(super) fn begin_with(&mut self, element: &Element, record: &Record) {
        let last = record.siblings().iter().rfind(|held| held.content.is_present());
        if let Some((held, (amount, deadline))) =
            last.zip(sum_of([(element.clone(), record)], HybridTime::ZERO))
            && let Content::Count { count, .. } = held.content
        {
            let share = self.shares.entry(held.dot.actor).or_default();
            share.add(count.since, 0, true, deadline);
            share.add(held.dot.seq, amount, false, deadline);
            share.summed = count.since..held.dot.seq;
            // The record does not keep all of its deletions.
            share.last_deleted = held.dot.seq;
            self.writes.add(held.dot);
            self.deadlines.extend(deadline.map(HybridTime::physical_ms));
        }
    }

    /// Adds a write of the share that belongs to `owner`. `has_seen_other`: a write that is not kept. Fails if the
    /// result is unknown.
    pub(super) fn add(
        &mut self,
        event: &Event,
        (owner, delta): (Actor, &Delta),
        mut amount: i128,
        class: Class,
        has_seen_other: bool,
    ) -> Result<(), &'static str> {
        let write = &delta.sibling;
        let seen = seen_before(event, write.dot);
        self.writes.add(write.dot);
        let share = self.shares.entry(owner).or_default();
        if let Content::CounterTombstone { upto, .. } = write.content {
            share.last_deleted = share.last_deleted.max(upto);
        }
        match (&write.content, class) {
            (Content::Count { count, reversals, expire }, Class::Kept) => {
                let is_upkeep = event.purpose == Purpose::Upkeep;
                let is_new =
                    |own: &&Reversal| is_upkeep && own.seq == write.dot.seq && own.amount != 0;
                for reversal in reversals.iter().filter(is_new) {
                    amount += i128::from(reversal.amount);
                    share.reverse(reversal, count.since, has_seen_other)?;
                }
                if amount != 0 || !is_upkeep {
                    let (is_first, deadline) = match has_seen_other {
                        true => self.place_addition(event, owner, delta)?,
                        false => (count.since == write.dot.seq, *expire),
                    };
                    let share = self.shares.entry(owner).or_default();
                    share.add(write.dot.seq, amount, is_first, deadline);
                }
            }
            (Content::Count { .. }, _) => _ = share.others.insert(write.dot.seq),
            (&Content::CounterTombstone { upto, .. }, Class::Kept) => {
                if share.summed.contains(&upto) {
                    return Err(DELETED_IN_BACKUP);
                }
                share.delete(write.dot, &seen, upto);
            }
            (&Content::CounterTombstone { upto, .. }, Class::Expiry)
                if share.count(owner, &seen, event.made).is_none() =>
            {
                share.delete(write.dot, &seen, upto);
            }
            (&Content::CounterDeadline { expire, .. }, Class::Kept) => {
                for (&actor, share) in &mut self.shares {
                    if let Some((since, _)) = share.count(actor, &seen, event.made) {
                        let count = share.counts.entry(since).or_default();
                        count.touches.add(write.dot, &seen, Some(expire));
                    }
                }
            }
            _ => {}
        }
        self.deadlines.extend(deadline_in(&write.content).map(HybridTime::physical_ms));
        Ok(())
    }

    /// Whether a kept addition would have begun a count, and the deadline of its count.
    fn place_addition(
        &self,
        event: &Event,
        owner: Actor,
        write: &Delta,
    ) -> Result<(bool, Option<HybridTime>), &'static str> {
        let seen = seen_before(event, write.sibling.dot);
        let found =
            BTreeMap::from_iter(self.shares.iter().filter_map(|(&actor, share)| {
                Some((actor, share.count(actor, &seen, event.made)?.1))
            }));
        if let Some(&Some(deadline)) = found.get(&owner) {
            return Ok((false, Some(deadline)));
        }
        let own = match (event.intent_of(write), write.sibling.content.expire()) {
            (Some(intent), _) => intent.deadline,
            // It has found that deadline, which hides its own.
            (None, Some(written)) if self.deadlines.contains(&written.physical_ms()) => {
                return Err(LACKS_INTENT);
            }
            (None, written) => written,
        };
        Ok((!found.contains_key(&owner), found.values().flatten().copied().chain(own).min()))
    }

    /// For a kept deletion of the whole counter. It keeps each share whose last addition its context does not cover.
    pub(super) fn clear(
        &mut self,
        event: &Event,
        dot: Dot,
        context: Option<&VersionVector>,
    ) -> Result<(), &'static str> {
        let seen = seen_before(event, dot);
        self.writes.add(dot);
        for (&owner, share) in &mut self.shares {
            let known = seen.get(owner);
            if share.summed.contains(&known) {
                return Err(DELETED_IN_BACKUP);
            }
            if let Some((&last, _)) = share.additions.range(..=known).next_back()
                && context.is_none_or(|context| last <= context.get(owner))
            {
                share.delete(dot, &seen, last);
            }
        }
        Ok(())
    }

    /// The sum and the deadline of each share that the kept writes make.
    pub(super) fn target(&self, now: HybridTime) -> Vec<(i128, Option<HybridTime>)> {
        let shares = self.shares.iter().filter_map(|(&owner, share)| {
            let (since, deadline) = share.count(owner, &self.writes, now)?;
            let ended = share.counts[&since].follows.max(upto(&share.deleted, &self.writes));
            let amounts = share.additions.range(ended + 1..).map(|(_, amount)| amount);
            Some((amounts.sum(), deadline))
        });
        shares.collect()
    }
}
