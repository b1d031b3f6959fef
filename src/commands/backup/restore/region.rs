//! The shards of the region in which a backup is restored. They may split until the restore has begun.

use std::{collections::BTreeMap, io::Write, time::Duration};

use tombolo_client::{Client, Error, proto as v1};
use tombolo_core::{ShardId, split::ShardMap};

use crate::backup::{SHARD_SPLIT, TIMEOUT, import_request, map_of_region};
use crate::ctl::waiting::Waiting;
use crate::exit::Failure;
use crate::io::Io;

/// A region that has just started hears of a split from the others within this time.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a request to every shard, and adds the splits that it meets to `map`.
pub(super) async fn send_to_all(
    client: &Client,
    map: &mut ShardMap,
    request: impl Fn(ShardId) -> v1::ImportShardRequest,
) -> Result<Vec<v1::ImportShardResponse>, Error> {
    let (mut responses, mut waiting) = (BTreeMap::new(), None);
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
                let waiting = waiting.get_or_insert_with(|| Waiting::with_timeout(TIMEOUT).quick());
                if !waiting.next_poll().await {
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
    io: &mut Io,
) -> Result<ShardMap, Failure> {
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
    writeln!(io.err, "waiting until the region has split into {count} shards, like the backup")?;
    wait_for_shards(client, count).await
}

/// A restore must not split the other regions.
async fn wait_for_decision(client: &Client, count: u16) -> Result<(), Failure> {
    let waiting = Waiting::with_timeout(DECISION_TIMEOUT).quick();
    loop {
        let wanted = client.cluster().await?.shard_count;
        if u32::from(count) <= wanted {
            return Ok(());
        }
        if !waiting.next_poll().await {
            return Err(Failure::Usage(format!(
                "the backup has split into {count} shards, but this region knows only of {wanted}: \
                 check that it reaches the other regions; if they have {wanted}, too, restore an \
                 older backup, or recover the region without one"
            )));
        }
    }
}

/// Fails if no shard splits for a long time.
async fn wait_for_shards(client: &Client, count: u16) -> Result<ShardMap, Failure> {
    let (mut reached, mut waiting) = (0, Waiting::with_timeout(TIMEOUT));
    loop {
        let map = map_of_region(&client.cluster().await?);
        if map.to_split(count).is_empty() {
            return Ok(map);
        }
        if reached < map.count() {
            (reached, waiting) = (map.count(), Waiting::with_timeout(TIMEOUT).quick());
        }
        if !waiting.next_poll().await {
            return Err(Failure::Other(format!(
                "nothing was restored: the region has {reached} of {count} shards; `tombolo ctl \
                 shards list` shows what the split waits for"
            )));
        }
    }
}
