//! Makes a full backup of a region.

mod cut;
mod export;

use tombolo_backup::{Backup, Begin, Instance, Recipients, Summary, Target};
use tombolo_client::{Client, proto::GetClusterResponse};
use tombolo_core::split::ShardMap;

use crate::{Error, map_of_region};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A complete backup.
pub struct Created {
    pub name: String,
    pub summary: Summary,
    /// Whether it may have only some keys of a namespace that was deleted meanwhile.
    pub is_partial: bool,
}

/// Stores all shards at one cut, or else as their surviving replicas have them.
///
/// # Errors
/// If a shard cannot be read, or the place cannot be written.
pub async fn create(
    client: &Client,
    target: &Target,
    cluster: &GetClusterResponse,
    recipients: &Recipients,
    from_survivors: bool,
) -> Result<Created, Error> {
    let (begin, map) = begin_of(cluster, recipients);
    let mut backup = Backup::begin(target, begin).await?;
    let stored = match from_survivors {
        true => export::store_shards(client, &mut backup, map, None, target).await,
        false => cut::store_at_one_cut(client, &mut backup, &map, target).await,
    };
    if stored.is_err() {
        backup.abandon().await;
    }
    stored?;
    let summary = backup.finish(VERSION).await?;
    let is_partial = !from_survivors && has_part_of_deleted(client, &backup, &summary).await?;
    Ok(Created { name: backup.name().to_owned(), summary, is_partial })
}

/// Also gives the region's clock to the place.
pub async fn ask_region(client: &Client, target: &mut Target) -> Result<GetClusterResponse, Error> {
    let cluster = client.cluster().await?;
    if let Some(now) = cluster.time.and_then(|time| time.try_into().ok()) {
        target.set_time(now);
    }
    Ok(cluster)
}

pub fn begin_of(cluster: &GetClusterResponse, recipients: &Recipients) -> (Begin, ShardMap) {
    let map = map_of_region(cluster);
    let begin =
        Begin::new(&cluster.cluster_id, &cluster.region, map.tree().founding().into(), recipients);
    (Begin { instance: Instance::of(cluster), ..begin }, map)
}

async fn has_part_of_deleted(
    client: &Client,
    backup: &Backup<'_>,
    summary: &Summary,
) -> Result<bool, Error> {
    let mut changed = backup.changed_namespaces(summary).await?;
    if !changed.is_empty() {
        for namespace in client.admin().list_namespaces().await? {
            changed.remove(&namespace.id);
        }
    }
    Ok(!changed.is_empty())
}
