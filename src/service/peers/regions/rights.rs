//! Transfers of the rights of bounded counters.
//!
//! A leader that lacks rights asks the richest other holder, then the next, and repeats the write when
//! the rights have arrived.
//!
//! Invariants:
//! * Rights arrive only by replication. A reply says only whether to wait for them.
//! * A key is sent only to a holder, and only a holder's request is executed.
//! * A region that waits for rights of a key gives them only to regions with lower numbers, so that two
//!   regions do not pass them back and forth.
//!
//! Not here: the amounts ([`tombolo_core::bounded`]).

mod waiting;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{
    Actor, NamespaceId, RegionId, Rule,
    bounded::{Counter, Shortfall, Transfer, restock},
    command::Write,
    key::check_key,
    policy::{Account, Refusal},
    typed::{Action, Mutation},
};
use tombolo_edge::{
    gateway::{RetrySafety, halfway_to},
    reason::Reason,
    status::key_error_status,
};
use tombolo_proto::internal::v1 as internal;
use tombolo_shard::{Shard, ShardError, WriteOutcome, WriteReply};
use tonic::{Request, Status};

use self::waiting::Waiter;
pub(super) use self::waiting::Waiting;
use super::{HolderClient, RegionCalls, splits::same_shard};

/// How long a write waits for rights. Clients take a longer silence for a failure of the node. A gift
/// that arrives later serves the repeated request.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a region that has failed is asked last.
const SUSPECT_TIME: Duration = Duration::from_secs(30);
/// The time before holders that have given nothing are asked again.
const ASK_INTERVAL: Duration = Duration::from_millis(100);
/// The time before the deadline that is reserved for the write itself.
const WRITE_TIME_MIN: Duration = Duration::from_millis(100);

/// Gives rights to the caller, if this node leads the key's shard.
pub async fn serve(
    regions: &RegionCalls,
    caller: Actor,
    request: Request<internal::RequestRightsRequest>,
) -> Result<internal::RequestRightsResponse, Status> {
    let gateway = &regions.gateway;
    let deadline = gateway.call_options(&request).deadline;
    let internal::RequestRightsRequest {
        namespace_id,
        key,
        since,
        need,
        seen,
        version,
        shard: named,
    } = request.into_inner();
    check_key(&key).map_err(key_error_status)?;
    // The rights could not reach another shard until both regions have split.
    named.map(|number| same_shard(gateway, number)).transpose()?;
    let (shard, failed) = (gateway.routing.replica_of_key(&key)?, |error| gateway.status(error));
    // First, because the caller takes any other error of a lagging node as final.
    gateway.routing.require_leader(&shard)?;
    let (id, catalog) = (NamespaceId(namespace_id), gateway.shards().catalog().current());
    let Some(namespace) = catalog.with_id(id).filter(|it| it.rule == Rule::Bounded) else {
        let text = format!("no namespace with the rule `bounded` has the number {id}");
        return Err(Reason::NamespaceNotFound.status(text, &[]));
    };
    shard.policies().check_held(id).map_err(failed)?;
    if shard.policies().stamp(id).version < version {
        return Ok(internal::RequestRightsResponse { given: false });
    }
    if !shard.holders().include(id, caller.region) {
        let text = "the calling region does not hold the namespace";
        return Err(Reason::NotHolder.status(text, &[]));
    }
    let (own, to) = (shard.actor(), Account { actor: caller, since });
    shard.confirm_restocks(id, &key, deadline).await.map_err(failed)?;
    let counter = shard.counter(id, &key).await.map_err(failed)?;
    let mut given = seen < counter.given(own, to);
    let has_rights = shard.policy(id).is_some_and(|recorded| 0 < counter.rights(&recorded));
    let has_priority = own.region < caller.region && regions.waiting.includes(id, &key);
    if !given && has_rights && !has_priority {
        let action = Action::Give(Transfer { to, need, seen });
        let mutations =
            vec![Mutation { key, path: Vec::new(), action, context: None, expire: None }];
        let write = Write { mutations, ..Write::new(namespace) };
        let reply = shard.write(&write, deadline).await.map_err(failed)?;
        given = matches!(reply.outcome, WriteOutcome::Written(_));
    }
    // Without a gift, the caller lacks the writes that have used the rights.
    shard.policies().send_at_once_to(id, caller.region, deadline);
    Ok(internal::RequestRightsResponse { given })
}

/// Like [`Shard::write`](tombolo_shard::Shard::write), but asks other regions for rights that a
/// subtraction lacks, and waits a moment for the rights of a restock.
///
/// # Errors
/// [`ShardError::LacksRights`] after `WAIT_MAX`, or at once if the holders that respond do not have
/// enough rights.
pub async fn write_with_rights(
    regions: &RegionCalls,
    shard: &Shard,
    write: &Write,
    deadline: Instant,
) -> Result<WriteReply, ShardError> {
    let (namespace, began) = (write.namespace, Instant::now());
    let time_left = deadline.saturating_duration_since(began);
    let until = began + WAIT_MAX.min(time_left.saturating_sub(WRITE_TIME_MIN).max(time_left / 2));
    let search = Search { regions, shard, namespace, began, until };
    let increases = restock::increases(write);
    if increases.is_empty() {
        return write_or_obtain(&search, write, deadline).await;
    }
    let write = restock::with_restocks(write.clone(), &shard.clearance(namespace).0);
    let reply = write_or_obtain(&search, &write, deadline).await?;
    if let WriteOutcome::Written(results) = &reply.outcome {
        for (index, _) in increases {
            let Some(written) = results.get(index) else { break };
            let counter = (namespace, &write.mutations[index].key);
            // The request has succeeded, and the collector confirms what is left.
            shard.await_restocks(counter, written.dot, until).await.ok();
        }
    }
    Ok(reply)
}

async fn write_or_obtain(
    search: &Search<'_>,
    write: &Write,
    deadline: Instant,
) -> Result<WriteReply, ShardError> {
    let Search { regions, shard, namespace, until, .. } = *search;
    let (mut waiters, mut is_last) = (Vec::<Waiter<'_>>::new(), false);
    loop {
        let arrived = regions.waiting.arrivals();
        let shortfall = match shard.write(write, deadline).await {
            Err(ShardError::LacksRights { shortfall, .. }) => shortfall,
            result => return result,
        };
        if is_last {
            return Err(shard.lacks_rights(namespace, shortfall).await);
        }
        let waiter = regions.waiting.join(namespace, &shortfall);
        waiters.retain(|it| *it.key() != shortfall.key);
        let last_ask = halfway_to(until);
        let has_hope = match tokio::time::timeout_at(until, waiter.turn()).await {
            Ok(_) if waiter.has_arrival_after(arrived) => true,
            // A younger write asks instead. In a long queue, each would get its turn just before its end,
            // and no call would ever have the time to find the other region's leader.
            Ok(_) if last_ask < Instant::now() => false,
            Ok(_turn) => {
                let has_hope = search.obtain(&shortfall, waiter.need()).await?;
                if has_hope {
                    waiter.record_arrival();
                }
                has_hope
            }
            Err(_) => false,
        };
        if deadline <= Instant::now() {
            return Err(shard.lacks_rights(namespace, shortfall).await);
        }
        // Even without hope, the counter may have changed since the write.
        is_last = !has_hope || until <= Instant::now();
        // The region keeps its priority until the write has used the rights.
        waiters.push(waiter);
    }
}

/// The search of one write for rights.
struct Search<'a> {
    regions: &'a RegionCalls,
    shard: &'a Shard,
    namespace: NamespaceId,
    /// A region that has failed since then is not asked again.
    began: Instant,
    until: Instant,
}

impl Search<'_> {
    /// Asks the other holders for `need` rights until one gives any. Returns false if those that respond
    /// have too few.
    async fn obtain(&self, shortfall: &Shortfall, need: u64) -> Result<bool, ShardError> {
        let (shard, namespace, key) = (self.shard, self.namespace, &shortfall.key);
        // Its error is not that of the client's write, which had no effect.
        if shard.confirm_restocks(namespace, key, self.until).await.unwrap_or(false) {
            return Ok(true);
        }
        let counter = shard.counter(namespace, key).await?;
        let policy = shard.policy(namespace).and_then(|it| Some((it.account()?, it)));
        let Some((own, recorded)) = policy else {
            return Err(shard.policies().refused(namespace, Refusal::NotHolder));
        };
        let richest = counter.richest(&recorded, &shard.store().members());
        let (mine, mut holders): (Vec<_>, Vec<_>) = richest.into_iter().partition(|it| it.0 == own);
        let to_inherit = mine.first().map_or(0, |(_, rights)| rights - counter.rights(&recorded));
        let failed_at = |it: &Account| self.regions.waiting.failed_at(it.actor.region);
        // A region that hangs uses up the time of one request, but not that of its repetition.
        holders
            .sort_by_cached_key(|(it, _)| failed_at(it).filter(|at| at.elapsed() < SUSPECT_TIME));
        let has_failed = |it: &Account| failed_at(it).is_some_and(|at| self.began <= at);
        let has_hope = || {
            let offered =
                holders.iter().filter(|(it, _)| !has_failed(it)).map(|(_, rights)| rights);
            i128::from(shortfall.missing) <= to_inherit + offered.sum::<i128>()
        };
        for (giver, _) in &holders {
            if shortfall.missing == 0 || has_failed(giver) || !has_hope() {
                continue;
            }
            let (giver, asked_at) = (giver.actor, Instant::now());
            let seen = counter.given(giver, own);
            let request = internal::RequestRightsRequest {
                namespace_id: namespace.0,
                key: key.clone(),
                since: own.since,
                need,
                seen,
                version: recorded.stamp().version,
                shard: Some(shard.id().0.into()),
            };
            match self.ask(giver.region, &request).await {
                Some(false) => continue,
                Some(true) if self.wait_for(key, |it| seen < it.given(giver, own)).await? => {
                    return Ok(true);
                }
                Some(true) | None => {}
            }
            // A region that was asked late may only have lacked time.
            let is_late = self.until.saturating_duration_since(asked_at) < asked_at - self.began;
            let is_over = self.until <= Instant::now();
            if !(is_late && is_over) {
                self.regions.waiting.record_failure(giver.region);
            }
            if is_over {
                return Ok(false);
            }
        }
        if !has_hope() {
            return Ok(false);
        }
        tokio::time::sleep_until(self.until.min(Instant::now() + ASK_INTERVAL)).await;
        Ok(true)
    }

    /// Returns whether a region has given rights; `None` if it has failed to say so.
    async fn ask(
        &self,
        region: RegionId,
        request: &internal::RequestRightsRequest,
    ) -> Option<bool> {
        let (shard, namespace) = (self.shard, self.namespace);
        if !shard.policy(namespace).is_some_and(|recorded| recorded.may_send_to(region)) {
            return Some(false);
        }
        let send = async |mut client: HolderClient, request| client.request_rights(request).await;
        let (to, safety) = ((region, shard.id()), RetrySafety::Idempotent);
        match self.regions.call_region(to, request, safety, self.until, send).await {
            Ok(response) => Some(response.given),
            Err(status) if Reason::of(&status) == Some(Reason::SplitPending) => Some(false),
            Err(status) => {
                let (shard, reason) = (shard.id(), Reason::of(&status));
                tombolo_log::debug!(%shard, %namespace, %region, ?reason, "a region gave no rights");
                None
            }
        }
    }

    /// Returns whether the counter has satisfied a condition in time.
    async fn wait_for(
        &self,
        key: &Bytes,
        condition: impl Fn(&Counter) -> bool,
    ) -> Result<bool, ShardError> {
        let mut frontiers = self.shard.store().watch_frontiers();
        while !condition(&self.shard.counter(self.namespace, key).await?) {
            // Cancellation safe: both branches only wait.
            let changed = tokio::select! {
                changed = tokio::time::timeout_at(self.until, frontiers.changed()) => changed,
                _ = self.shard.sealed() => return Err(ShardError::Split { shard: self.shard.id() }),
            };
            if !matches!(changed, Ok(Ok(()))) || self.until <= Instant::now() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
