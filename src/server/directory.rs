//! The data directory of a node: its identity, the Raft log, the data store, and the free space on
//! its disk.
//!
//! Invariants:
//! * A directory belongs to one node of one cluster. A configuration that names another is refused.
//! * The Raft log and the data store record the same directory id, so that neither can be replaced
//!   alone.

use std::{fs, io, path::Path, time::Duration};

use anyhow::Context;
use tombolo_core::{ShardId, roster::Roster};
use tombolo_encryption::Keyring;
use tombolo_raftlog::{Identity, RaftLog};
use tombolo_shard::{Headroom, Role, Shards, catalog::Topology};
use tombolo_storage::{ShardStore, StorageError, Store};
use tombolo_tasks::{Failure, Worker};

use crate::{assignment, config::Config, copies, detach, refusal::refuse};

/// Time between two measurements of the free disk space.
const DISK_INTERVAL: Duration = Duration::from_secs(2);
/// Measurements between two log lines about each copy that is kept: one hour.
const KEPT_COPIES_LOG_TICKS: u32 = 1800;

/// An open data directory.
pub(crate) struct Directory {
    /// Random; a directory that was wiped gets a new one.
    pub(crate) id: String,
    /// Whether this is the first start with it.
    pub(crate) is_new: bool,
    pub(crate) log: RaftLog,
    pub(crate) store: Store,
    /// The founding shards, and then the stored children. Kept open until the Raft groups use them, so
    /// that each is loaded only once.
    pub(crate) shards: Vec<ShardStore>,
}

impl Directory {
    /// Opens the directory, or creates it.
    pub(crate) fn open(config: &Config, keyring: Option<&Keyring>) -> anyhow::Result<Self> {
        let dir = &config.data_dir;
        create(dir)?;
        let log = open_log(config, &dir.join("raft"), keyring)?;
        detach::claim(config, &log)?;
        let (id, is_new) = claim(config, &log)?;
        let (store, shards) = open_store(config, &dir.join("data"), keyring)?;
        store.claim(&id).context("the data store and the Raft log do not belong together")?;
        // A full disk must not prevent the start.
        if fs::write(dir.join("data").join(RUNNING), "").is_ok() {
            sync_directory(&dir.join("data"))?;
        }
        sync_directory(dir)?;
        Ok(Self { id, is_new, log, store, shards })
    }

    /// Whether the node has never stored an entry of any Raft group.
    pub(crate) fn has_no_entries(&self) -> bool {
        self.shards
            .iter()
            .all(|shard| self.log.group(u64::from(shard.id().0)).state().last.is_none())
    }

    /// Whether this node's region has data that it did not receive by joining. Such a region
    /// ignores the setting `join`.
    pub(crate) fn has_own_data(&self, topology: &Topology, roster: &Roster) -> bool {
        self.shards.iter().any(|shard| {
            // If the data was damaged, only the log shows that it existed.
            let is_missing = shard.applied().is_none()
                && Role::of(topology, roster, shard.id()).is_host()
                && self.log.group(u64::from(shard.id().0)).state().purged.is_some();
            let has_joined = shard.members().recorded(topology.region).is_some();
            // The data may be on other nodes. A region that joins records that before replicas move.
            let applied = shard.watch_roster().borrow().clone();
            let is_spread =
                applied.placement.shards.keys().any(|&id| !applied.names(id, topology.node));
            is_missing || (!has_joined && (is_spread || !shard.frontiers().is_empty()))
        })
    }
}

/// Creates a data directory durably, unless it exists.
pub(crate) fn create(dir: &Path) -> anyhow::Result<()> {
    let is_new = !dir.exists();
    fs::create_dir_all(dir)
        .with_context(|| format!("cannot create the data directory {}", dir.display()))?;
    if let (true, Some(parent)) = (is_new, dir.parent()) {
        sync_directory(parent)?;
    }
    Ok(())
}

/// The number of shards that a data directory was created with; `None` if it is new or unreadable.
pub(crate) fn shard_count(data_dir: &Path) -> Option<u32> {
    Some(RaftLog::identity_in(&data_dir.join("raft"))?.shard_count)
}

fn open_log(config: &Config, dir: &Path, keyring: Option<&Keyring>) -> anyhow::Result<RaftLog> {
    let settings = tombolo_raftlog::Config {
        segment_bytes: config.raft_log.segment_bytes,
        cache_bytes: config.raft_log.cache_bytes,
        spare_segments: config.raft_log.spare_segments(config.storage.flush_log_bytes),
    };
    let (log, recovery) = RaftLog::open_with_keyring(dir, settings, keyring.cloned())
        .with_context(|| format!("cannot open the Raft log in {}", dir.display()))?;
    tracing::info!(
        entries = recovery.entries,
        segments = recovery.segments,
        torn_tail_bytes = recovery.torn_tail_bytes,
        seconds = recovery.took.as_secs_f64(),
        "Raft log opened"
    );
    Ok(log)
}

/// Opens the data store and loads all shards. A damaged store is replaced by an empty one, which
/// the Raft groups fill again.
fn open_store(
    config: &Config,
    dir: &Path,
    keyring: Option<&Keyring>,
) -> anyhow::Result<(Store, Vec<ShardStore>)> {
    let open = || {
        Store::open_with(dir, config.storage.store, keyring.cloned())
            .with_context(|| format!("cannot open the data store in {}", dir.display()))
    };
    let load = |store: &Store| -> Result<Vec<ShardStore>, StorageError> {
        let children = store.stored_shards().split_off(&ShardId(config.shards));
        (0..config.shards).map(ShardId).chain(children).map(|id| store.shard(id)).collect()
    };
    let mut store = open()?;
    let mut shards = load(&store);
    if shards.as_ref().is_err_and(StorageError::is_corruption) {
        // The store has recorded the damage. Opening it again moves the damaged files aside.
        drop(store);
        store = open()?;
        shards = load(&store);
    }
    Ok((store, shards.context("cannot load the shards")?))
}

/// An empty file beside the data store, from the start of a node until the store is closed with all applied writes.
const RUNNING: &str = "running";

pub(crate) fn note_clean_stop(config: &Config) {
    // If it stays, an offline dump only warns needlessly.
    let _ = fs::remove_file(config.data_dir.join("data").join(RUNNING));
}

/// Whether `dir`, which is a data directory or the store in it, is that of a node that has crashed.
pub(crate) fn was_left_running(dir: &Path) -> bool {
    let parent = dir.parent().filter(|_| dir.ends_with("db"));
    [parent.unwrap_or(dir), &dir.join("data")].iter().any(|it| it.join(RUNNING).exists())
}

/// Makes the entries of a directory survive a power loss.
fn sync_directory(dir: &Path) -> anyhow::Result<()> {
    // The parent of a relative path may be the empty path.
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    let synced = tombolo_files::sync_dir(dir);
    synced.with_context(|| format!("cannot sync the directory {}", dir.display()))
}

/// Records the owner of the directory at the first start, and checks it at every later start.
/// Returns the directory's id, and whether it is new.
fn claim(config: &Config, log: &RaftLog) -> anyhow::Result<(String, bool)> {
    let Some(found) = log.identity() else {
        let directory_id = assignment::planned_directory_id(&config.data_dir)
            .unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
        let identity = Identity {
            cluster_id: config.cluster_id.clone(),
            region: config.region.clone(),
            node_id: config.node_id,
            directory_id: directory_id.clone(),
            incarnation: 1,
            shard_count: u32::from(config.shards),
        };
        log.set_identity(identity).context("writing the node's identity")?;
        assignment::mark_joined(&config.data_dir)?;
        return Ok((directory_id, true));
    };
    assignment::mark_joined(&config.data_dir)?;
    compare_identity(config, &found)?;
    Ok((found.directory_id, false))
}

/// Checks that a data directory belongs to no node, before it is given to a region.
pub(crate) fn check_unowned(dir: &Path) -> anyhow::Result<()> {
    let Some(Identity { cluster_id, region, node_id, .. }) =
        RaftLog::identity_in(&dir.join("raft"))
    else {
        return Ok(());
    };
    refuse!(
        "the data directory {} belongs to node {node_id} of cluster `{cluster_id}`, region `{region}`: start it \
         with that node's --config, or choose another data_dir",
        dir.display()
    )
}

/// Checks that the configuration fits the data directory, before anything is written to it.
pub(crate) fn check_owner(config: &Config) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    if let Some(mut found) = RaftLog::identity_in(&dir.join("raft")) {
        found.cluster_id = config.detach_as.clone().unwrap_or(found.cluster_id);
        return compare_identity(config, &found);
    }
    if assignment::planned_directory_id(dir).is_none() {
        return Ok(());
    }
    // The Raft log would record other values than the region's for good.
    for (key, configured) in [
        ("cluster_id", &config.cluster_id),
        ("region", &config.region),
        ("shards", &config.shards.to_string()),
    ] {
        if let Some(joined) = assignment::stored_text(dir, key).filter(|it| it != configured) {
            refuse!(
                "the region that this node has joined has {key} = {joined}, but the configuration \
                 has {configured}: correct or remove that setting"
            );
        }
    }
    Ok(())
}

fn compare_identity(config: &Config, found: &Identity) -> anyhow::Result<()> {
    let dir = config.data_dir.display();
    for (kind, configured, recorded) in [
        ("cluster", &config.cluster_id, &found.cluster_id),
        ("region", &config.region, &found.region),
        ("node", &config.node_id.to_string(), &found.node_id.to_string()),
    ] {
        if configured != recorded {
            refuse!(
                "the data directory {dir} belongs to {kind} `{recorded}`, but the configuration is \
                 for `{configured}`: correct the configuration, or choose another data_dir"
            );
        }
    }
    if found.shard_count != u32::from(config.shards) {
        refuse!(
            "the data directory {dir} was created with {0} shards, but the configuration has {1}; \
             this setting cannot change, even after a split: set shards = {0}, and use \
             `tombolo ctl shards split` to get more; if the region's other nodes are running with {1}, \
             this directory has none of their data: choose another data_dir",
            found.shard_count,
            config.shards
        );
    }
    Ok(())
}

/// Measures the free disk space. Writes are refused if it is too low.
pub(crate) fn measure_free_space(store: &Store, headroom: &Headroom) -> io::Result<()> {
    let disk = rustix::fs::statvfs(store.dir())?;
    // Like `df`, without the blocks that are reserved for other users.
    let usable = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_add(disk.f_bavail);
    headroom.observe_size(usable.saturating_mul(disk.f_frsize));
    headroom.observe(disk.f_bavail.saturating_mul(disk.f_frsize));
    Ok(())
}

/// Periodically measures the free disk space, and removes copies of old data that are no longer
/// needed or that take up too much space.
pub(crate) async fn watch_disk(store: Store, shards: Shards, worker: Worker) {
    let mut worker = worker.every(DISK_INTERVAL);
    let mut tick_numbers = (0..KEPT_COPIES_LOG_TICKS).cycle();
    while let Some(pass) = worker.next_pass().await {
        let logs_kept = tick_numbers.next() == Some(0);
        let replicas = shards.clone();
        let applied =
            tombolo_tasks::blocking(move || copies::remove_unneeded(&replicas, logs_kept)).await;
        pass.check("check or remove the copies of old data", applied.map_err(Failure::new));
        pass.check("read the free disk space", measure_free_space(&store, shards.headroom()));
    }
}
