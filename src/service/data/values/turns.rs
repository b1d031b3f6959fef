//! Transactions that conflict take turns, so that a client that is slower than others does not starve.
//!
//! A transaction whose checks have failed *claims* its keys at the leaders of their shards. Younger ones that would write
//! what it reads wait before their commits, and claim their keys too. The oldest waits for none, so there is no deadlock.
//!
//! Invariants:
//! * Claims only delay commits, and checks alone keep them correct. So claims are in memory, and errors are ignored.
//! * A commit waits for at most [`WAIT_MAX`], and holds no lock meanwhile.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use prost::Message as _;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use tombolo_core::{ShardId, key::BATCH_OPERATIONS_MAX, key_hash::hash_of_key, level};
use tombolo_edge::{
    ask::{Question, ask_leaves},
    gateway::CallOptions,
    hosts::Route,
    reason::Reason,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::Shard;
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Values, kv::PreparedWrite};

/// Less than the time after which clients give up an attempt.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// For a commit, or for a message between nodes. A claim lasts this long in addition to the client's own time.
const MARGIN: Duration = Duration::from_millis(250);
const CLAIMS_MAX: usize = 4096;

/// What a client passes from one attempt to the next.
#[derive(Clone, prost::Message)]
struct TurnTicket {
    /// The time of the first commit.
    #[prost(fixed64, tag = "1")]
    since: u64,
    #[prost(fixed64, tag = "2")]
    number: u64,
    /// The hash of a key in each shard that may have its claim.
    #[prost(fixed64, repeated, tag = "3")]
    hashes: Vec<u64>,
}

impl Values {
    /// Runs `commit` in its turn. If its checks fail, also waits for the turn of the next attempt.
    pub(super) async fn in_turn<F: Future<Output = Result<pb::CommitResponse, Status>>>(
        &self,
        PreparedWrite { shard, write, .. }: &PreparedWrite,
        attempt: &pb::TransactionAttempt,
        &CallOptions { deadline, is_from_region, .. }: &CallOptions,
        commit: impl Fn() -> F,
    ) -> Result<pb::CommitResponse, Status> {
        self.gateway.routing.require_leader(shard)?;
        let mut ticket = TurnTicket::decode(attempt.turn.clone()).map_err(|_| {
            Reason::RequestInvalid.status("`turn` is not from the response to a commit", &[])
        })?;
        let is_first = attempt.turn.is_empty();
        if is_first {
            (ticket.since, ticket.number) = (shard.clock().now().to_bits(), rand::random());
        }
        let map = self.gateway.topology().splits.map();
        let earlier = ticket.hashes.iter().take(BATCH_OPERATIONS_MAX).copied();
        let hashes = earlier.chain(write.keys().map(hash_of_key));
        let mut shards = BTreeMap::from_iter(hashes.map(|hash| (map.shard_of_hash(hash), hash)));
        // Other leaders may have an earlier release.
        if self.gateway.topology().written_level() < level::COMMITS {
            shards.retain(|&id, _| id == shard.id());
        }
        ticket.hashes = shards.values().copied().collect();

        // Not the hash of the tag, which many keys may share.
        let name = |key: &[u8]| xxh3_64_with_seed(key, write.namespace.0.into());
        let mut question = TakeTurn {
            since: ticket.since,
            number: ticket.number,
            read: write.checks.iter().map(|it| name(&it.key)).collect(),
            written: write.written_keys().map(|it| name(it)).collect(),
            // The client's own time lacks the way to the home and back.
            attempt_ms: if is_from_region { u32::MAX } else { attempt.duration_ms },
            ..Default::default()
        };
        let (now, shards) = (Instant::now(), Vec::from_iter(shards.into_keys()));
        let until = now + WAIT_MAX.min(deadline.saturating_duration_since(now) / 3);
        let has_claim = self.take_turn(&shards, &mut question, until, deadline).await;
        let mut response = commit().await?;
        // One read is current by itself, so its client only passes the turn on.
        if !response.committed && 1 < write.keys().count() {
            question.will_read = true;
            self.take_turn(&shards, &mut question, until, deadline).await;
            response.turn = ticket.encode_to_vec().into();
        } else if has_claim {
            let end = EndTurn { since: ticket.since, number: ticket.number };
            let _ = ask_leaves(self, shards, &end, soon(Instant::now(), deadline)).await;
        }
        Ok(response)
    }

    /// Returns whether a shard has the claim.
    async fn take_turn(
        &self,
        shards: &[ShardId],
        question: &mut TakeTurn,
        until: Instant,
        deadline: Instant,
    ) -> bool {
        let wait = until.saturating_duration_since(Instant::now());
        question.wait_ms = wait.as_millis().try_into().unwrap_or(u32::MAX);
        let deadline = soon(Instant::now() + wait, deadline);
        let answers = ask_leaves(self, shards.iter().copied(), &*question, deadline).await;
        answers.answered.values().any(|&it| it)
    }
}

/// The deadline of a question that is answered at `time`. It leaves time for the reply to the client.
fn soon(time: Instant, deadline: Instant) -> Instant {
    time + MARGIN.min(deadline.saturating_duration_since(time) / 3)
}

/// Waits for older claims. Returns whether the transaction has a claim on this node.
#[derive(Clone, prost::Message)]
pub struct TakeTurn {
    #[prost(fixed64, tag = "1")]
    since: u64,
    #[prost(fixed64, tag = "2")]
    number: u64,
    #[prost(fixed64, repeated, tag = "3")]
    read: Vec<u64>,
    #[prost(fixed64, repeated, tag = "4")]
    written: Vec<u64>,
    /// Whether the client reads next. Otherwise it commits, and waiting for writers would only make its checks fail.
    #[prost(bool, tag = "5")]
    will_read: bool,
    #[prost(uint32, tag = "6")]
    attempt_ms: u32,
    #[prost(uint32, tag = "7")]
    wait_ms: u32,
}

impl Question for TakeTurn {
    const NAME: &'static str = "take a turn";
    const ROUTE: Route = Route::Leader;
    type Answer = bool;
    type Context = Values;

    fn is_frequent(&self) -> bool {
        true
    }

    async fn answer(&self, values: &Values, _: &Shard, _: Instant) -> Result<bool, Status> {
        Ok(values.turns.take(self).await)
    }
}

#[derive(Clone, prost::Message)]
pub struct EndTurn {
    #[prost(fixed64, tag = "1")]
    since: u64,
    #[prost(fixed64, tag = "2")]
    number: u64,
}

impl Question for EndTurn {
    const NAME: &'static str = "end a turn";
    const ROUTE: Route = Route::Leader;
    type Answer = ();
    type Context = Values;

    fn is_frequent(&self) -> bool {
        true
    }

    async fn answer(&self, values: &Values, _: &Shard, _: Instant) -> Result<(), Status> {
        values.turns.0.send_if_modified(|it| it.remove(&(self.since, self.number)).is_some());
        Ok(())
    }
}

/// The claims at a node, the oldest first.
#[derive(Default)]
pub(super) struct TransactionClaims(watch::Sender<BTreeMap<(u64, u64), Claim>>);

struct Claim {
    read: BTreeSet<u64>,
    written: BTreeSet<u64>,
    /// It ends then, because its client may never return.
    until: Instant,
}

impl TransactionClaims {
    /// Cancellation safe: the claim expires.
    async fn take(&self, turn: &TakeTurn) -> bool {
        let (id, mut claims) = ((turn.since, turn.number), self.0.subscribe());
        let is_known = claims.borrow().contains_key(&id);
        if !turn.will_read && !is_known && self.obstacle(turn).is_none() {
            return false;
        }
        let millis = |count: u32| Duration::from_millis(count.into());
        let end = Instant::now() + WAIT_MAX.min(millis(turn.wait_ms));
        let hold = WAIT_MAX.min(MARGIN + 2 * millis(turn.attempt_ms));
        self.claim(turn, end + hold);
        while let Some(until) = self.obstacle(turn).filter(|_| Instant::now() < end) {
            tokio::select! {
                _ = claims.changed() => {}
                () = sleep_until(until.min(end)) => {}
            }
        }
        self.claim(turn, Instant::now() + hold);
        true
    }

    /// The end of an older claim that a transaction must wait for.
    fn obstacle(&self, turn: &TakeTurn) -> Option<Instant> {
        let (claims, now) = (self.0.borrow(), Instant::now());
        let conflicts = |claim: &&Claim| {
            turn.written.iter().any(|it| claim.read.contains(it))
                || (turn.will_read && turn.read.iter().any(|it| claim.written.contains(it)))
        };
        let older = claims.range(..(turn.since, turn.number)).map(|(_, claim)| claim);
        older.filter(|it| now < it.until).find(conflicts).map(|it| it.until)
    }

    fn claim(&self, turn: &TakeTurn, until: Instant) {
        let (id, now) = ((turn.since, turn.number), Instant::now());
        let set = |keys: &[u64]| keys.iter().copied().collect();
        self.0.send_modify(|claims| {
            claims.retain(|other, it| now < it.until && *other != id);
            if claims.len() < CLAIMS_MAX {
                claims.insert(
                    id,
                    Claim { read: set(&turn.read), written: set(&turn.written), until },
                );
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How long a transaction of this age waits. The clock of these tests only advances by timers.
    async fn wait_of(
        turns: &TransactionClaims,
        since: u64,
        [read, written]: [u64; 2],
        will_read: bool,
    ) -> Duration {
        let (read, written, begun) = (vec![read], vec![written], Instant::now());
        turns
            .take(&TakeTurn {
                since,
                read,
                written,
                will_read,
                wait_ms: 9000,
                ..Default::default()
            })
            .await;
        begun.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_younger_transaction_with_a_conflict_waits_until_the_claim_expires() {
        for (since, keys, will_read, waits) in [
            (6, [0, 1], false, true),
            (4, [0, 1], false, false),
            (6, [1, 2], true, false),
            (6, [2, 0], false, false),
            (6, [2, 0], true, true),
        ] {
            let turns = TransactionClaims::default();
            assert_eq!(wait_of(&turns, 5, [1, 2], true).await, Duration::ZERO);
            let wait = wait_of(&turns, since, keys, will_read).await;
            assert_eq!(wait, MARGIN * u32::from(waits), "{since} {keys:?} {will_read}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_queue_delays_a_commit_by_a_second() {
        let turns = TransactionClaims::default();
        let waits =
            futures::future::join_all((0..7).map(|since| wait_of(&turns, since, [1, 1], true)));
        assert_eq!(waits.await, [0, 1, 2, 3, 4, 4, 4].map(|it| it * MARGIN));
    }
}
