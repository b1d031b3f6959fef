//! Executes operations on bounded counters ([`crate::bounded`]). Each writes only the region's own share,
//! and the marks of restocks before it.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::sum_after;
use crate::{
    bounded::{
        Counter, Share, Shortfall, Transfer, is_present,
        restock::{Clearance, Mark, PENDING_MAX, Pending, Restock},
        share_keys,
    },
    command::{
        WriteResult,
        typed::{Action, Mutation, MutationError},
    },
    element::{Element, Part},
    execute::{
        ShardState,
        plan::{Plan, Replacement},
        repair::fold_in_values,
    },
    hlc::HybridTime,
    id::{Dot, NamespaceId},
    ledger::Cause,
    members::Members,
    policy::{Epoch, Recorded},
    record::{Content, Count, DroppedSibling, Sibling},
    request::{RequestKey, RequestTag},
    typed::{SHARES_MAX, last_deletion, share_in},
};

/// A counter after the planned writes, and this region's part in it.
struct Position {
    recorded: Arc<Recorded>,
    members: Members,
    counter: Counter,
    rights: i128,
    share: Share,
}

fn position<S: ShardState>(
    plan: &Plan<'_, S>,
    key: &[u8],
) -> Result<Result<Position, MutationError>, S::Error> {
    // A namespace with this rule always has a policy, and only its holders write.
    let policy = plan.policy().and_then(|recorded| Some((recorded.account()?, recorded)));
    let Some((account, recorded)) = policy.filter(|(it, _)| it.actor == plan.actor()) else {
        return Ok(Err(MutationError::NotAllowedByRule));
    };
    let (keys, members) = (share_keys(key), plan.members());
    let held = plan.elements(&keys.start, Some(keys.end.to_vec()), SHARES_MAX)?;
    let counter = Counter::new(held.iter().map(|(key, record)| (key, record)), &members);
    let Some(share) = counter.share_of(account) else { return Ok(Err(MutationError::Overflow)) };
    let rights = counter.rights(&recorded);
    Ok(Ok(Position { recorded, members, counter, rights, share }))
}

fn share_key<S: ShardState>(plan: &Plan<'_, S>, key: &Bytes) -> Bytes {
    Element { key: key.clone(), path: Vec::new(), part: Part::Share(plan.actor()) }.to_key()
}

fn write_share<S: ShardState>(
    plan: &mut Plan<'_, S>,
    key: &Bytes,
    share: &Share,
) -> Result<WriteResult, S::Error> {
    let key = share_key(plan, key);
    let record = plan.record(&key)?;
    let since = share_in(&record).map_or(plan.next_dot().seq, |it| it.count.since);
    // A deletion is kept as long as it applies to this count.
    let deletion = last_deletion(&record, since).map(|it| it.dot);
    let mut supersedes = record.superseded_by(None);
    supersedes.retain(|&dot| Some(dot) != deletion);
    let replacement = Replacement { supersedes, ..Replacement::default() };
    Ok(plan.write(record, key, share.to_content(since), replacement))
}

/// Adds or subtracts. A subtraction beyond the rights is planned, too, and noted as the plan's
/// shortfall: a later mutation may fail for a reason that no transfer would remove.
pub(super) fn add<S: ShardState>(
    plan: &mut Plan<'_, S>,
    key: &Bytes,
    amount: i64,
    restock: Option<&Restock>,
) -> Result<Result<WriteResult, MutationError>, S::Error> {
    let Position { recorded, members, counter, rights, mut share } = match position(plan, key)? {
        Ok(position) => position,
        Err(error) => return Ok(Err(error)),
    };
    if amount < 0 && counter.sum() + i128::from(amount) < 0 {
        return Ok(Err(MutationError::Insufficient));
    }
    let Some((sum, total)) = sum_after(counter.sum(), amount).zip(share.total.checked_add(amount))
    else {
        return Ok(Err(MutationError::Overflow));
    };
    let missing = -i128::from(amount) - rights;
    if amount < 0 && 0 < missing {
        let missing = u64::try_from(missing).unwrap_or(u64::MAX);
        plan.note_shortfall(Shortfall::new(key, missing));
    }
    share.total = total;
    if let Some((restock, request)) = restock.zip(plan.request()) {
        let (owner, seq, tag) = (share.owner, plan.next_dot().seq, request.tag(key, 0));
        let is_confirmed = restock.clearance.covers(seq, &recorded, &members);
        if !is_confirmed {
            if PENDING_MAX <= share.pending.iter().filter(|it| it.owner == owner).count() {
                plan.note_shortfall(Shortfall::new(key, 0));
            }
            share.pending.push(Pending { owner, seq, tag, amount: restock.increase });
        }
        write_mark(plan, key, is_confirmed.then_some(tag))?;
    }
    Ok(Ok(WriteResult { sum: Some(sum), ..write_share(plan, key, &share)? }))
}

/// Whether a counter is empty, so that its deletion takes no rights from any region.
pub(super) fn may_delete<S: ShardState>(plan: &Plan<'_, S>, key: &[u8]) -> Result<bool, S::Error> {
    let is_empty = |it: Position| it.counter.sum() == 0 && it.counter.pending().next().is_none();
    Ok(plan.features().has_bounded_deletions && position(plan, key)?.is_ok_and(is_empty))
}

/// Confirms pending restocks, and subtracts their duplicates.
pub(super) fn confirm<S: ShardState>(
    plan: &mut Plan<'_, S>,
    key: &Bytes,
    clearance: &Clearance,
) -> Result<Result<WriteResult, MutationError>, S::Error> {
    let Position { recorded, members, counter, .. } = match position(plan, key)? {
        Ok(position) => position,
        Err(error) => return Ok(Err(error)),
    };
    let has_receipt = |tag| has_mark(plan, &Mark { key: key.clone(), tag: Some(tag) });
    let found =
        counter.confirm((&recorded, &members), clearance, plan.next_dot().seq, has_receipt)?;
    let Some(confirmation) = found else { return Ok(Err(MutationError::Insufficient)) };
    for &tag in &confirmation.receipts {
        write_mark(plan, key, Some(tag))?;
    }
    write_share(plan, key, &confirmation.share).map(Ok)
}

fn write_mark<S: ShardState>(
    plan: &mut Plan<'_, S>,
    key: &Bytes,
    tag: Option<RequestTag>,
) -> Result<(), S::Error> {
    let key = Mark { key: key.clone(), tag }.to_key();
    let record = plan.record(&key)?;
    plan.write(record, key, Content::Tombstone, Replacement::default());
    Ok(())
}

fn has_mark<S: ShardState>(plan: &Plan<'_, S>, mark: &Mark) -> Result<bool, S::Error> {
    Ok(!plan.record(&mark.to_key())?.context().is_empty())
}

/// Whether the counter has a restock of this request, pending or confirmed.
fn has_restock<S: ShardState>(
    plan: &Plan<'_, S>,
    key: &Bytes,
    request: RequestKey,
) -> Result<bool, S::Error> {
    let receipt = Mark::receipt(key, request);
    Ok(has_mark(plan, &receipt)? || position(plan, key)?.is_ok_and(|it| it.counter.needs(&receipt)))
}

/// The results of a request that only the data shows to be executed, as after a repair: the last write of
/// each share, one of which includes it.
pub(in crate::execute) fn earlier_results<S: ShardState>(
    plan: &Plan<'_, S>,
    mutations: &[Mutation],
) -> Result<Option<Vec<WriteResult>>, S::Error> {
    let Some(request) = plan.request() else { return Ok(None) };
    for Mutation { key, action, .. } in mutations {
        if matches!(action, Action::Restock(_)) && has_restock(plan, key, request)? {
            let keys = share_keys(key);
            let shares = plan.elements(&keys.start, Some(keys.end.to_vec()), SHARES_MAX)?;
            let result = |&Sibling { dot, time, .. }: &Sibling| WriteResult {
                dot,
                time,
                context: plan.frontier().clone(),
                conflict: false,
                sum: None,
            };
            return Ok(Some(shares.iter().flat_map(|(_, it)| it.siblings()).map(result).collect()));
        }
    }
    Ok(None)
}

/// Whether a tombstone is a mark that a pending restock needs.
pub(in crate::execute) fn is_needed<S: ShardState>(
    state: &mut S,
    namespace: NamespaceId,
    key: &[u8],
) -> Result<bool, S::Error> {
    let Some(mark) = Mark::from_key(key) else { return Ok(false) };
    fold_in_values(state, namespace, [&mark.key])?;
    let keys = share_keys(&mark.key);
    let held = state.elements(namespace, &keys.start, Some(&keys.end), SHARES_MAX)?;
    Ok(Counter::new(held.iter().map(|(key, record)| (key, record)), &state.members()).needs(&mark))
}

/// Gives rights to another region.
pub(super) fn give<S: ShardState>(
    plan: &mut Plan<'_, S>,
    key: &Bytes,
    transfer: &Transfer,
) -> Result<Result<WriteResult, MutationError>, S::Error> {
    let Position { recorded, members, rights, mut share, .. } = match position(plan, key)? {
        Ok(position) => position,
        Err(error) => return Ok(Err(error)),
    };
    let to = transfer.to;
    if to.actor.region == plan.actor().region || !is_present(to, &recorded, &members) {
        return Ok(Err(MutationError::NotAllowedByRule));
    }
    let given = share.given.entry(to).or_default();
    match transfer.amount(rights, *given) {
        0 => return Ok(Err(MutationError::Insufficient)),
        amount => *given += amount,
    }
    write_share(plan, key, &share).map(Ok)
}

/// Reverses the additions of this region's change that begins with `own`, because another region has
/// made the same ones in the write `winner`. What this region has spent or given meanwhile stays in the
/// sum, and is recorded in the ledger. Restocks are left to [`confirm`].
pub(in crate::execute) fn reverse<'a, S: ShardState>(
    plan: &mut Plan<'_, S>,
    additions: impl Iterator<Item = (&'a Bytes, i64)>,
    (request, own): (RequestKey, &WriteResult),
    (epoch, winner_time, winner): (Epoch, HybridTime, Dot),
) -> Result<(), S::Error> {
    let mut amounts: BTreeMap<&Bytes, i128> = BTreeMap::new();
    for (key, amount) in additions {
        *amounts.entry(key).or_default() += i128::from(amount);
    }
    for (key, amount) in amounts {
        if has_restock(plan, key, request)? {
            continue;
        }
        let mut rest = amount;
        if let Ok(Position { rights, mut share, .. }) = position(plan, key)? {
            let reversed = amount.min(rights.max(0));
            let total = i64::try_from(i128::from(share.total) - reversed);
            if let Some(total) = total.ok().filter(|_| reversed != 0) {
                share.total = total;
                write_share(plan, key, &share)?;
                rest -= reversed;
            }
        }
        if rest != 0 {
            let (dot, time, since) = (own.dot, own.time, own.dot.seq);
            let total = i64::try_from(rest).unwrap_or(if rest < 0 { i64::MIN } else { i64::MAX });
            let content = Content::Count {
                count: Count { since, total },
                reversals: Vec::new(),
                expire: None,
            };
            let loser = Sibling { dot, time, epoch, request: None, content };
            let (key, cause) = (share_key(plan, key), Cause::Rule);
            plan.record_loss(key, DroppedSibling { loser, winner, winner_time, cause });
        }
    }
    Ok(())
}
