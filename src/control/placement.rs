//! The nodes of this region: changes their roster, and knows their state and that of their shards.
//!
//! Not here: the rules ([`tombolo_core::roster`], [`tombolo_core::allocator`]), and the members of the Raft
//! groups, which follow the roster (`tombolo-consensus`).

mod encryption;
mod facts;
mod levels;
mod migrate;
mod survey;

use std::{
    collections::BTreeMap,
    sync::{OnceLock, Weak},
    time::Duration,
};

use parking_lot::RwLock;
use tokio::time::Instant;
use tombolo_core::{
    NodeId,
    allocator::with_first_hosts,
    command::ChangeRoster,
    level::OLDEST,
    roster::{Addresses, Roster, RosterError, RosterNode},
};
use tombolo_shard::{ShardError, Shards, catalog::Node};
use tombolo_tasks::Failure;

pub use self::facts::{OtherNodes, ShardFacts, Unanswered};
use self::survey::Probed;

/// Limit on attempts to change the roster while others change it.
const ATTEMPTS: usize = 16;
/// How long a large new region waits for its last nodes. Those that start later get their shards in moves.
const LATE_NODES_WAIT: Duration = Duration::from_secs(3);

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

impl From<NodesError> for Failure {
    fn from(error: NodesError) -> Self {
        match error {
            NodesError::Shard(error) => error.into(),
            NodesError::Refused(_) => Self::new(error),
            NodesError::Busy => Self::new(error).expected_if(true),
        }
    }
}

/// Changes the roster, and knows where the shards are.
pub struct Placement {
    pub(crate) shards: Shards,
    probed: RwLock<BTreeMap<NodeId, Probed>>,
    other_nodes: OnceLock<Weak<dyn OtherNodes>>,
    /// When this node has first tried to create the roster.
    founding_since: OnceLock<Instant>,
}

impl Placement {
    /// How long a background task waits for a change of the roster.
    pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

    pub(crate) fn new(shards: Shards) -> Self {
        let (probed, other_nodes, founding_since) = Default::default();
        Self { shards, probed, other_nodes, founding_since }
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
        let shard = self.shards.catalog_shard();
        for _ in 0..ATTEMPTS {
            shard.await_committed(deadline).await?;
            let present = self.shards.applied_roster();
            let (result, next) = change(&present)?;
            let Some(next) = next else { return Ok(result) };
            let (version, nodes) = (next.version, next.nodes.keys().copied().collect::<Vec<_>>());
            let has_other_nodes = next.nodes != present.nodes;
            let (is_changed, _) = shard.execute(ChangeRoster(next), deadline).await?;
            if is_changed {
                if has_other_nodes {
                    tombolo_log::info!(version, ?nodes, "the nodes of this region have changed");
                }
                return Ok(result);
            }
        }
        Err(NodesError::Busy)
    }

    /// Creates the roster from the configured nodes, if the region has none. Those that respond support
    /// `level`.
    ///
    /// It waits for all nodes, because a missing node may run an earlier release. A majority is enough if another region
    /// writes at `level`, or if this region is older than rosters. It is also enough for a large new region after a
    /// while, because that has no shards until the roster names their hosts.
    ///
    /// # Errors
    /// See [`Self::change_roster`].
    pub async fn create_roster(
        &self,
        level: u32,
        all_respond: bool,
        deadline: Instant,
    ) -> Result<(), NodesError> {
        let (topology, survey) = (self.shards.topology(), self.survey_region());
        let awaits_hosts = self.shards.local_replicas().len() < survey.shards.len();
        let is_old = migrate::predates_rosters(&self.shards);
        // Like every region of an earlier release, it leaves the next level to its operator.
        let level = if is_old { OLDEST } else { level };
        let is_needed = if awaits_hosts {
            LATE_NODES_WAIT < self.founding_since.get_or_init(Instant::now).elapsed()
                && 2 * survey.silent.len() < topology.nodes().len()
        } else {
            level == topology.levels.needed() || is_old
        };
        // Otherwise a restart would take the hosts for proof that the region has data of its own.
        let members = self.shards.catalog_shard().store().members();
        let awaits_join = topology.joins && members.recorded(topology.region).is_none();
        if (!all_respond && !is_needed) || (awaits_hosts && awaits_join) {
            return Ok(());
        }
        let directories = self.shards.catalog_shard().group().directories();
        let entry = |node: &Node| {
            let Node { id, client, raft, link, http, is_drained } = node.clone();
            let directory = directories.get(&id).cloned().or(is_needed.then(String::new))?;
            let addresses = Addresses { client, raft, link, http };
            Some((id, RosterNode { directory, addresses, is_drained }))
        };
        let nodes: Option<Vec<_>> = topology.nodes().iter().map(entry).collect();
        let Some(nodes) = nodes else { return Ok(()) };
        // The first node identifies the region. It has created the Raft groups, so it has started.
        if nodes.iter().map(|(id, _)| id).min().is_some_and(|id| !directories.contains_key(id)) {
            return Ok(());
        }
        let replicas = topology.placement.replicas.map(u32::from);
        let mut first = Roster::new(level, nodes).founded_with(replicas, topology.zone.is_some());
        if awaits_hosts {
            first = with_first_hosts(&first, &survey).unwrap_or(first);
        }
        let create = |present: &Roster| Ok(((), (present.version == 0).then(|| first.clone())));
        self.change_roster(deadline, create).await
    }

    /// Adds to the roster the data directory of a node that was missing at its creation.
    ///
    /// # Errors
    /// See [`Self::change_roster`].
    pub async fn record_late_node(&self, deadline: Instant) -> Result<(), NodesError> {
        let shard = self.shards.catalog_shard();
        let next = |roster: &Roster| roster.record_start(&shard.group().directories());
        if !shard.is_leader() || next(&self.shards.roster()).is_none() {
            return Ok(());
        }
        self.change_roster(deadline, |roster| Ok(((), next(roster)))).await
    }
}
