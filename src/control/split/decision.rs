//! Changes the roster's decision to split. All of this runs on the leader of the catalog's shard.

use tokio::time::Instant;
use tombolo_core::{
    ShardId,
    roster::{Roster, RosterError},
    split::SplitDecision,
};

use super::Splits;
use crate::placement::{NodesError, Placement};

impl Splits {
    /// Wants at least `count` shards. Returns the resulting decision.
    ///
    /// # Errors
    /// See [`crate::Placement::change_roster`].
    pub async fn decide(&self, count: u16, deadline: Instant) -> Result<SplitDecision, NodesError> {
        let raise = |_: &Roster, present: SplitDecision| Ok(present.raised_to(count));
        self.change_decision(deadline, raise).await.map(|[_, after]| after)
    }

    /// Includes the decision of another region.
    ///
    /// # Errors
    /// See [`crate::Placement::change_roster`].
    pub async fn adopt(&self, other: SplitDecision, deadline: Instant) -> Result<(), NodesError> {
        self.change_decision(deadline, |_, _| Ok(other)).await.map(drop)
    }

    /// Gives up the doublings without a seal. Returns the decisions before and afterwards.
    ///
    /// # Errors
    /// If a running split has no such doubling; see also [`crate::Placement::change_roster`].
    pub async fn cancel(&self, deadline: Instant) -> Result<[SplitDecision; 2], NodesError> {
        let cancel = |roster: &Roster, present: SplitDecision| {
            let next = self.with_known_seals(present).cancelled();
            let is_late = roster.is_splitting() && !next.is_cancelled();
            if is_late { Err(RosterError::SplitIsFixed(next.count)) } else { Ok(next) }
        };
        self.change_decision(deadline, cancel).await
    }

    /// Fixes a doubling for which nothing else delays a seal, if this node leads the catalog's shard.
    ///
    /// # Errors
    /// See [`crate::Placement::change_roster`].
    pub async fn allow_seals(&self) -> Result<(), NodesError> {
        let allow = |roster: &Roster, present: SplitDecision| {
            let due =
                roster.to_split().filter(|&id| !present.allows_seal(id) && self.is_due(roster, id));
            due.fold(self.with_known_seals(present), SplitDecision::allowing_seal)
        };
        let (roster, present) = (self.shards.roster(), self.shards.split_decision());
        if self.shards.catalog_shard().is_leader() && allow(&roster, present) != present {
            let deadline = Instant::now() + Placement::CHANGE_TIMEOUT;
            self.change_decision(deadline, |roster, it| Ok(allow(roster, it))).await?;
        }
        Ok(())
    }

    /// After a forced recovery, the roster can be older than a seal.
    fn with_known_seals(&self, decision: SplitDecision) -> SplitDecision {
        self.shards.topology().splits.map().parents().fold(decision, SplitDecision::allowing_seal)
    }

    fn is_due(&self, roster: &Roster, id: ShardId) -> bool {
        let awaits = |node| {
            self.placement.responds(node)
                && self.report(node, id).is_some_and(|it| it.awaits_flushes)
        };
        roster.hosts(id).into_iter().any(awaits)
    }

    async fn change_decision(
        &self,
        deadline: Instant,
        change: impl Fn(&Roster, SplitDecision) -> Result<SplitDecision, RosterError>,
    ) -> Result<[SplitDecision; 2], NodesError> {
        let tree = self.shards.topology().tree();
        let change = |roster: &Roster| {
            let before = roster.split_decision(tree);
            let next = roster.decide_split(change(roster, before)?);
            if next.is_some() && roster.version == 0 {
                return Err(RosterError::NotFounded);
            }
            Ok(([before, next.as_ref().unwrap_or(roster).split_decision(tree)], next))
        };
        let [before, after] = self.placement.change_roster(deadline, change).await?;
        if before.count < after.count {
            tombolo_log::info!(shards = after.count, "this region begins to split its shards");
        } else if after.count < before.count {
            tombolo_log::info!(shards = after.count, "the split is cancelled");
        }
        Ok([before, after])
    }
}
