//! Executes operations on typed values, as writes of single elements ([`crate::typed`]).
//!
//! Invariants:
//! * Each region's share of a counter is cumulative, and only that region writes it.
//! * An element holds at most one value of each region, even if it is written with old contexts.
//! * Writing a value that does not exceed the present extreme has no effect, even if that extreme
//!   is concurrently deleted in another region.
//! * A share keeps its first deadline, which is no later than those of the other shares. After it, an
//!   addition begins a new count. Only a touch changes it.

pub(super) mod bounded;
pub(super) mod large;
pub(super) mod reversal;

use bytes::Bytes;

use super::{
    ShardState,
    plan::{Plan, Replacement},
};
use crate::{
    command::{
        Extent, WriteResult,
        typed::{Action, ELEMENTS_MAX, Mutation, MutationError, can_expire, permits},
    },
    element::{self, Element, Kind, Part},
    hlc::HybridTime,
    id::Actor,
    ledger::Cause,
    record::{Content, Count, Delta, Eviction, Record, Rule, Sibling},
    typed::{
        SHARES_MAX, Share, extreme, is_more_extreme, is_visible, kind_of, last_deletion,
        latest_assignment, order::ExtremeOrder, share_amount, share_in, touched,
    },
    vector::VersionVector,
};

/// Maximum size of the elements that a write changes, in addition to the size of the request.
pub(super) const ELEMENT_BYTES_MAX: usize = 4 << 20;

/// The number of expired elements that a search for a visible one reads at a time.
const EXPIRED_PER_READ: usize = 64;

/// Plans one mutation. `previous` is the last one that the plan has.
pub(super) fn mutate<S: ShardState>(
    plan: &mut Plan<'_, S>,
    mutation: &Mutation,
    previous: Option<&Mutation>,
) -> Result<Result<WriteResult, MutationError>, S::Error> {
    let rule = plan.rule();
    let expire = mutation.expire;
    if !permits(rule, &mutation.path, &mutation.action)
        || (expire.is_some() && !can_expire(rule, &mutation.action))
    {
        return Ok(Err(MutationError::NotAllowedByRule));
    }
    // One search is enough for all entries of a set.
    let is_checked = |it: &Mutation| {
        it.key == mutation.key
            && it.path == mutation.path
            && it.action.kind() == mutation.action.kind()
    };
    if let (Rule::Map, Some(kind)) = (rule, mutation.action.kind())
        && !previous.is_some_and(is_checked)
        && let Some(found) = conflicting_kind(plan, mutation, kind)?
    {
        return Ok(Err(MutationError::OtherKind(found)));
    }
    let value = |data| Content::Value { data, expire };
    let (part, content) = match &mutation.action {
        Action::Add(amount) if rule == Rule::Bounded => {
            return bounded::add(plan, &mutation.key, *amount, None);
        }
        Action::Restock(it) => return bounded::add(plan, &mutation.key, it.amount, Some(it)),
        Action::Confirm(clearance) => return bounded::confirm(plan, &mutation.key, clearance),
        Action::Give(transfer) => return bounded::give(plan, &mutation.key, transfer),
        Action::Add(amount) => return add(plan, mutation, *amount),
        Action::Touch => return touch(plan, mutation),
        Action::Document(edit) => return super::document::mutate(plan, mutation, Some(edit)),
        Action::Clear if rule == Rule::Json => {
            return super::document::mutate(plan, mutation, None);
        }
        Action::Clear if rule == Rule::Bounded => {
            if !bounded::may_delete(plan, &mutation.key)? {
                return Ok(Err(MutationError::NotAllowedByRule));
            }
            // Only all shares together are empty.
            return clear(plan, &Mutation { context: None, ..mutation.clone() });
        }
        Action::Clear => return clear(plan, mutation),
        Action::Maximum(data) => return write_extreme(plan, mutation, Kind::Max, data),
        Action::Minimum(data) => return write_extreme(plan, mutation, Kind::Min, data),
        Action::Insert(member) => (Part::Member(member.clone()), value(Bytes::new())),
        Action::Remove(member) => (Part::Member(member.clone()), Content::Tombstone),
        Action::Assign(data) => (Part::Whole(Kind::Register), value(data.clone())),
        Action::Enable => (Part::Whole(Kind::Flag), value(Bytes::new())),
        Action::Disable => (Part::Whole(Kind::Flag), Content::Tombstone),
    };
    let kind = part.kind();
    let key = key_of(mutation, part);
    let record = plan.record(&key)?;
    let replacement = replacement(&record, kind, &content, plan.actor(), mutation.context.as_ref());
    let mut written = plan.write(record, key, content, replacement);
    written.conflict &= kind == Kind::Register;
    Ok(Ok(written))
}

fn key_of(mutation: &Mutation, part: Part) -> Bytes {
    Element { key: mutation.key.clone(), path: mutation.path.clone(), part }.to_key()
}

/// The first `count` elements from a key on that are visible at `now`. `read` returns at least so many
/// records from a key on, if there are that many.
///
/// It passes over all expired elements that are not deleted yet, so that writers agree with readers.
pub(super) fn visible_elements<E>(
    mut from: Vec<u8>,
    count: usize,
    now: HybridTime,
    read: impl Fn(&[u8], usize) -> Result<Vec<(Bytes, Record)>, E>,
) -> Result<Vec<(Bytes, Record)>, E> {
    let (mut found, mut limit) = (Vec::new(), count);
    while found.len() < count {
        let held = read(&from, limit)?;
        let next = held.get(limit - 1).map(|(key, _)| [&key[..], &[0]].concat());
        found.extend(held.into_iter().take(limit).filter(|(_, record)| is_visible(record, now)));
        let Some(next) = next else { break };
        (from, limit) = (next, limit.max(EXPIRED_PER_READ));
    }
    found.truncate(count);
    Ok(found)
}

/// The kind of a present field that prevents a write of `kind`, because it has the same path or is
/// above it; `Some(None)` if that field is a map.
fn conflicting_kind<S: ShardState>(
    plan: &Plan<'_, S>,
    Mutation { key, path, .. }: &Mutation,
    kind: Kind,
) -> Result<Option<Option<Kind>>, S::Error> {
    for depth in 1..path.len() {
        // A value instead of a map.
        let parent = element::prefix(key, &path[..depth]);
        let values = [&parent[..], &[element::FIRST_KIND]].concat();
        if let Some((found, _)) = plan.first_element(&values, element::prefix_end(&parent))? {
            return Ok(Some(kind_of(&found)));
        }
    }
    let field = element::prefix(key, path);
    let same_kind = element::kind_prefix(key, path, kind);
    let mut first = plan.first_element(&field, Some(same_kind.clone()))?;
    if first.is_none()
        && let Some(after) = element::prefix_end(&same_kind)
    {
        first = plan.first_element(&after, element::prefix_end(&field))?;
    }
    Ok(first.map(|(found, _)| {
        let is_value = Element::from_key(&found).is_some_and(|it| it.path.len() == path.len());
        kind_of(&found).filter(|_| is_value)
    }))
}

/// The siblings that a write of an element removes: those that `context` has seen and, if it writes
/// a value, those of the region itself. Assignments of a register that readers never saw, or that
/// the context has not seen, are lost, and are recorded in the ledger.
fn replacement(
    record: &Record,
    kind: Kind,
    content: &Content,
    local: Actor,
    context: Option<&VersionVector>,
) -> Replacement {
    let seen = record.superseded_by(context);
    let is_own = |held: &Sibling| content.is_present() && held.dot.actor == local;
    let shown = latest_assignment(record).map(|(held, _)| held).filter(|_| kind == Kind::Register);
    let is_lost = |held: &Sibling| {
        shown.is_some_and(|shown| {
            let is_shown = held.dot == shown.dot || held.is_duplicate_of(shown);
            !is_shown || !seen.contains(&held.dot)
        })
    };
    let removed = record.siblings().iter().filter(|it| seen.contains(&it.dot) || is_own(it));
    let (lost, replaced): (Vec<&Sibling>, Vec<&Sibling>) = removed.partition(|it| is_lost(it));
    let dots = |siblings: Vec<&Sibling>| siblings.into_iter().map(|held| held.dot).collect();
    Replacement { supersedes: dots(replaced), evicted: Eviction::new(dots(lost), Cause::Rule) }
}

fn add<S: ShardState>(
    plan: &mut Plan<'_, S>,
    mutation: &Mutation,
    amount: i64,
) -> Result<Result<WriteResult, MutationError>, S::Error> {
    let shares = element::kind_prefix(&mutation.key, &mutation.path, Kind::Counter);
    let held = plan.elements(&shares, element::prefix_end(&shares), SHARES_MAX)?;
    let now = plan.time();
    let live = held.iter().map(|(_, record)| record).filter(|record| is_visible(record, now));
    let before: i128 = live.clone().map(share_amount).sum();
    let Some(sum) = sum_after(before, amount) else { return Ok(Err(MutationError::Overflow)) };
    let key = key_of(mutation, Part::Share(plan.actor()));
    let record = plan.record(&key)?;
    let dot = plan.next_dot();
    let mut share = share_in(&record).filter(|_| is_visible(&record, now)).unwrap_or_else(|| {
        let count = Count { since: dot.seq, total: 0 };
        Share { dot, count, reversals: Vec::new(), expire: None }
    });
    let deadlines = live.filter_map(|record| share_in(record)?.expire);
    share.expire = share.expire.or_else(|| deadlines.chain(mutation.expire).min());
    let Some(total) = share.count.total.checked_add(amount) else {
        return Ok(Err(MutationError::Overflow));
    };
    share.count.total = total;
    let written = write_share(plan, record, key, share);
    Ok(Ok(WriteResult { sum: Some(sum), conflict: false, ..written }))
}

/// Changes no total, so that concurrent additions, deletions and touches keep their effect on the sum.
fn touch<S: ShardState>(
    plan: &mut Plan<'_, S>,
    mutation: &Mutation,
) -> Result<Result<WriteResult, MutationError>, S::Error> {
    let Some(expire) = mutation.expire else { return Ok(Err(MutationError::NotAllowedByRule)) };
    let shares = element::kind_prefix(&mutation.key, &mutation.path, Kind::Counter);
    let mut last = None;
    for (key, record) in plan.visible_elements(&shares, element::prefix_end(&shares), SHARES_MAX)? {
        let Some(share) = share_in(&record) else { continue };
        let is_touch = |it: &&Sibling| matches!(it.content, Content::CounterDeadline { .. });
        let supersedes = record.siblings().iter().filter(is_touch).map(|it| it.dot).collect();
        let content = Content::CounterDeadline { since: share.count.since, expire };
        last = Some(plan.write(
            record,
            key,
            content,
            Replacement { supersedes, ..Replacement::default() },
        ));
    }
    Ok(last.map(|it| WriteResult { conflict: false, ..it }).ok_or(MutationError::Absent))
}

/// The sum that an addition returns; `None` if it overflows.
fn sum_after(before: i128, amount: i64) -> Option<i64> {
    let after = before + i128::from(amount);
    // Concurrent additions may have exceeded the range. Steps towards it are allowed.
    let nearest = if after < 0 { i64::MIN } else { i64::MAX };
    i64::try_from(after).ok().or((after.abs() < before.abs()).then_some(nearest))
}

/// Writes the region's own share of a counter; `record` is the present one.
fn write_share<S: ShardState>(
    plan: &mut Plan<'_, S>,
    record: Record,
    key: Bytes,
    Share { count, mut reversals, expire, .. }: Share,
) -> WriteResult {
    // A deletion or touch is kept as long as it applies to this count.
    let deletion = last_deletion(&record, count.since);
    reversals.retain(|it| deletion.as_ref().is_none_or(|deletion| deletion.upto < it.seq));
    let dots =
        record.siblings().iter().filter(|held| touched(held, count).is_none()).map(|held| held.dot);
    let supersedes = dots.filter(|dot| deletion.as_ref().is_none_or(|it| it.dot != *dot)).collect();
    let replacement = Replacement { supersedes, ..Replacement::default() };
    plan.write(record, key, Content::Count { count, reversals, expire }, replacement)
}

/// An addition to a counter by a change of another region.
pub(super) struct Addition {
    /// The user's key.
    pub(super) key: Bytes,
    path: Vec<Bytes>,
    pub(super) amount: i64,
}

impl Addition {
    /// The key of an actor's share of the same counter.
    pub(super) fn share_of(&self, actor: Actor) -> Bytes {
        Element { key: self.key.clone(), path: self.path.clone(), part: Part::Share(actor) }
            .to_key()
    }
}

/// Appends the addition of a delta, if it is one; `record` is the record before it.
pub(super) fn collect_addition(additions: &mut Vec<Addition>, record: &Record, delta: &Delta) {
    let Some(Element { key, path, part: Part::Share(actor) }) = Element::from_key(&delta.key)
    else {
        return;
    };
    match &delta.sibling.content {
        // A repair has already copied it, together with later additions.
        Content::Count { .. } if record.context().covers(delta.sibling.dot) => {}
        Content::Count { count, .. } => {
            let share = share_in(record).filter(|share| share.count.since == count.since);
            // If the share is deleted, the last total that the deletion had seen.
            let before = share.map(|share| share.count.total);
            let before = before.or_else(|| last_deletion(record, count.since).map(|it| it.total));
            if let Some(amount) = count.total.checked_sub(before.unwrap_or(0)) {
                additions.push(Addition { key, path, amount });
            }
        }
        // The same change deletes its earlier addition.
        Content::CounterTombstone { .. } if actor == delta.sibling.dot.actor => {
            additions.retain(|it| (&it.key, &it.path) != (&key, &path));
        }
        Content::CounterTombstone { .. }
        | Content::CounterDeadline { .. }
        | Content::Value { .. }
        | Content::Tombstone
        | Content::Expired { .. }
        | Content::Root { .. }
        | Content::Restated { .. }
        | Content::Removed => {}
    }
}

/// Raises a maximum or lowers a minimum.
fn write_extreme<S: ShardState>(
    plan: &mut Plan<'_, S>,
    mutation: &Mutation,
    kind: Kind,
    data: &Bytes,
) -> Result<Result<WriteResult, MutationError>, S::Error> {
    let key = key_of(mutation, Part::Whole(kind));
    let record = plan.record(&key)?;
    let order = ExtremeOrder::at_level(plan.level());
    let present = extreme(&record, kind, order);
    if present.is_some_and(|(_, present)| order.misjudges(data, present)) {
        return Ok(Err(MutationError::Incomparable));
    }
    if let Some((held, present)) = present
        && !is_more_extreme(kind, data, present, order)
    {
        let (dot, time, context) = (held.dot, held.time, VersionVector::new());
        return Ok(Ok(WriteResult { dot, time, context, conflict: false, sum: None }));
    }
    let content = Content::value(data.clone());
    let replacement = replacement(&record, kind, &content, plan.actor(), mutation.context.as_ref());
    let written = plan.write(record, key, content, replacement);
    Ok(Ok(WriteResult { conflict: false, ..written }))
}

/// Deletes a value, or a field and all fields under it.
fn clear<S: ShardState>(
    plan: &mut Plan<'_, S>,
    mutation: &Mutation,
) -> Result<Result<WriteResult, MutationError>, S::Error> {
    let Some(held) = elements_to_clear(plan, mutation)? else {
        return Ok(Err(MutationError::TooManyElements));
    };
    if let Some(last) = delete_elements(plan, held, mutation.context.as_ref()) {
        return Ok(Ok(WriteResult { conflict: false, ..last }));
    }
    // A deletion is an event even if there is nothing to delete.
    let part = match Kind::of_rule(plan.rule()) {
        Some(Kind::Set) => Part::Member(Bytes::new()),
        Some(Kind::Counter) => Part::Whole(Kind::Flag),
        kind => Part::Whole(kind.unwrap_or(Kind::Register)),
    };
    let key = key_of(mutation, part);
    let record = plan.record(&key)?;
    Ok(Ok(plan.write(record, key, Content::Tombstone, Replacement::default())))
}

type Elements = Vec<(Bytes, Record)>;

/// `None` if there are too many.
fn elements_to_clear<S: ShardState>(
    plan: &mut Plan<'_, S>,
    mutation: &Mutation,
) -> Result<Option<Elements>, S::Error> {
    if plan.extent() != Extent::Normal {
        let part = large::first_part(plan, mutation)?;
        if part.is_last {
            return Ok(Some(part.elements));
        }
        plan.first_part = Some(part.elements);
        return Ok(None);
    }
    let prefix = element::prefix(&mutation.key, &mutation.path);
    let end = element::prefix_end(&prefix);
    let mut held = plan.elements(&prefix, end.clone(), ELEMENTS_MAX + 1)?;
    if held.len() > ELEMENTS_MAX {
        // The regions that wrote the expired ones delete them.
        held = plan.visible_elements(&prefix, end, ELEMENTS_MAX + 1)?;
    }
    Ok((held.len() <= ELEMENTS_MAX).then_some(held))
}

/// Deletes what `context` has seen of these elements, and returns the last write.
fn delete_elements<S: ShardState>(
    plan: &mut Plan<'_, S>,
    held: Elements,
    context: Option<&VersionVector>,
) -> Option<WriteResult> {
    let mut last = None;
    for (key, record) in held {
        let content = match share_in(&record) {
            // The part of a share that the context has seen is unknown, so all of it is kept.
            Some(Share { dot, .. }) if context.is_some_and(|seen| !seen.covers(dot)) => {
                continue;
            }
            Some(share) => share.into_deletion(plan.rule()),
            None => Content::Tombstone,
        };
        let replacement = match (&content, kind_of(&key)) {
            (Content::CounterTombstone { .. }, _) | (_, None) => {
                Replacement { supersedes: record.superseded_by(None), ..Replacement::default() }
            }
            (_, Some(kind)) => replacement(&record, kind, &content, plan.actor(), context),
        };
        if !(replacement.supersedes.is_empty() && replacement.evicted.dots.is_empty()) {
            last = Some(plan.write(record, key, content, replacement));
        }
    }
    last
}
