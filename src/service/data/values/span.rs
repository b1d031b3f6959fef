//! Decides what happens to a commit whose keys are in several shards. If it cannot be divided, it is refused, unless it
//! was executed before a split separated the keys. Both children have the results of such requests.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{Rule, ShardId, command::Write, level};
use tombolo_edge::{reason::Reason, status::quoted};
use tombolo_shard::Shard;
use tonic::Status;

use super::Values;

/// Other regions may stay below the level for days, so a refusal must not take long.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(4);

/// Where the keys of a write are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Span {
    /// In the shard that it was routed to, or else in this ancestor. Then only a repeated request can succeed.
    Within(ShardId),
    /// It is executed in parts (`commit`).
    Divided,
}

impl Values {
    /// For a commit that was routed to `shard`.
    pub(super) async fn span_of(
        &self,
        write: &Write,
        shard: &Shard,
        is_in_place: bool,
        deadline: Instant,
    ) -> Result<Span, Status> {
        let tree = shard.topology().tree();
        let has_all = |id: &ShardId| write.keys().all(|key| tree.contains(*id, key));
        if write.keys().nth(1).is_none() || has_all(&shard.id()) {
            return Ok(Span::Within(shard.id()));
        }
        let until = deadline.min(Instant::now() + LEVEL_TIMEOUT);
        let shards = self.gateway.shards();
        if write.rule != Rule::Bounded
            && !is_in_place
            && Box::pin(shards.await_written_level(level::COMMITS, until)).await.is_empty()
        {
            return Ok(Span::Divided);
        }
        let ancestor = tree.lineage(shard.id()).find(has_all).filter(|_| write.request.is_some());
        ancestor.map(Span::Within).ok_or_else(|| cross_shard(write, shard))
    }

    /// Refuses a write with keys of other shards, unless this one has its result.
    pub(super) async fn require_repeated(
        &self,
        shard: &Shard,
        write: &Write,
        deadline: Instant,
    ) -> Result<(), Status> {
        if write.request.is_none() || self.may_refuse(shard, write, deadline).await? {
            return Err(cross_shard(write, shard));
        }
        Ok(())
    }
}

fn cross_shard(write: &Write, shard: &Shard) -> Status {
    let [own, other] = [true, false].map(|is_own| {
        let key =
            write.keys().find(|it| shard.topology().tree().contains(shard.id(), it) == is_own);
        key.map(quoted).unwrap_or_default()
    });
    let cause = match write.rule {
        Rule::Bounded => "bounded counters need one",
        _ if level::COMMITS <= shard.topology().written_level() => "`replaces_in_place` needs one",
        _ => "not all regions have release level 4",
    };
    let text = format!(
        "keys {own} and {other} are in different shards, and {cause}; give them the same hash tag, as in \
         `{{tag}}:name`"
    );
    Reason::CrossShardBatch.status(text, &[])
}
