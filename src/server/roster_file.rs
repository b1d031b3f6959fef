//! The copy of the region's roster that a node keeps outside its data store.
//!
//! The roster is part of the data, and the configuration only has the nodes of the first start. A
//! node that has lost its data needs the copy to find the nodes from which it can get the data back.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::sync::watch;
use tombolo_core::{NodeId, ShardId, roster::Roster};
use tombolo_sabotage::Bug;
use tombolo_tasks::{Failure, Worker};

use crate::{assignment::write_durably, config::Config, directory::Directory, refusal::refuse};

const FILE: &str = "roster";
/// Time until a write that has failed is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The directory of the files in which a node remembers the other nodes of its region.
pub(crate) fn peers_dir(config: &Config) -> PathBuf {
    config.data_dir.join("peers")
}

/// Returns the newest roster in the data directory; an empty one if there is none.
///
/// # Errors
/// If the region knows this node with another Raft log.
pub(crate) fn load(
    config: &Config,
    directory: &Directory,
    catalog: ShardId,
) -> anyhow::Result<Arc<Roster>> {
    let applied = directory.shards[usize::from(catalog.0)].watch_roster().borrow().clone();
    if Bug::ConfiguredMembers.is_on() {
        return Ok(applied);
    }
    // Earlier versions did not write the file.
    let salvaged = || (applied.version == 0).then(|| directory.store.salvage_roster(catalog))?;
    let Some(copy) = stored(config).or_else(salvaged) else {
        return Ok(applied);
    };
    let own = copy.nodes.get(&NodeId(config.node_id));
    if own.and_then(|own| own.known_directory()).is_some_and(|id| id != directory.id) {
        if copy.nodes.len() == 1 {
            return Ok(applied);
        }
        refuse!(
            "the data directory {} has lost the Raft log of node {}, and with it the node's votes: \
             move the directory away, and start with `--join`, so that the node gets a new node id",
            config.data_dir.display(),
            config.node_id
        );
    }
    Ok(if applied.version < copy.version { Arc::new(copy) } else { applied })
}

/// The roster in the file. A file that cannot be read counts as missing: the data and the other nodes have
/// the roster, too.
pub(crate) fn stored(config: &Config) -> Option<Roster> {
    let file = peers_dir(config).join(FILE);
    let problem = match fs::read(&file) {
        Ok(bytes) => match Roster::from_bytes(bytes.into()) {
            Ok(roster) => return Some(roster),
            Err(error) => error.to_string(),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => error.to_string(),
    };
    tracing::warn!(file = %file.display(), problem, "cannot read the list of the region's nodes");
    None
}

/// Writes each roster that this node applies to the file in `dir`, from `first_version` on.
pub(crate) async fn maintain(
    dir: PathBuf,
    applied: watch::Receiver<Arc<Roster>>,
    first_version: u64,
    worker: Worker,
) {
    let (mut worker, mut next_version) = (worker.waking_on(applied.clone()), first_version.max(1));
    while let Some(mut pass) = worker.next_pass().await {
        let stored = store(&dir, &applied, &mut next_version).await;
        if pass.check("store the roster", stored.map_err(|it| Failure::of(&*it))).is_none() {
            pass.pause_for(RETRY_INTERVAL);
        }
    }
    if let Err(error) = store(&dir, &applied, &mut next_version).await {
        tracing::warn!("{error:#}");
    }
}

async fn store(
    dir: &Path,
    applied: &watch::Receiver<Arc<Roster>>,
    next_version: &mut u64,
) -> anyhow::Result<()> {
    let roster = applied.borrow().clone();
    if *next_version <= roster.version {
        let (dir, bytes) = (dir.to_owned(), roster.to_bytes());
        tombolo_tasks::blocking(move || write_durably(&dir, FILE, bytes)).await?;
        *next_version = roster.version + 1;
    }
    Ok(())
}
