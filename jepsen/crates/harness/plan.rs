//! The parameters of a run: plain data, written to `test.json` next to the history.

use crate::generator::Script;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;
use tombolo_jepsen_check::FindingKind;

/// The server's configuration key for the size of the change log.
pub(crate) const CHANGE_LOG_KEY: &str = "replication.change_log_bytes";

/// Settings that make nodes flush every second and retain little log, which requires lower limits.
const SHORT_LOG: [&str; 8] = [
    "raft_log.segment_bytes=2097152",
    "raft_log.retain_bytes=2097152",
    "storage.flush_log_bytes=1048576",
    // Large, so that only the interval causes flushes.
    "storage.memtable_bytes=67108864",
    "storage.flush_interval=1s",
    "limits.max_value_bytes=65536",
    "limits.max_message_bytes=262144",
    "replication.max_batch_bytes=262144",
];

/// The layout's longer timeouts are for a busy machine.
const PRODUCTION_ELECTIONS: [&str; 3] = [
    "raft.heartbeat_interval=200ms",
    "raft.election_timeout_min=800ms",
    "raft.election_timeout_max=1200ms",
];

/// A region has zones if each of them gets two nodes.
const ZONES: [&str; 3] = ["a", "b", "c"];
pub(crate) const ZONED_NODES: u16 = 6;
/// The server's `placement.down_after`, in regions with zones.
pub(crate) const DOWN_AFTER: Duration = Duration::from_secs(8);
pub(crate) const SLOW_MOVE_BYTES_PER_SECOND: usize = 64 << 10;

/// Region names, ordered by region number.
const REGIONS: [&str; 5] = ["us", "eu", "ap", "sa", "af"];

/// The operations of the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Workload {
    /// Reads, writes, compare-and-sets and deletes keys that belong to one region.
    Register,
    /// Adds unique keys in all regions, and scans them.
    GSet,
    /// Adds unique keys in all regions, and deletes keys that were read before.
    Delete,
    /// Adds and reads in sessions that switch regions and send their tokens.
    Sessions,
    /// Adds to counters in all regions. The sum shows which additions it contains.
    Typed,
    /// Like `delete`, with the elements of values of the type `set`.
    Members,
    /// Like `delete`, with the fields of maps: registers, flags, maxima and minima.
    Fields,
    /// Like `register`, but all regions use the same keys, while their home moves.
    Home,
    /// Sells from bounded counters in all regions.
    Stock,
    /// Like `delete`, in a namespace that the last region must never see.
    Residency,
    /// Competes for locks, within regions and across them, while their home moves.
    Lock,
    /// Puts, patches and deletes the same JSON documents in all regions.
    Documents,
    /// Like `register`, while a sink in each region delivers all writes, and is killed repeatedly.
    Sink,
    /// Transfers between accounts in several shards, and reads all balances, in transactions.
    Bank,
    /// Reads lists in several shards, and appends to them, in transactions.
    ListAppend,
}

impl Workload {
    /// Those among which a seed chooses by default. Another one would change the runs of all seeds.
    pub(crate) fn of_seeds() -> &'static [Self] {
        &Self::value_variants()[..=Self::Sink as usize]
    }

    /// Whether it commits over several shards.
    pub(crate) fn has_transactions(self) -> bool {
        matches!(self, Self::Bank | Self::ListAppend)
    }

    /// Whether its namespace has a policy.
    pub(crate) fn has_policy(self) -> bool {
        matches!(self, Self::Home | Self::Stock | Self::Residency | Self::Lock | Self::Documents)
    }

    /// Whether its namespace has a home, which moves during the run.
    pub(crate) fn has_home(self) -> bool {
        matches!(self, Self::Home | Self::Lock)
    }

    /// Whether its sets are typed values.
    pub(crate) fn has_members(self) -> bool {
        matches!(self, Self::Members | Self::Fields)
    }

    /// Whether its clients are those of `register`.
    pub(crate) fn has_registers(self) -> bool {
        matches!(self, Self::Register | Self::Home | Self::Sink)
    }

    /// Whether an isolated region keeps writing, so that it has a backlog.
    pub(crate) fn writes_everywhere(self) -> bool {
        !matches!(self, Self::Home | Self::Residency | Self::Lock)
    }
}

/// The faults to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Nemesis {
    /// Nothing.
    None,
    /// A leader is partitioned from its region, or in one direction.
    Partition,
    /// A leader is killed with SIGKILL, and restarted.
    LeaderKill,
    /// All nodes of a region are killed at once, and restarted.
    RegionKill,
    /// A leader is suspended for longer than an election takes.
    Pause,
    /// The previous four in turn.
    Mixed,
    /// A region is partitioned from all others.
    Isolation,
    /// Two groups of regions are connected only through one region.
    Bridge,
    /// A region is partitioned until the others no longer retain the changes that it lacks.
    LongIsolation,
    /// The same, and the region's leader is killed during the repair.
    RepairKill,
    /// A region is partitioned while the leader of another is killed.
    Storm,
    /// A leader loses power, and all unsynced data.
    PowerLoss,
    /// All nodes of a region lose power at the same moment.
    RegionPowerLoss,
    /// A leader's disk fails every call.
    DiskError,
    /// A leader's disk is full.
    DiskFull,
    /// A leader's disk stalls repeatedly for a fifth of a second.
    DiskSlow,
    /// A leader's disk blocks writes for some seconds.
    DiskHang,
    /// One bit of a node's data is flipped while the node is down.
    BitFlip,
    /// A file of a node's data is deleted while the node is down.
    MissingFile,
    /// A node restarts with an older image of its disk.
    OldImage,
    /// A leader's wall clock jumps.
    ClockJump,
    /// A leader's wall clock drifts.
    ClockDrift,
    /// Packets have random delays, within a region or between regions.
    SlowLinks,
    /// Packets are lost, duplicated and reordered, within a region or between regions.
    LossyLinks,
    /// All connections are encrypted. The root CA and all certificates are replaced.
    NewRoot,
    /// The encrypted nodes of a region get new master keys, and lose power during and after that.
    NewMasterKey,
    /// The same while they renew their data keys.
    Renewal,
    /// A node loses its data, and joins again as a new one while another is partitioned.
    LostDisk,
    /// A region grows to five nodes, and returns to three.
    Resize,
    /// A shard moves off its leader and back, while the nodes involved are killed. Needs six nodes.
    Move,
    /// All nodes of a zone are killed during a move, briefly or until they lose replicas. Needs six nodes.
    ZoneKill,
    /// The previous two in turn.
    Zones,
    /// The shards double twice, each time with a kill, a power loss, a pause or a partition in the middle.
    Split,
    /// All of the above, two at a time where possible, on any node. Needs `--past`.
    All,
    /// The links of a region to the others get a low rate, a long round trip, resets and a backlog.
    ThinLinks,
}

impl Nemesis {
    /// Whether every node needs its own disk.
    pub(crate) fn needs_disks(self) -> bool {
        use Nemesis::*;
        matches!(
            self,
            PowerLoss
                | RegionPowerLoss
                | DiskError
                | DiskFull
                | DiskSlow
                | DiskHang
                | BitFlip
                | MissingFile
                | OldImage
                | NewMasterKey
                | Renewal
                | Split
                | All
        )
    }

    pub(crate) fn needs_zones(self) -> bool {
        matches!(self, Self::Move | Self::ZoneKill | Self::Zones)
    }

    /// Whether connections are encrypted.
    pub(crate) fn needs_certificates(self) -> bool {
        matches!(self, Self::NewRoot)
    }

    /// Whether files are encrypted.
    pub(crate) fn needs_keys(self) -> bool {
        matches!(self, Self::NewMasterKey | Self::Renewal)
    }

    /// Whether every node needs its own clock.
    pub(crate) fn needs_clocks(self) -> bool {
        matches!(self, Self::ClockJump | Self::ClockDrift | Self::All)
    }

    /// Whether it affects packets between the nodes of a region.
    fn needs_namespaces(self) -> bool {
        use Nemesis::*;
        matches!(self, Partition | Mixed | SlowLinks | LossyLinks | LostDisk | Split)
    }
}

/// An error that the harness injects to test the checkers. Such a run must be invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Sabotage {
    /// Registers are read from any replica, but checked for linearizability.
    LocalReads,
    /// An added element is deleted, but the history lacks the deletion.
    LostAdd,
    /// A deleted element is written again, but the history lacks the write.
    Resurrection,
    /// Sessions switch regions without sending their tokens.
    ForgottenTokens,
    /// Transactions on lists check only the keys that they write, which allows write skew.
    UncheckedReads,
}

impl Sabotage {
    /// The finding that the checkers must report.
    pub(crate) fn finding(self) -> FindingKind {
        match self {
            Self::LocalReads => FindingKind::NotLinearizable,
            Self::LostAdd => FindingKind::LostAdd,
            Self::Resurrection => FindingKind::Resurrection,
            Self::ForgottenTokens => FindingKind::SessionViolation,
            Self::UncheckedReads => FindingKind::NotSerializable,
        }
    }
}

/// The conflict rule of the namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Rule {
    Lww,
    Siblings,
}

/// The type of the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum NetworkKind {
    /// A network namespace per node, connected by a switch.
    Namespaces,
    /// Loopback, with a proxy for every link between regions. It cannot inject faults within a
    /// region.
    LoopbackProxy,
    /// Virtual time, with modelled links, disks and clocks. A seed replays, and needs no root.
    Virtual,
}

/// The parameters of one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) workload: Workload,
    pub(crate) nemesis: Nemesis,
    pub(crate) rule: Rule,
    pub(crate) sabotage: Option<Sabotage>,
    pub(crate) network: NetworkKind,
    pub(crate) regions: usize,
    pub(crate) nodes: u16,
    pub(crate) shards: u16,
    /// Duration of the clients' operations.
    pub(crate) secs: u64,
    pub(crate) seed: u64,
    /// Round-trip time between any two regions.
    pub(crate) round_trip_ms: u64,
    /// Nodes purge their logs within seconds, so that a node that was down needs a snapshot.
    #[serde(default)]
    pub(crate) short_log: bool,
    /// The cluster gets a past before the clients start (`crate::past`), and faults hit any node
    /// instead of the busiest leader.
    #[serde(default)]
    pub(crate) past: bool,
    /// Clients write so fast that followers apply lazily (`crate::workload::busy`).
    #[serde(default)]
    pub(crate) busy: bool,
    /// What happens in a generated history, instead of a nemesis.
    #[serde(default)]
    pub(crate) script: Option<Script>,
    /// The server's executable.
    pub(crate) program: PathBuf,
}

impl Plan {
    pub(crate) fn region_names(&self) -> Vec<String> {
        REGIONS.iter().take(self.regions).map(|name| (*name).to_owned()).collect()
    }

    /// The regions that have clients, and always hold the namespace.
    pub(crate) fn holders(&self) -> Vec<String> {
        let mut regions = self.region_names();
        regions.truncate(self.regions - usize::from(self.has_spare()));
        regions
    }

    /// The number of nodes in the region at a position.
    pub(crate) fn nodes_in(&self, region: usize) -> u16 {
        self.script.as_ref().filter(|_| region > 0).map_or(self.nodes, |it| it.peer_nodes)
    }

    /// Whether the last region has none of the workload's clients.
    pub(crate) fn has_spare(&self) -> bool {
        self.workload == Workload::Residency || self.script.as_ref().is_some_and(|it| it.has_spare)
    }

    /// Whether the namespace's policy lists the regions with clients. Otherwise, all regions have a copy.
    pub(crate) fn lists_holders(&self) -> bool {
        self.workload == Workload::Residency || self.workload.has_home()
    }

    /// Whether the cluster has TLS and access control.
    pub(crate) fn has_grants(&self) -> bool {
        self.past || self.script.as_ref().is_some_and(|it| it.has_grants)
    }

    /// Whether a region has a continuous backup, with undos, restores and erasures.
    pub(crate) fn is_followed(&self) -> bool {
        self.script.as_ref().is_some_and(|it| it.is_followed)
    }

    pub(crate) fn has_queries(&self) -> bool {
        self.script.as_ref().is_some_and(|it| it.has_queries)
    }

    pub(crate) fn encrypts_files(&self) -> bool {
        self.past
            || self.nemesis.needs_keys()
            || self.script.as_ref().is_some_and(|it| it.encrypts_files)
    }

    /// Whether the node with this id encrypts its files. In three of four pasts, one of the first three
    /// nodes of each region does not, but its replacement does.
    pub(crate) fn encrypts(&self, node_id: u64) -> bool {
        if self.past { node_id != self.seed % 4 } else { self.encrypts_files() }
    }

    pub(crate) fn has_zones(&self) -> bool {
        self.nodes >= ZONED_NODES
    }

    pub(crate) fn zones(&self) -> Vec<String> {
        ZONES.iter().filter(|_| self.has_zones()).map(|&name| name.to_owned()).collect()
    }

    /// Whether snapshots are slow, so that a returning replica has the log long before the data.
    pub(crate) fn has_slow_moves(&self) -> bool {
        self.nemesis == Nemesis::Move && !(self.short_log || self.past || self.busy)
    }

    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_millis(self.round_trip_ms)
    }

    /// For example `register-leader-kill-2x3-seed7`.
    pub(crate) fn name(&self) -> String {
        let Self { workload, nemesis, sabotage, regions, nodes, seed, .. } = self;
        let suffix =
            sabotage.map(|sabotage| format!("-with-{}", cli_name(sabotage))).unwrap_or_default();
        let log = match (self.past, self.short_log) {
            (true, _) => "-past",
            (false, true) => "-short-log",
            (false, false) => "",
        };
        let workload = cli_name(*workload);
        let nemesis =
            if self.script.is_some() { "generated".to_owned() } else { cli_name(*nemesis) };
        let busy = if self.busy { "-busy" } else { "" };
        let is_limited = self.script.as_ref().is_some_and(|script| script.progress_seed.is_some());
        let links = if is_limited { "-limited-links" } else { "" };
        let undo = if self.is_followed() { "-undo" } else { "" };
        let queries = if self.has_queries() { "-queries" } else { "" };
        format!(
            "{workload}-{nemesis}{suffix}{busy}{links}{undo}{queries}{log}-{regions}x{nodes}-seed{seed}"
        )
    }

    /// The approximate duration, including the start and stop of the nodes.
    pub(crate) fn estimated_duration(&self) -> Duration {
        Duration::from_secs(self.secs + if self.past { 80 } else { 20 })
    }

    /// Returns the reason why this plan cannot be executed, if any.
    pub(crate) fn unsupported_reason(&self) -> Option<&'static str> {
        if self.network == NetworkKind::LoopbackProxy && self.nemesis.needs_namespaces() {
            return Some("the loopback proxy cannot inject faults within a region");
        }
        if self.nemesis.needs_zones() && !(self.has_zones() && self.shards > 1) {
            return Some("this nemesis needs six nodes in each region, and two shards");
        }
        let can_grow = self.nodes == 3 || self.has_zones();
        if self.past && (self.network == NetworkKind::LoopbackProxy || !can_grow) {
            return Some(
                "a past needs namespaces or virtual time, and three or at least six nodes in each region",
            );
        }
        if self.nemesis == Nemesis::All && !(self.past && self.regions > 1) {
            return Some("the nemesis `all` needs --past, and two regions");
        }
        if self.nemesis == Nemesis::ThinLinks && self.regions < 2 {
            return Some("this nemesis needs two regions");
        }
        if self.workload.has_policy() && self.regions < 2 {
            return Some("this workload needs two regions");
        }
        if self.busy && (self.workload != Workload::Register || self.nodes < 2) {
            return Some("--busy needs the workload `register`, and regions with followers");
        }
        let needs_backlog = matches!(self.nemesis, Nemesis::LongIsolation | Nemesis::RepairKill);
        if needs_backlog && !self.workload.writes_everywhere() {
            return Some("in this workload, an isolated region may write nothing");
        }
        let is_bridge = self.nemesis == Nemesis::Bridge;
        (is_bridge && self.regions < 3).then_some("a bridge needs three regions")
    }

    /// Size of each value, in bytes.
    pub(crate) fn value_bytes(&self) -> usize {
        if self.busy {
            // Their number fills the logs.
            1 << 10
        } else if self.past {
            // Enough for both logs, and less work for nodes that encrypt.
            8 << 10
        } else if self.short_log {
            // Large enough to exceed the Raft log's budget within seconds...
            32 << 10
        } else if self.has_small_change_log() {
            // ...and that of the change log.
            8 << 10
        } else {
            16
        }
    }

    /// The size of the change log, per namespace and shard, that a region retains for an isolated
    /// peer in runs with [`Nemesis::LongIsolation`] and [`Nemesis::RepairKill`].
    pub(crate) fn change_log_bytes(&self) -> u64 {
        match self.workload {
            // Additions are small; `value_bytes` does not apply.
            Workload::Typed
            | Workload::Members
            | Workload::Fields
            | Workload::Stock
            | Workload::Documents => 4 << 10,
            Workload::Register
            | Workload::GSet
            | Workload::Delete
            | Workload::Sessions
            | Workload::Home
            | Workload::Lock
            | Workload::Sink
            | Workload::Bank
            | Workload::ListAppend
            | Workload::Residency => 256 << 10,
        }
    }

    /// Server arguments in addition to the configuration file.
    pub(crate) fn server_arguments(&self) -> Vec<String> {
        // The nodes may share a disk with anything else.
        let mut settings = vec!["placement.max_disk_percent=100".to_owned()];
        // The delay only serves clients of earlier releases.
        settings.push("placement.split_delay=0s".to_owned());
        if self.has_small_change_log() {
            settings.push(format!("{CHANGE_LOG_KEY}={}", self.change_log_bytes()));
        } else if self.script.as_ref().is_some_and(|script| script.progress_seed.is_some()) {
            // The check of progress expects a stream then, and its backlog would exceed the demo's change log.
            settings.push(format!("{CHANGE_LOG_KEY}=64MiB"));
        }
        if self.has_zones() {
            settings.push(format!("placement.down_after={}s", DOWN_AFTER.as_secs()));
            settings.push("placement.purge_delay=1s".to_owned());
        }
        if self.has_slow_moves() {
            settings.push(format!("placement.bytes_per_second={SLOW_MOVE_BYTES_PER_SECOND}"));
        }
        if self.short_log || self.past {
            settings.extend(SHORT_LOG.map(str::to_owned));
        }
        if self.has_grants() {
            // No configuration lists the nodes that join later.
            settings.push("replication.learn_addresses=true".to_owned());
        }
        if matches!(self.nemesis, Nemesis::BitFlip | Nemesis::MissingFile | Nemesis::All) {
            // Flushes create files to damage, and scrubbing detects the damage.
            settings.extend(
                ["storage.flush_interval=1s", "storage.scrub_interval=2s"].map(str::to_owned),
            );
        }
        if self.network == NetworkKind::Virtual {
            settings.extend(PRODUCTION_ELECTIONS.map(str::to_owned));
        }
        settings.extend(self.script.iter().flat_map(Script::settings));
        settings.into_iter().flat_map(|setting| ["--set".to_owned(), setting]).collect()
    }

    fn has_small_change_log(&self) -> bool {
        matches!(self.nemesis, Nemesis::LongIsolation | Nemesis::RepairKill | Nemesis::All)
            || self.script.is_some() && self.short_log
    }

    /// A plan for tests, which change the fields that matter to them.
    #[cfg(test)]
    pub(crate) fn example() -> Self {
        Self {
            workload: Workload::Register,
            nemesis: Nemesis::None,
            rule: Rule::Lww,
            sabotage: None,
            network: NetworkKind::Namespaces,
            regions: 2,
            nodes: 3,
            shards: 4,
            secs: 1,
            seed: 12_345,
            round_trip_ms: 1,
            short_log: false,
            past: false,
            busy: false,
            script: None,
            program: "tombolo".into(),
        }
    }
}

/// Returns the name of a value on the command line.
pub(crate) fn cli_name(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
