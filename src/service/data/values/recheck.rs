//! Answers the commit of a transaction without a log entry, if it only reads or is sure to fail.
//!
//! Each shard judges its checks by a linearizable read ([`Shard::recheck`]). All those reads follow the transaction's own.
//!
//! Invariants:
//! * Checks that have held ever since their reads all held when the commit was sent. Others must hold at one moment, so
//!   they need one shard or the log.
//! * A commit that writes is refused only if no copy of its request has taken effect, or ever can.

use std::collections::BTreeSet;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::{catalog::Namespace, command::Write, execute::Recheck};
use tombolo_edge::{
    ask::{Question, ask_leaves, decode, encode},
    hosts::Route,
};
use tombolo_shard::{Consistency, Shard};
use tonic::Status;

use super::{Values, kv::PreparedWrite, span::Span};

/// What is known of a commit that was not proposed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Prospect {
    /// It writes nothing, and its checks hold.
    Done,
    /// With the positions of the checks.
    Fails(Vec<u32>),
    NeedsLog,
}

impl Values {
    /// Only for the leader of the commit's first shard. After an error, the log has the answer or the better error.
    pub(super) async fn recheck(&self, prepared: &PreparedWrite, deadline: Instant) -> Prospect {
        let PreparedWrite { namespace, shard, write, span, .. } = prepared;
        let is_divided = *span == Span::Divided;
        if write.checks.is_empty() || !(is_divided || *span == Span::Within(shard.id())) {
            return Prospect::NeedsLog;
        }
        let writes = write.written_keys().next().is_some();
        let (checks, request) = (write.checks.clone(), write.request.filter(|_| writes));
        let namespace: &Namespace = namespace;
        let question =
            RecheckKeys { write: encode(&Write { checks, request, ..Write::new(namespace) }) };
        let shards = BTreeSet::from_iter(write.keys().map(|key| shard.topology().shard_of(key)));
        let Ok(answers) = ask_leaves(self, shards, &question, deadline).await.all() else {
            return Prospect::NeedsLog;
        };
        let prospect = prospect_of(&Vec::from_iter(answers.into_values()), writes);
        if prospect != Prospect::NeedsLog
            && is_divided
            && request.is_some()
            && !self.lacks_effect(shard, write, deadline).await
        {
            return Prospect::NeedsLog;
        }
        prospect
    }

    /// A copy of the request may have passed its checks before a key changed. Then it was decided before, too, and this
    /// shard has its part or its result by now.
    async fn lacks_effect(&self, shard: &Shard, write: &Write, deadline: Instant) -> bool {
        let keys = Vec::from_iter(write.written_keys().take(1).cloned());
        shard.prepare_read(write.namespace, &Consistency::Linearizable, deadline).await.is_ok()
            && shard
                .commits()
                .wait_for_writers((write.namespace, write.rule), &keys, deadline)
                .await
                .is_ok()
            && matches!(self.may_refuse(shard, write, deadline).await, Ok(true))
    }
}

fn prospect_of(answers: &[Rechecked], writes: bool) -> Prospect {
    let any = |test: fn(&Rechecked) -> bool| answers.iter().any(test);
    let failed = Vec::from_iter(answers.iter().flat_map(|answer| answer.failed.iter().copied()));
    if writes {
        let is_doomed = any(|it| it.has_changed) && !any(|it| it.has_result);
        return if is_doomed { Prospect::Fails(failed) } else { Prospect::NeedsLog };
    }
    if !failed.is_empty() {
        return Prospect::Fails(failed);
    }
    let needs_log = any(|it| it.is_unknown) || (answers.len() > 1 && any(|it| it.holds_only_now));
    if needs_log { Prospect::NeedsLog } else { Prospect::Done }
}

/// Judges those checks of a write whose keys the shard has.
#[derive(Clone, prost::Message)]
pub struct RecheckKeys {
    #[prost(bytes = "bytes", tag = "1")]
    write: Bytes,
}

/// Each flag says whether some check has that [`Recheck`].
#[derive(Clone, prost::Message)]
pub struct Rechecked {
    #[prost(uint32, repeated, tag = "1")]
    failed: Vec<u32>,
    #[prost(bool, tag = "2")]
    has_changed: bool,
    #[prost(bool, tag = "3")]
    holds_only_now: bool,
    #[prost(bool, tag = "4")]
    is_unknown: bool,
    /// Whether the shard has executed the write's request.
    #[prost(bool, tag = "5")]
    has_result: bool,
}

impl Question for RecheckKeys {
    const NAME: &'static str = "recheck keys";
    const ROUTE: Route = Route::Leader;
    type Answer = Rechecked;
    type Context = Values;

    fn is_frequent(&self) -> bool {
        true
    }

    async fn answer(
        &self,
        values: &Values,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Rechecked, Status> {
        let (mut write, to_status) =
            (decode::<Write>(&self.write)?, |error| values.gateway.status(error));
        let checks = (0..).zip(std::mem::take(&mut write.checks));
        let own =
            checks.filter(|(_, check)| shard.topology().tree().contains(shard.id(), &check.key));
        let positions: Vec<u32>;
        (positions, write.checks) = own.unzip();
        let judged = shard.recheck(&write, deadline).await.map_err(to_status)?;
        // After the read, which may have seen the request's own writes.
        let result = match write.request {
            Some(request) => shard.request_result(request).await.map_err(to_status)?,
            None => None,
        };
        let failed = positions.into_iter().zip(&judged).filter(|(_, it)| Recheck::FailsNow <= **it);
        Ok(Rechecked {
            failed: failed.map(|(position, _)| position).collect(),
            has_changed: judged.contains(&Recheck::Changed),
            holds_only_now: judged.contains(&Recheck::HoldsNow),
            is_unknown: judged.contains(&Recheck::Unknown),
            has_result: result.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Prospect::*, *};

    #[test]
    fn only_a_lasting_answer_replaces_the_log() {
        let unchanged = Rechecked::default;
        let absent = || Rechecked { holds_only_now: true, ..unchanged() };
        let created = || Rechecked { failed: vec![1], ..unchanged() };
        let changed = || Rechecked { has_changed: true, ..created() };
        let executed = Rechecked { has_result: true, ..unchanged() };
        let ahead = Rechecked { is_unknown: true, ..unchanged() };
        for (answers, of_reads, of_writes) in [
            (vec![unchanged(), unchanged()], Done, NeedsLog),
            (vec![absent()], Done, NeedsLog),
            (vec![unchanged(), absent()], NeedsLog, NeedsLog),
            (vec![ahead], NeedsLog, NeedsLog),
            (vec![unchanged(), created()], Fails(vec![1]), NeedsLog),
            (vec![absent(), changed()], Fails(vec![1]), Fails(vec![1])),
            (vec![executed, changed()], Fails(vec![1]), NeedsLog),
        ] {
            let found = [false, true].map(|writes| prospect_of(&answers, writes));
            assert_eq!(found, [of_reads, of_writes], "{answers:?}");
        }
    }
}
