//! The shards of the region in which a backup is restored. They may split until the restore has begun.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::{Instant, sleep};
use tombolo_backup::Target;
use tombolo_client::{Client, proto as v1};
use tombolo_core::{ShardId, split::ShardMap};

use super::import_request;
use crate::{Error, SHARD_SPLIT, map_of_region};

/// A region that has just started hears of a split from the others within this time.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the next split of a shard.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Sends a request to every shard, and adds the splits that it meets to `map`.
pub(super) async fn send_to_all(
    client: &Client,
    map: &mut ShardMap,
    request: impl Fn(ShardId) -> v1::ImportShardRequest,
) -> Result<Vec<v1::ImportShardResponse>, tombolo_client::Error> {
    let mut responses = BTreeMap::new();
    let mut deadline = None;
    while let Some(shard) = map.groups().into_iter().find(|id| !responses.contains_key(id)) {
        match client.admin().import_part(request(shard)).await {
            Ok(response) => {
                if response.catalog_only {
                    map.split(shard);
                }
                responses.insert(shard, response);
            }
            Err(error) if error.reason() != Some(SHARD_SPLIT) => return Err(error),
            Err(_) if map.split(shard) => {}
            Err(error) => {
                // The catalog's shard begins no restore until its children have started.
                if !pause(*deadline.get_or_insert(Instant::now() + SPLIT_TIMEOUT)).await {
                    return Err(error);
                }
            }
        }
    }
    Ok(responses.into_values().collect())
}

/// Returns the map of the region, once it has split as far as a backup. Splits a new cluster for that.
pub(super) async fn split_like(
    client: &Client,
    backup: &ShardMap,
    has_peers: bool,
    target: &Target,
) -> Result<ShardMap, Error> {
    let (cluster, tree) = (client.cluster().await?, backup.tree());
    let map = map_of_region(&cluster);
    if backup.parents().all(|id| map.has_split(id)) {
        return Ok(map);
    }
    let finest = backup.leaves().last().and_then(|&id| tree.position(id));
    let count = finest.map_or(tree.founding(), |it| it.count);
    if has_peers {
        wait_for_decision(client, count).await?;
    } else {
        // A split cannot be undone, and the address may be that of the wrong region.
        let check = v1::ImportShardRequest { check_empty: true, ..import_request(tree.catalog()) };
        client.admin().import_part(check).await?;
        if cluster.shard_count < count.into() {
            client.admin().split_shards(count.into()).await?;
        }
    }
    target
        .note(&format!("waiting until the region has split into {count} shards, like the backup"));
    wait_for_shards(client, count).await
}

/// A restore must not split the other regions.
async fn wait_for_decision(client: &Client, count: u16) -> Result<(), Error> {
    let deadline = Instant::now() + DECISION_TIMEOUT;
    loop {
        let wanted = client.cluster().await?.shard_count;
        if u32::from(count) <= wanted {
            return Ok(());
        }
        if !pause(deadline).await {
            return Err(Error::Usage(format!(
                "the backup has split into {count} shards, but this region knows only of {wanted}: \
                 check that it reaches the other regions; if they have {wanted}, too, restore an \
                 older backup, or recover the region without one"
            )));
        }
    }
}

/// Fails if no shard splits for a long time.
async fn wait_for_shards(client: &Client, count: u16) -> Result<ShardMap, Error> {
    let mut reached = 0;
    let mut deadline = Instant::now() + SPLIT_TIMEOUT;
    loop {
        let map = map_of_region(&client.cluster().await?);
        if map.to_split(count).is_empty() {
            return Ok(map);
        }
        if reached < map.count() {
            reached = map.count();
            deadline = Instant::now() + SPLIT_TIMEOUT;
        }
        if !pause(deadline).await {
            return Err(Error::Other(format!(
                "nothing was restored: the region has {reached} of {count} shards; `tombolo ctl \
                 shards list` shows what the split waits for"
            )));
        }
    }
}

/// Pauses before the next poll. Returns false at once if the time is up.
async fn pause(deadline: Instant) -> bool {
    let has_time = Instant::now() < deadline;
    if has_time {
        sleep(POLL_INTERVAL).await;
    }
    has_time
}
