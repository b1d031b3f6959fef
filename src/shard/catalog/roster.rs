//! Changes the nodes of this region, and follows their changes.
//!
//! Not here: the rules ([`tombolo_core::roster`]), and the members of the Raft groups, which follow
//! the roster (`tombolo-consensus`).

use std::{collections::BTreeSet, sync::Arc};

use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    NamespaceId, NodeId,
    command::ChangeRoster,
    level::THIRD,
    roster::{Addresses, Applicant, Roster, RosterError, RosterNode},
};

use super::topology::Node;
use crate::{error::ShardError, read::Consistency, shards::Shards};

/// Limit on attempts to change the roster while others change it.
const ATTEMPTS: usize = 16;

/// The reason the nodes were not changed.
#[derive(Debug, thiserror::Error)]
pub enum NodesError {
    /// See [`ShardError`].
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// The change is not allowed.
    #[error(transparent)]
    Refused(#[from] RosterError),
    /// Try again later.
    #[error("the nodes of this region are being changed by others")]
    Busy,
}

impl Shards {
    /// The newest roster that this node knows. Empty until the region has one.
    pub fn roster(&self) -> Arc<Roster> {
        let (applied, remembered) = (self.applied_roster(), self.remembered.borrow().clone());
        if applied.version < remembered.version { remembered } else { applied }
    }

    /// The number of shards that the region should have.
    pub fn wanted_count(&self) -> u16 {
        self.roster().wanted_count(self.topology().tree())
    }

    fn applied_roster(&self) -> Arc<Roster> {
        self.catalog_shard().store().watch_roster().borrow().clone()
    }

    /// Starts with a roster that this node has applied before. It counts until the replica of the
    /// catalog's shard has caught up with it.
    #[must_use]
    pub fn with_roster(self, roster: Arc<Roster>) -> Self {
        self.remembered.send_replace(roster);
        self.topology().splits.follow(&self.roster());
        self.topology().encrypted.follow(&self.roster());
        self.located.send_replace(self.roster());
        self
    }

    /// Uses the roster of another node in the same way, if it is newer than the known one.
    pub fn learn_roster(&self, roster: Roster) {
        self.remembered.send_if_modified(|known| {
            let is_newer = known.version < roster.version;
            if is_newer {
                *known = Arc::new(roster);
            }
            is_newer
        });
    }

    /// Follows the roster with the latest known addresses of the nodes.
    pub fn watch_located_nodes(&self) -> watch::Receiver<Arc<Roster>> {
        self.located.subscribe()
    }

    /// Waits until the topology follows this version of the roster, or a later one.
    pub async fn wait_for_roster(&self, version: u64) {
        // The sender lives as long as `self`.
        let _ = self.located.subscribe().wait_for(|roster| version <= roster.version).await;
    }

    /// Uses the addresses that a node of this region reports, until the roster has them. Returns
    /// whether it is one.
    pub fn record_move(&self, node: &Applicant) -> bool {
        let roster = self.roster();
        let mut is_known = false;
        self.moves.send_if_modified(|moves| {
            let before = moves.clone();
            is_known = moves.record(&roster, node);
            *moves != before
        });
        is_known
    }

    /// Changes the roster. `change` gets the latest one, and returns the next one, or `None` if
    /// nothing is to be done. Runs on the leader of the catalog's shard.
    ///
    /// # Errors
    /// See [`NodesError`]. Nothing was changed, except perhaps after
    /// [`ShardError::OutcomeUnknown`].
    pub async fn change_roster<T>(
        &self,
        deadline: Instant,
        change: impl Fn(&Roster) -> Result<(T, Option<Roster>), RosterError>,
    ) -> Result<T, NodesError> {
        let shard = self.catalog_shard();
        for _ in 0..ATTEMPTS {
            let latest = Consistency::Linearizable;
            shard.prepare_read(NamespaceId::CATALOG, &latest, deadline).await?;
            let present = self.applied_roster();
            let (result, next) = change(&present)?;
            let Some(next) = next else { return Ok(result) };
            let (version, nodes) = (next.version, next.nodes.keys().copied().collect::<Vec<_>>());
            let has_other_nodes = next.nodes != present.nodes;
            if shard.change_roster(ChangeRoster(next), deadline).await? {
                if has_other_nodes {
                    tracing::info!(version, ?nodes, "the nodes of this region have changed");
                }
                return Ok(result);
            }
        }
        Err(NodesError::Busy)
    }

    /// Creates the roster from the configured nodes, if the region has none. Those that respond support
    /// `level`.
    ///
    /// It waits for all nodes, because a missing one may run an earlier release. If another region writes
    /// at level 3 or above, such a node would be of no use, and a majority is enough.
    ///
    /// # Errors
    /// See [`Self::change_roster`].
    pub async fn create_roster(
        &self,
        level: u32,
        all_respond: bool,
        deadline: Instant,
    ) -> Result<(), NodesError> {
        let is_needed = THIRD <= level && level == self.topology().levels.needed();
        if !all_respond && !is_needed {
            return Ok(());
        }
        let directories = self.catalog_shard().group().directories();
        let entry = |node: &Node| {
            let Node { id, client, raft, link, http, is_drained } = node.clone();
            let directory = directories.get(&id).cloned().or(is_needed.then(String::new))?;
            let addresses = Addresses { client, raft, link, http };
            Some((id, RosterNode { directory, addresses, is_drained }))
        };
        let nodes: Option<Vec<_>> = self.topology().nodes().iter().map(entry).collect();
        let Some(nodes) = nodes else { return Ok(()) };
        // The first node identifies the region. It has created the Raft groups, so it has started.
        if nodes.iter().map(|(id, _)| id).min().is_some_and(|id| !directories.contains_key(id)) {
            return Ok(());
        }
        let replicas = self.topology().placement.replicas.map(u32::from);
        let first =
            Roster::new(level, nodes).founded_with(replicas, self.topology().zone.is_some());
        let create = |present: &Roster| Ok(((), (present.version == 0).then(|| first.clone())));
        self.change_roster(deadline, create).await
    }

    /// Adds to the roster the data directory of a node that was missing at its creation.
    ///
    /// # Errors
    /// See [`Self::change_roster`].
    pub async fn record_late_node(&self, deadline: Instant) -> Result<(), NodesError> {
        let shard = self.catalog_shard();
        let next = |roster: &Roster| roster.record_start(&shard.group().directories());
        if !shard.is_leader() || next(&self.roster()).is_none() {
            return Ok(());
        }
        self.change_roster(deadline, |roster| Ok(((), next(roster)))).await
    }

    /// Keeps the topology current until `shutdown` fires.
    pub async fn follow_roster(&self, shutdown: CancellationToken) {
        let mut changes = self.catalog_shard().store().watch_roster();
        let (mut moves, mut remembered) = (self.moves.subscribe(), self.remembered.subscribe());
        loop {
            changes.mark_unchanged();
            remembered.mark_unchanged();
            let recorded = self.roster();
            let roster = Arc::new(moves.borrow_and_update().apply(&recorded));
            self.topology().nodes.follow(&roster);
            self.topology().splits.follow(&roster);
            self.topology().encrypted.follow(&roster);
            self.topology().levels.raise(self.topology().region, roster.level);
            self.topology().levels.raise_shared(roster.shared_level);
            if roster.split.is_some() {
                // The decision has required it. A region whose links are refused gets no other report.
                self.topology().levels.raise_shared(THIRD);
            }
            let nodes: BTreeSet<NodeId> = self.topology().nodes().iter().map(|it| it.id).collect();
            self.clock().set_nodes(&nodes);
            self.statuses.nodes.write().retain(|node, _| nodes.contains(node));
            self.topology().regions.retain_nodes(&nodes);
            // Last, because `wait_for_roster` promises the effects above.
            self.located.send_replace(roster);
            // Cancellation safe: every branch only waits.
            tokio::select! {
                () = shutdown.cancelled() => return,
                changed = changes.changed() => if changed.is_err() { return },
                changed = remembered.changed() => if changed.is_err() { return },
                changed = moves.changed() => if changed.is_err() { return },
            }
        }
    }
}
