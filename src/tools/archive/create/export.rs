//! Copies the shards of a region into a backup.

use std::cmp::Reverse;

use tombolo_backup::{Backup, Cut, PartWriter, ShardIndex, Target};
use tombolo_client::{Client, Code, Status, Streaming, proto as v1};
use tombolo_core::split::ShardMap;
use tombolo_health::show::counted;

use crate::{Error, SHARD_SPLIT};

/// Exports of one shard. Each replica that moves, splits or fails can end one.
const ATTEMPTS: u32 = 5;

/// Stores the shards, or their children, and the catalog last. Without a cut, it reads the
/// surviving replicas.
pub(super) async fn store_shards(
    client: &Client,
    backup: &mut Backup<'_>,
    mut map: ShardMap,
    cut: Option<&Cut>,
    target: &Target,
) -> Result<(), Error> {
    let (tree, from_survivors, mut number) = (map.tree(), cut.is_none(), 0);
    let mut pending: Vec<_> = tree.ids_at(tree.founding()).collect();
    pending.sort_by_key(|&id| Reverse((id == tree.catalog(), id)));
    while let Some(id) = pending.pop() {
        let shard = id.0.into();
        let pin = cut.map(|it| it.pin_of(shard));
        let request = v1::ExportShardRequest {
            shard,
            from_survivors,
            pin,
            lists_empty: true,
            ..Default::default()
        };
        if !map.has_split(id)
            && let Some(records) = store_shard(client, backup, request, target).await?
        {
            number += 1;
            let (records, shards) = (counted(records, "record"), counted(map.count(), "shard"));
            target.note(&format!("shard {id}: {records} ({number} of {shards})"));
        } else {
            map.split(id);
            pending.extend(tree.children(id).into_iter().flatten().rev());
        }
    }
    let shard = tree.catalog().0.into();
    if map.has_split(tree.catalog()) && backup.shard(shard).await?.is_none() {
        let request = v1::ExportShardRequest {
            shard,
            catalog_only: true,
            from_survivors,
            ..Default::default()
        };
        store_shard(client, backup, request, target).await?;
    }
    Ok(())
}

/// Returns the number of records; `None` if the shard has split.
async fn store_shard(
    client: &Client,
    backup: &mut Backup<'_>,
    request: v1::ExportShardRequest,
    target: &Target,
) -> Result<Option<u64>, Error> {
    let v1::ExportShardRequest { shard, catalog_only, from_survivors, pin, .. } = request;
    let pin = pin.unwrap_or_default();
    let mut attempt = 1;
    loop {
        let mut index = ShardIndex {
            shard,
            catalog_only,
            from_survivors,
            commit_steps: pin.commit_steps,
            received_digest: pin.received_digest(),
            ..ShardIndex::default()
        };
        let messages = match client.admin().export(request).await {
            Err(error) if error.reason() == Some(SHARD_SPLIT) => return Ok(None),
            opened => opened?,
        };
        let Some(status) = store_parts(messages, backup, &mut index).await? else {
            backup.finish_shard(&index).await?;
            return Ok(Some(index.records));
        };
        // Without details, the connection has broken.
        let has_other_host = status.code() == Code::Unavailable && !status.details().is_empty();
        if !has_other_host || attempt == ATTEMPTS {
            return Err(Error::ExportEnded(status));
        }
        target.note(&format!("{}; reading the shard again", status.message()));
        backup.abandon_shard(&index).await;
        attempt += 1;
    }
}

/// Stores one export. Returns the status that has interrupted it, if any.
async fn store_parts(
    mut messages: Streaming<v1::ExportShardResponse>,
    backup: &Backup<'_>,
    index: &mut ShardIndex,
) -> Result<Option<Status>, Error> {
    let mut part = PartWriter::default();
    while let Some(message) = messages.message().await.transpose() {
        let Ok(message) = message else { return Ok(message.err()) };
        index.count(&message).map_err(Error::Other)?;
        if message.body.is_some() && part.add(&message) {
            backup.add_part(index, &mut part).await?;
        }
    }
    backup.add_part(index, &mut part).await?;
    Ok(None)
}
