//! Finds the values that this region has lost and another one has, and takes them. Writes may be in flight.
//!
//! A first comparison transfers only keys and dots. If it finds a lost value, or if the shard knows of a loss, a second
//! one transfers the values. The state machine judges each key again ([`tombolo_core::repair::regain`]).

use tombolo_core::{
    integrity::IntegrityChange,
    repair::{self, MissingCause},
};

use super::{Comparison, Outcome, Purpose, Repair, RepairError, SentValues};

/// Behind a longer backlog, too many leaves differ for a routine comparison.
const BACKLOG_MAX: u64 = 100_000;

impl Repair {
    pub(super) async fn regain(&self) -> Result<Outcome, RepairError> {
        let integrity = self.shard.store().integrity(self.namespace.id);
        let loss = integrity.loss.filter(|it| !it.is_compared);
        let mut needed = integrity.forgotten;
        loss.iter().for_each(|it| needed.join(&it.frontier));
        let is_usable = |it: &Comparison<'_>| it.is_exact && it.source_frontier.covers_all(&needed);
        if loss.is_none() {
            let comparison = self.compare_histories(SentValues::None).await?;
            let (here, there) = (&comparison.applied, &comparison.source_frontier);
            let backlog = here.events_beyond(there) + there.events_beyond(here);
            if !is_usable(&comparison) || BACKLOG_MAX < backlog {
                return Ok(Outcome::Inconclusive);
            }
            let members = comparison.members.clone();
            if !self.finds_damage(comparison).await? {
                return Ok(Outcome::Equal(members));
            }
        }
        let comparison = self.compare_histories(SentValues::All).await?;
        if !is_usable(&comparison) {
            return Ok(Outcome::Inconclusive);
        }
        let (leaves, source_frontier) =
            (comparison.leaves.len(), comparison.source_frontier.clone());
        let is_source_whole = loss
            .as_ref()
            .zip(comparison.source_loss.as_ref())
            .is_none_or(|(own, it)| !own.overlaps(it));
        if leaves > 0 {
            self.report_damage(leaves);
        }
        match comparison.merge(MissingCause::Damaged, Purpose::Check).await {
            Err(RepairError::Outdated) => return Ok(Outcome::Inconclusive),
            result => drop(result?),
        }
        match loss {
            Some(_) if !is_source_whole => return Ok(Outcome::Inconclusive),
            Some(loss) => {
                let change = IntegrityChange::Compared(loss, source_frontier);
                self.shard.change_integrity(self.namespace.id, change).await?;
            }
            None => {}
        }
        Ok(Outcome::Damage { leaves })
    }

    /// Whether this region lacks a value of the source, or differs from it after the same writes.
    async fn finds_damage(&self, mut comparison: Comparison<'_>) -> Result<bool, RepairError> {
        if comparison.is_at_same_point() {
            let is_sound =
                |&leaf: &u16| comparison.source_loss.as_ref().is_none_or(|it| !it.has_leaf(leaf));
            return Ok(comparison.leaves.iter().any(is_sound));
        }
        for _ in 0..comparison.request_leaves() {
            for diff in comparison.next_leaf().await? {
                let applied = &comparison.applied;
                let dots = Vec::from_iter(
                    diff.siblings.iter().map(|it| it.dot()).filter(|it| applied.covers(*it)),
                );
                if !dots.is_empty() {
                    let mine =
                        self.shard.record(self.namespace.id, &diff.key).await?.unwrap_or_default();
                    if dots.into_iter().any(|dot| repair::is_lost(&mine, &diff, applied, dot)) {
                        // A deletion may have been collected since the comparison began.
                        let forgotten = self.shard.store().integrity(self.namespace.id).forgotten;
                        return Ok(comparison.source_frontier.covers_all(&forgotten));
                    }
                }
            }
        }
        Ok(false)
    }
}
