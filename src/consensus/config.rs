//! Settings of a node's Raft groups: first the configuration keys, then everything that the groups
//! need to start.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use openraft::SnapshotPolicy;
use tombolo_core::{NodeId, ShardId};
use tombolo_net::Security;
use tombolo_settings::{
    GIB, Kind, MIB, Reporter, TIB, duration, format_duration, integer, settings, share,
};
use tombolo_storage::StoreConfig;
use tombolo_tasks::Tasks;

use crate::network::client::PeerTarget;
use crate::types::Member;

/// Bounds the disk space that stays in use after the log has shrunk.
const SPARE_SEGMENTS_MAX: usize = 8;

/// The address of a peer's Raft port, as this node reaches it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    pub node_id: NodeId,
    /// `host:port`.
    pub raft: String,
}

settings! {
    /// Section `[raft]`.
    pub struct RaftConfig {
        /// Time between heartbeats.
        pub heartbeat_interval: Duration = duration("200ms", "10ms"..="1m"),
        // Stalls of half a second are normal on small shared machines.
        /// Minimum time without a heartbeat before a follower starts an election; at least three
        /// heartbeat intervals.
        pub election_timeout_min: Duration = duration("800ms", "30ms"..="5m"),
        // Also the length of the leader's lease.
        /// Maximum time without a heartbeat before a follower starts an election; above
        /// election_timeout_min.
        pub election_timeout_max: Duration = duration("1200ms", "30ms"..="10m"),
        // Needs a quarantine after a start, too; see `quarantine`.
        /// Serve linearizable reads under the leader's lease, without confirmation by a quorum;
        /// requires steady clocks.
        pub lease_reads: bool = Kind::Bool.with_default(false),
        /// Distribute the leaders of shards evenly over the region's nodes; if false, elections
        /// decide.
        pub balance: bool = Kind::Bool.with_default(true),
    }
}

settings! {
    /// Section `[raft_log]`. A follower that needs more than what is kept gets a snapshot.
    pub struct RaftLogConfig {
        /// Size of one log file.
        pub segment_bytes: u64 = integer(64 * MIB, MIB..=GIB),
        /// Log entries kept in memory, per node.
        pub cache_bytes: u64 = share(16, Some(64 * MIB), MIB..=64 * GIB),
        /// Log retained on disk for slow followers, per node; at least one segment. More is
        /// retained while a follower catches up.
        pub retain_bytes: u64 = integer(256 * MIB, MIB..=TIB),
    }
}

impl RaftConfig {
    /// How long this node votes for no other one after a message of its leader, restarts included.
    pub(crate) fn promise(&self) -> Duration {
        if self.lease_reads { self.election_timeout_max } else { Duration::ZERO }
    }

    /// Checks the relations between keys.
    pub fn check(&self, report: &mut Reporter<'_>) {
        let (min, max) = (self.election_timeout_min, self.election_timeout_max);
        if min < self.heartbeat_interval * 3 {
            report(
                "raft.election_timeout_min",
                format!(
                    "{} is less than three heartbeat intervals of {}",
                    format_duration(min),
                    format_duration(self.heartbeat_interval)
                ),
                "raise it or lower raft.heartbeat_interval: one late heartbeat must not start an \
                 election",
            );
        }
        if max <= min {
            report(
                "raft.election_timeout_max",
                format!(
                    "{} is not above election_timeout_min of {}",
                    format_duration(max),
                    format_duration(min)
                ),
                "raise it: each node chooses a random timeout between the two",
            );
        }
    }
}

impl RaftLogConfig {
    /// The number of unused segments to keep: all that one purge frees, and the one that is prepared
    /// ahead. A busy log with fewer would keep deleting segments, and filling new ones with zeros.
    pub fn spare_segments(&self, flush_log_bytes: u64) -> usize {
        let freed = (self.purge_step_bytes() + flush_log_bytes).div_ceil(self.segment_bytes);
        usize::try_from(freed + 1).unwrap_or(usize::MAX).min(SPARE_SEGMENTS_MAX)
    }

    /// By how much the log may exceed `retain_bytes`, so that it is not purged after every entry.
    pub(crate) fn purge_step_bytes(&self) -> u64 {
        self.retain_bytes / 4
    }

    /// Checks the relations between keys.
    pub fn check(&self, report: &mut Reporter<'_>) {
        let (retained, segment) = (self.retain_bytes, self.segment_bytes);
        if retained < segment {
            let problem = format!("{retained} is less than raft_log.segment_bytes of {segment}");
            report("raft_log.retain_bytes", problem, "retain at least one segment");
        }
    }
}

/// Settings of a node's Raft groups.
#[derive(Clone, Debug)]
pub struct ConsensusConfig {
    /// Must be equal on all nodes. Messages from other clusters are rejected.
    pub cluster_id: String,
    /// The region of this node and all its peers.
    pub region: String,
    /// Must be equal on all nodes, because it is a part of every version that they write.
    pub region_number: u16,
    /// Whether the region joins a cluster, as long as the configuration decides that. Nodes that
    /// disagree reject each other.
    pub region_joins: Option<bool>,
    /// Never reused: a node that lost its data directory needs a new id.
    pub node_id: NodeId,
    /// A random id, assigned to the data directory when it was created.
    pub directory_id: String,
    /// The newest release level that this node supports.
    pub level: u32,
    /// Whether this is the first start with this directory.
    pub has_new_directory: bool,
    /// Whether this node has created its region, which must be confirmed.
    pub is_new_region: bool,
    /// Whether the node has joined a region that existed. Then it never creates groups.
    pub has_joined: bool,
    /// Whether the roster that is known at the start has hosts. Then no node creates groups.
    pub is_placed: bool,
    /// Number of shards at the founding. Must be equal on all nodes, and never changes.
    pub shard_count: u16,
    /// The shard that stores the roster. Its group is always open.
    pub catalog_shard: ShardId,
    /// The other groups that are open from the start.
    pub open_shards: BTreeSet<ShardId>,
    /// Limits all snapshots that this node sends, together.
    pub snapshot_bytes_per_second: u64,
    /// The nodes of the region at the start, with or without this one. They are the voters of groups
    /// that this node creates.
    pub peers: Vec<PeerAddress>,
    /// Secures the connections to the peers.
    pub security: Security,
    /// The tasks of the node.
    pub tasks: Tasks,
    /// Directory of the file with the peers' directory ids. Created if missing.
    pub state_dir: PathBuf,
    pub raft: RaftConfig,
    pub raft_log: RaftLogConfig,
    pub storage: StoreConfig,
}

impl ConsensusConfig {
    /// The ids of all nodes of the region, this one included, ascending.
    pub(crate) fn members(&self) -> Vec<u64> {
        let mut members: Vec<u64> = self.peers.iter().map(|peer| peer.node_id.0).collect();
        members.push(self.node_id.0);
        members.sort_unstable();
        members.dedup();
        members
    }

    /// Where to find another node of the region, and how to recognize it.
    pub(crate) fn target(&self, node: NodeId, address: &str) -> PeerTarget {
        let security = self.security.to_node(&self.region, node.0);
        PeerTarget { node: node.0, address: address.to_owned(), security }
    }

    /// The voters of every group that this node creates.
    pub(crate) fn voters(&self) -> BTreeMap<u64, Member> {
        let member = |node| (node, Member { region: self.region.clone() });
        self.members().into_iter().map(member).collect()
    }

    /// The settings of openraft.
    ///
    /// Its own rules for snapshots and purging are disabled, because they count entries, and would
    /// send a snapshot to a follower that is only slightly behind; [`crate::purge`] replaces them.
    /// Channels are small because a node has many groups.
    pub(crate) fn raft(&self, shard: u16) -> Result<openraft::Config, openraft::ConfigError> {
        let heartbeat = millis(self.raft.heartbeat_interval);
        let election_min = millis(self.raft.election_timeout_min);
        let election_max = millis(self.raft.election_timeout_max);
        openraft::Config {
            cluster_name: format!("{}/{}/{shard}", self.cluster_id, self.region),
            heartbeat_interval: heartbeat,
            // Acknowledged appends replace heartbeats.
            heartbeat_min_interval: Some(heartbeat),
            election_timeout_min: election_min,
            election_timeout_max: election_max,
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            quorum_loss_probe_interval: Some(2 * election_max),
            max_payload_entries: 1024,
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            install_snapshot_timeout: 3_600_000,
            api_channel_size: Some(1024),
            notification_channel_size: Some(1024),
            state_machine_channel_size: Some(256),
            backoff: Some("50ms 100ms ...1s".to_owned()),
            ..openraft::Config::default()
        }
        .validate()
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use tombolo_settings::defaults;

    use super::*;

    fn config(raft: RaftConfig) -> ConsensusConfig {
        ConsensusConfig {
            level: 1,
            cluster_id: "c".into(),
            region: "us".into(),
            region_number: 1,
            region_joins: None,
            node_id: NodeId(1),
            directory_id: "d".into(),
            has_new_directory: false,
            is_new_region: false,
            has_joined: false,
            is_placed: false,
            shard_count: 1,
            catalog_shard: ShardId(0),
            open_shards: BTreeSet::new(),
            snapshot_bytes_per_second: 1,
            peers: Vec::new(),
            security: Security::plaintext(),
            tasks: Tasks::default(),
            state_dir: PathBuf::new(),
            raft,
            raft_log: defaults(),
            storage: defaults(),
        }
    }

    #[test]
    fn the_defaults_are_valid_and_suppress_needless_heartbeats() {
        let config = config(defaults()).raft(0).unwrap();
        assert_eq!(config.heartbeat_min_interval, Some(200));
    }

    #[test]
    fn an_election_timeout_below_the_heartbeat_interval_is_rejected() {
        let raft = RaftConfig { heartbeat_interval: Duration::from_secs(2), ..defaults() };
        assert!(config(raft).raft(0).is_err());
    }
}
