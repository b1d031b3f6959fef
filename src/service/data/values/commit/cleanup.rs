//! What the leaders of shards do after commits: they finish the parts whose coordinator may be lost, and drop old verdicts.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt as _, future::join, stream::FuturesUnordered};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    HybridTime, ShardId,
    commit::{self, Attempt, Step, Verdict},
};
use tombolo_edge::{
    ask::{ask_leaves, decode},
    failure::failure_of,
};
use tombolo_shard::{STUCK_AGE, Shard};
use tombolo_tasks::blocking;
use tonic::Status;

use super::{leader::ListParts, sender::Sender};
use crate::values::Values;

/// An older part is resolved, which aborts its attempt unless that is decided.
const PART_AGE_MAX: Duration = Duration::from_secs(2);
/// The same for a slow attempt. It leaves time to resolve the part before [`STUCK_AGE`].
const SLOW_PART_AGE_MAX: Duration = Duration::from_secs(7);
/// The bits that mark the number of a slow attempt.
pub(super) const SLOW_ATTEMPT: u64 = 0xffff << 48;
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);
/// When an older verdict is dropped, all attempts before it count as aborted.
const VERDICT_AGE_MS_MAX: u64 = 60_000;
const FORGET_INTERVAL: Duration = Duration::from_secs(10);
const VERDICTS_PER_STEP: usize = 4096;
const TIMEOUT: Duration = Duration::from_secs(2);

/// Runs in the shards that this node leads, until `shutdown` fires.
pub async fn clean_up_commits(values: Arc<Values>, shutdown: CancellationToken) {
    // Cancellation safe: every step may be repeated.
    shutdown.run_until_cancelled(join(resolve_parts(&values), forget_verdicts(&values))).await;
}

async fn resolve_parts(values: &Values) {
    let shards = values.gateway().shards();
    let mut worker = shards.tasks().worker("commits").every(RESOLVE_INTERVAL);
    // A decider that does not answer must not delay the parts of others.
    let (mut resolving, mut begun) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        let mut next_pass = pin!(async { worker.next_pass().await.is_some() });
        // Cancellation safe: neither future is dropped.
        loop {
            tokio::select! {
                is_running = &mut next_pass => if is_running { break } else { return },
                Some(part) = resolving.next() => {
                    begun.remove(&part);
                }
            }
        }
        for shard in shards.led().filter(|shard| !shard.is_sealed()) {
            let Some(position) = shard.topology().tree().position(shard.id()) else { continue };
            for (attempt, prepared) in shard.store().parts().iter() {
                let now_ms = shards.clock().now().physical_ms();
                let age = Duration::from_millis(now_ms.abs_diff(attempt.time.physical_ms()));
                let age_max =
                    if attempt.number >= SLOW_ATTEMPT { SLOW_PART_AGE_MAX } else { PART_AGE_MAX };
                let part = (shard.id(), attempt);
                if age >= age_max && begun.insert(part) {
                    // Each try gets more time, in case the disks are slow.
                    let (prepared, deadline) =
                        (prepared.clone(), Instant::now() + age.min(STUCK_AGE));
                    resolving.push(async move {
                        let sender = Sender::new(values, None, deadline);
                        // A part that stays is a problem of its own in the status.
                        commit::resolve(&sender, position.middle(), attempt, &prepared).await;
                        part
                    });
                }
            }
        }
    }
}

async fn forget_verdicts(values: &Values) {
    let shards = values.gateway().shards();
    let mut worker =
        shards.tasks().worker("verdicts").after(FORGET_INTERVAL).every(FORGET_INTERVAL);
    // No shard has a verdict before its time here. A search from there skips the deleted ones.
    let mut starts = BTreeMap::<ShardId, HybridTime>::new();
    while let Some(pass) = worker.next_pass().await {
        let (mut earlier, mut silent) = (std::mem::take(&mut starts), BTreeSet::new());
        for shard in Vec::from_iter(shards.led()) {
            let start = earlier.remove(&shard.id()).unwrap_or_default();
            let next = forget_in(values, &shard, start, &mut silent).await.map_err(failure_of);
            starts.insert(
                shard.id(),
                pass.check_in(shard.id(), "drop old verdicts", next).unwrap_or(start),
            );
        }
    }
}

/// Returns the start of the next search. Asks no shard that was `silent`.
async fn forget_in(
    values: &Values,
    shard: &Shard,
    start: HybridTime,
    silent: &mut BTreeSet<ShardId>,
) -> Result<HybridTime, Status> {
    let (gateway, now_ms) = (values.gateway(), shard.clock().now().physical_ms());
    let recovered =
        gateway.shards().recovered_by(shard).await.map_err(|error| gateway.status(error))?;
    let awaited_by = |(attempt, verdict): &(Attempt, Verdict)| {
        let map = gateway.topology().splits.map();
        // Both children of a shard inherit a part that is left over.
        if Some(attempt.time) <= recovered && *verdict != Verdict::Aborted {
            return map.leaves();
        }
        verdict.awaited().map(|hash| map.shard_of_hash(hash)).collect()
    };
    let (mut from, mut next_start) =
        (Attempt { time: start, number: 0 }, shard.store().commit_marks().floor);
    while !shard.is_sealed() {
        let store = shard.store().clone();
        let verdicts = blocking(move || store.verdicts(from, VERDICTS_PER_STEP)).await;
        let mut verdicts = verdicts.map_err(|error| gateway.status(error.into()))?;
        verdicts.retain(|(it, _)| it.time.physical_ms() + VERDICT_AGE_MS_MAX <= now_ms);

        // Only after the verdicts were read: their parts were prepared before.
        let awaited = BTreeSet::from_iter(verdicts.iter().flat_map(awaited_by));
        let answers =
            ask_leaves(values, &awaited - &*silent, &ListParts {}, Instant::now() + TIMEOUT).await;
        silent.extend(answers.failed.into_keys());
        let mut open = BTreeMap::<ShardId, BTreeSet<Attempt>>::new();
        for (id, attempts) in answers.answered {
            open.insert(id, decode(&attempts)?);
        }
        let mut finished = Vec::new();
        for entry @ (attempt, _) in &verdicts {
            let has_finished = |id| open.get(&id).is_some_and(|it| !it.contains(attempt));
            match awaited_by(entry).into_iter().all(has_finished) {
                true => finished.push(*attempt),
                false => next_start = next_start.min(attempt.time),
            }
        }
        if !finished.is_empty() {
            let forgotten =
                shard.commits().step(Step::Forget(finished), false, Instant::now() + TIMEOUT).await;
            forgotten.map_err(|error| gateway.status(error))?;
        }
        match verdicts.get(VERDICTS_PER_STEP - 1) {
            Some(&(last, _)) if from < last => from = last,
            Some(_) | None => break,
        }
    }
    Ok(next_start)
}
