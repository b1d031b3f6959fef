//! Finds a moment at which no commit over several shards is under way.
//!
//! In each round, every shard returns a count of steps, unless it has a prepared part. If two successive rounds return
//! the same counts, no shard had a part at the moment between them.
//!
//! Holding back `Prepare`s only lets the rounds agree under load. Each round renews the hold, which ends by itself.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use tombolo_core::ShardId;
use tombolo_edge::{
    ask::{Question, ask_all_shards},
    reason::Reason,
};
use tombolo_peers::regions::cut::HOLD_MAX;
use tonic::Status;

use super::snapshots::BackupSnapshots;

/// Holds grow with the time that the search has taken, because parts live longer on slow disks.
const HOLD_MIN: Duration = Duration::from_millis(250);

/// The question of one round.
pub(super) trait Round: Question<Context = BackupSnapshots> {
    /// How long the rounds may hold back commits.
    const SEARCH_MAX: Duration;

    /// Whether a shard had no part in either round, and the same count in both.
    fn agree(earlier: &Self::Answer, later: &Self::Answer) -> bool;

    /// Becomes the question that follows these answers.
    fn advance(&mut self, answers: &BTreeMap<ShardId, Self::Answer>, hold_ms: u64);
}

/// The answers of the second of two rounds that agree. The first two rounds hold back nothing, so a region with an
/// unavailable shard is not disturbed.
pub(super) async fn ask_until_quiet<Q: Round>(
    snapshots: &BackupSnapshots,
    mut question: Q,
    deadline: Instant,
) -> Result<BTreeMap<ShardId, Q::Answer>, Status> {
    let mut earlier = ask_all_shards::<Q>(snapshots, &question, deadline).await.all()?;
    let (begun, mut hold) = (Instant::now(), Duration::ZERO);
    loop {
        question.advance(&earlier, hold.as_millis().try_into().unwrap_or(0));
        let answers = ask_all_shards::<Q>(snapshots, &question, deadline).await.all()?;
        let mut busy = Vec::new();
        for (id, later) in &answers {
            if !earlier.get(id).is_some_and(|earlier| Q::agree(earlier, later)) {
                busy.push(format!("shard {id}"));
            }
        }
        if busy.is_empty() {
            return Ok(answers);
        }
        hold = begun.elapsed().clamp(HOLD_MIN, HOLD_MAX);
        if deadline.min(begun + Q::SEARCH_MAX) <= Instant::now() + hold / 2 {
            let text = format!(
                "the backup has found no moment without unfinished commits over several shards, last in {}; try again",
                busy.join(", ")
            );
            return Err(Reason::Deadline.status(text, &[]));
        }
        earlier = answers;
    }
}
