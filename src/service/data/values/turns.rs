//! Transactions that conflict take turns, so that a client that is slower than others does not starve.
//!
//! A transaction whose checks have failed *claims* its keys at the leaders of their shards. Younger ones that would write
//! what it reads wait before their commits, and claim their keys too. The oldest waits for none, so there is no deadlock.
//!
//! * `claims`: the claims at one node.
//!
//! Invariants:
//! * Claims only delay commits, and checks alone keep them correct. So claims are in memory, and errors are ignored.
//! * A request waits for at most `WAIT_MAX`, and holds no lock meanwhile. Then its client sends it again.

mod claims;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use prost::Message as _;
use tokio::time::Instant;
use tombolo_core::{
    ShardId,
    command::{FailedCheck, KeyLimit},
    key::BATCH_OPERATIONS_MAX,
    key_hash::hash_of_key,
};
use tombolo_edge::{
    ask::{Question, ask_leaves},
    convert::encode_revision,
    gateway::CallOptions,
    hosts::Route,
    reason::Reason,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::Shard;
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) use self::claims::TransactionClaims;
use super::{
    Values,
    kv::{PreparedWrite, check_grants},
    recheck::Prospect,
};

/// Less than the time after which clients give up an attempt.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// For a commit, or for a message between nodes. A claim lasts this long in addition to the client's own time.
const MARGIN: Duration = Duration::from_millis(250);
/// The longest claim of a client that never returns.
const HOLD_MAX: Duration = Duration::from_secs(60);

/// What a client passes from one request to the next.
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
    /// If the commit has failed, and its reply waits for the turn of the next attempt: the positions of the checks.
    #[prost(uint32, repeated, tag = "4")]
    failed: Vec<u32>,
    /// How long the commit has waited in earlier requests.
    #[prost(uint32, tag = "5")]
    waited_ms: u32,
}

/// One request of a transaction.
struct Turn<'a> {
    values: &'a Values,
    prepared: &'a PreparedWrite,
    ticket: TurnTicket,
    shards: Vec<ShardId>,
    question: TakeTurn,
    /// How long the client's next attempt may take.
    attempt_time: Duration,
    /// The end of its waits.
    until: Instant,
    deadline: Instant,
    waited: Duration,
}

impl Values {
    /// Runs `commit` in its turn. If its checks fail, also waits for the turn of the next attempt.
    pub(super) async fn in_turn<F: Future<Output = Result<pb::CommitResponse, Status>>>(
        &self,
        prepared @ PreparedWrite { shard, write, .. }: &PreparedWrite,
        attempt: &pb::TransactionAttempt,
        call: &CallOptions,
        commit: impl Fn() -> F,
    ) -> Result<pb::CommitResponse, Status> {
        self.gateway.routing.require_leader(shard)?;
        let mut turn = Turn::new(self, prepared, attempt, call)?;
        // The turns are in the home.
        if shard.policy(write.namespace).is_some_and(|it| it.check_commit(write).is_err()) {
            return commit().await;
        }
        let mut response = None;
        if turn.ticket.failed.is_empty() {
            let only_reads = write.written_keys().next().is_none();
            let taken = if only_reads { Taken::default() } else { turn.take(false).await };
            if taken.is_blocked && attempt.can_wait {
                return Ok(turn.keep_waiting());
            }
            let has_competed = taken.has_claim || !attempt.turn.is_empty();
            let prospect = match only_reads || has_competed {
                true => self.recheck(prepared, call.deadline).await,
                false => Prospect::NeedsLog,
            };
            let result = match prospect {
                Prospect::Done => Ok(turn.revised(self.encode_committed(prepared, &[], &[]))),
                Prospect::Fails(failed) => turn.failure(&failed).await,
                Prospect::NeedsLog => commit().await,
            };
            match result {
                // A single check needs no turn, because its client reads and checks it again at once.
                Ok(failure) if !failure.committed && write.keys().count() > 1 => {
                    turn.ticket.failed = failure.failed_checks.iter().map(|it| it.check).collect();
                    response = Some(failure);
                }
                result => {
                    if has_competed {
                        turn.end().await;
                    }
                    return result.map(|response| turn.reply(response, Bytes::new()));
                }
            }
        }
        if turn.take(true).await.is_blocked && attempt.can_wait {
            return Ok(turn.keep_waiting());
        }
        let failed = std::mem::take(&mut turn.ticket.failed);
        let response = match response {
            Some(response) => response,
            None => turn.failure(&failed).await?,
        };
        Ok(turn.reply(response, turn.ticket.encode_to_vec().into()))
    }
}

impl<'a> Turn<'a> {
    fn new(
        values: &'a Values,
        prepared @ PreparedWrite { shard, write, .. }: &'a PreparedWrite,
        attempt: &pb::TransactionAttempt,
        &CallOptions { deadline, is_from_region, .. }: &CallOptions,
    ) -> Result<Self, Status> {
        let ticket = TurnTicket::decode(attempt.turn.clone()).ok();
        let is_valid =
            |it: &TurnTicket| it.failed.iter().all(|&at| (at as usize) < write.checks.len());
        let mut ticket = ticket.filter(is_valid).ok_or_else(|| {
            Reason::RequestInvalid.status("`turn` is not from the response to a commit", &[])
        })?;
        if attempt.turn.is_empty() {
            (ticket.since, ticket.number) = (shard.clock().now().to_bits(), rand::random());
        }
        let map = shard.topology().splits.map();
        let earlier = ticket.hashes.iter().take(BATCH_OPERATIONS_MAX).copied();
        let hashes = earlier.chain(write.keys().map(hash_of_key));
        let shards = BTreeMap::from_iter(hashes.map(|hash| (map.shard_of_hash(hash), hash)));
        ticket.hashes = shards.values().copied().collect();

        // The client's own time lacks the way to the home and back.
        let margin = if is_from_region { WAIT_MAX } else { MARGIN };
        let attempt_time = margin + 2 * Duration::from_millis(attempt.duration_ms.into());
        // A client that has no time to wait is about to give up.
        let attempt_time = if attempt.can_wait { attempt_time } else { attempt_time.min(WAIT_MAX) };
        // Not the hash of the tag, which many keys may share.
        let name = |key: &[u8]| xxh3_64_with_seed(key, write.namespace.0.into());
        // A range has the name of its prefix. So those that add keys to a range that they have scanned take turns.
        let is_written = |range: &KeyLimit| write.written_keys().any(|key| range.contains(key));
        let ranges = write.checks.iter().filter(|it| it.condition.range().is_some_and(is_written));
        let written = write.written_keys().chain(ranges.map(|check| &check.key));
        let question = TakeTurn {
            since: ticket.since,
            number: ticket.number,
            read: write.checks.iter().map(|it| name(&it.key)).collect(),
            written: written.map(|key| name(key)).collect(),
            asks_again: attempt.can_wait,
            ..Default::default()
        };
        let (now, part) = (Instant::now(), if attempt.can_wait { 2 } else { 3 });
        let until = now + WAIT_MAX.min(deadline.saturating_duration_since(now) / part);
        let (shards, waited) = (
            shards.into_keys().collect(),
            Duration::from_millis(std::mem::take(&mut ticket.waited_ms).into()),
        );
        Ok(Self {
            values,
            prepared,
            ticket,
            shards,
            question,
            attempt_time,
            until,
            deadline,
            waited,
        })
    }

    /// Waits for the turn to read, or else to commit.
    async fn take(&mut self, will_read: bool) -> Taken {
        let begun = Instant::now();
        let wait = self.until.saturating_duration_since(begun);
        // One shard cannot know how long the others let it wait.
        let elsewhere = if self.shards.len() > 1 { wait } else { Duration::ZERO };
        let hold = elsewhere + if will_read { self.attempt_time } else { WAIT_MAX };
        let question = &mut self.question;
        (question.will_read, question.wait_ms, question.hold_ms) =
            (will_read, millis(wait), millis(hold));
        let (shards, deadline) = (self.shards.iter().copied(), soon(begun + wait, self.deadline));
        let answers = ask_leaves(self.values, shards, &*question, deadline).await.answered;
        self.waited += begun.elapsed();
        Taken {
            has_claim: answers.values().any(|it| it.has_claim),
            is_blocked: answers.values().any(|it| it.is_blocked),
        }
    }

    async fn end(&self) {
        let end = EndTurn { since: self.ticket.since, number: self.ticket.number };
        let deadline = soon(Instant::now(), self.deadline);
        let _ = ask_leaves(self.values, self.shards.iter().copied(), &end, deadline).await;
    }

    /// The response with the present values of these checks' keys.
    async fn failure(&self, failed: &[u32]) -> Result<pb::CommitResponse, Status> {
        let PreparedWrite { namespace, write, .. } = self.prepared;
        // The wait may have been long.
        check_grants(&self.values.gateway.renew(namespace)?, write)?;
        let failed =
            failed.iter().map(|&check| FailedCheck { check: check as usize, actual: None });
        let failed = Vec::from_iter(failed);
        Ok(self.revised(self.values.read_checked(self.prepared, &failed, self.deadline).await?))
    }

    fn keep_waiting(&self) -> pb::CommitResponse {
        let session_token = self.values.gateway.session_token(self.prepared.session.clone());
        let response =
            pb::CommitResponse { keep_waiting: true, session_token, ..Default::default() };
        let ticket = TurnTicket { waited_ms: millis(self.waited), ..self.ticket.clone() };
        self.reply(response, ticket.encode_to_vec().into())
    }

    /// Completes a response that has no log entry.
    fn revised(&self, response: pb::CommitResponse) -> pb::CommitResponse {
        let revision = Some(encode_revision(self.prepared.shard.applied_revision()));
        pb::CommitResponse { revision, ..response }
    }

    fn reply(&self, response: pb::CommitResponse, turn: Bytes) -> pb::CommitResponse {
        pb::CommitResponse { turn, waited_ms: millis(self.waited), ..response }
    }
}

fn millis(time: Duration) -> u32 {
    time.as_millis().try_into().unwrap_or(u32::MAX)
}

/// The deadline of a question that is answered at `time`. It leaves time for the reply to the client.
fn soon(time: Instant, deadline: Instant) -> Instant {
    time + MARGIN.min(deadline.saturating_duration_since(time) / 3)
}

/// Waits for older claims.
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
    #[prost(uint32, tag = "7")]
    wait_ms: u32,
    /// How long the claim lasts once it has its turn.
    #[prost(uint32, tag = "8")]
    hold_ms: u32,
    /// Whether it keeps its place if its turn does not come.
    #[prost(bool, tag = "9")]
    asks_again: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Taken {
    #[prost(bool, tag = "1")]
    has_claim: bool,
    /// Whether an older claim is still in its way.
    #[prost(bool, tag = "2")]
    is_blocked: bool,
}

impl Question for TakeTurn {
    const NAME: &'static str = "take a turn";
    const ROUTE: Route = Route::Leader;
    type Answer = Taken;
    type Context = Values;

    fn is_frequent(&self) -> bool {
        true
    }

    async fn answer(&self, values: &Values, _: &Shard, _: Instant) -> Result<Taken, Status> {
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
        values.turns.end((self.since, self.number));
        Ok(())
    }
}
