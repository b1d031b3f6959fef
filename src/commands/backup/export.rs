//! Copies one shard of a region into a backup.

use std::io::Write;

use tombolo_backup::{Backup, PartWriter, ShardIndex};
use tombolo_client::{Client, Code, Status};
use tombolo_text::printable;

use crate::exit::Failure;
use crate::io::Io;

/// Exports of one shard. Each replica that moves or fails can end one.
const ATTEMPTS: u32 = 5;

/// Returns the number of records.
pub(super) async fn store_shard(
    client: &Client,
    backup: &mut Backup<'_>,
    shard: u32,
    io: &mut Io,
) -> Result<u64, Failure> {
    let mut attempt = 1;
    loop {
        let mut index = ShardIndex { shard, ..ShardIndex::default() };
        let Some(status) = store_parts(client, backup, &mut index).await? else {
            backup.finish_shard(&index).await?;
            return Ok(index.records);
        };
        // Without details, the connection has broken.
        let has_other_host = status.code() == Code::Unavailable && !status.details().is_empty();
        if !has_other_host || attempt == ATTEMPTS {
            return Err(incomplete(&status));
        }
        writeln!(io.err, "{}; reading the shard again", printable(status.message()))?;
        backup.abandon_shard(&index).await;
        attempt += 1;
    }
}

/// Stores one export. Returns the status that has interrupted it, if any.
async fn store_parts(
    client: &Client,
    backup: &Backup<'_>,
    index: &mut ShardIndex,
) -> Result<Option<Status>, Failure> {
    let mut part = PartWriter::default();
    let mut messages = client.admin().export_shard(index.shard).await?;
    while let Some(message) = messages.message().await.transpose() {
        let Ok(message) = message else { return Ok(message.err()) };
        index.count(&message).map_err(Failure::Other)?;
        if part.add(&message) {
            backup.add_part(index, &mut part).await?;
        }
    }
    backup.add_part(index, &mut part).await?;
    Ok(None)
}

fn incomplete(status: &Status) -> Failure {
    let text = format!(
        "the backup is incomplete: {}; repeat the command to continue",
        printable(status.message())
    );
    match status.code() {
        Code::PermissionDenied | Code::Unauthenticated => Failure::Denied(text),
        // A broken connection has this code, too, but no details from the server.
        Code::Internal if !status.details().is_empty() => Failure::Other(text),
        _ => Failure::Unreachable(text),
    }
}
