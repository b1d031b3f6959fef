//! Imports the records and messages of a backup that do not fit into a log entry.
//!
//! Concurrent values can make a record that large. Its values are merged into the shard one by one.

use std::mem::{replace, take};

use tokio::time::Instant;
use tombolo_core::{
    Rule, VersionVector,
    command::{Merge, Stage},
    repair::RecordDiff,
};
use tombolo_edge::{gateway::Gateway, reason::Reason};
use tombolo_shard::Shard;
use tonic::Status;

/// Room in a command for everything but the values.
const OVERHEAD_BYTES: usize = 64 << 10;

/// Imports the large records of `stage`, and removes them from it. The namespace must not be
/// complete yet.
pub(crate) async fn import_large_records(
    gateway: &Gateway,
    shard: &Shard,
    stage: &mut Stage,
    rule: Rule,
    deadline: Instant,
) -> Result<(), Status> {
    let Stage { namespace, local, source, time, .. } = *stage;
    let bytes_max = shard.group().command_bytes_max().saturating_sub(OVERHEAD_BYTES);
    let large: Vec<RecordDiff> = stage.diffs.extract_if(.., |it| bytes_max < it.bytes()).collect();
    for record in large {
        let _lock = shard.restore().lock_imports().await;
        for sibling in &record.siblings {
            let diffs = vec![RecordDiff { siblings: vec![sibling.clone()], ..record.clone() }];
            let source_frontier = VersionVector::new();
            let merge = Merge { namespace, rule, local, source, time, source_frontier, diffs };
            let merged = shard.merge(merge, deadline).await;
            merged.map_err(|error| gateway.status(error))?.ok_or_else(|| not_empty(shard))?;
        }
    }
    Ok(())
}

/// Divides the records and conflicts of a message among commands that fit.
pub(crate) fn divide(shard: &Shard, mut empty: Stage) -> Vec<Stage> {
    let (diffs, ledger) = (take(&mut empty.diffs), take(&mut empty.ledger));
    // The sizes of records are approximate.
    let (bytes_max, mut filled) = (shard.group().command_bytes_max() / 2, 0);
    let (mut parts, mut part) = (Vec::new(), empty.clone());
    let mut make_room = |part: &mut Stage, bytes: usize| {
        if 0 < filled && bytes_max < filled + bytes {
            parts.push(replace(part, empty.clone()));
            filled = 0;
        }
        filled += bytes;
    };
    for diff in diffs {
        make_room(&mut part, diff.bytes());
        part.diffs.push(diff);
    }
    for entry in ledger {
        make_room(&mut part, entry.to_bytes().len());
        part.ledger.push(entry);
    }
    parts.push(part);
    parts
}

/// Fails if an interrupted import has left large records in the namespace of `stage`. Unlike staged
/// records, they cannot be discarded, and they may be those of another backup.
pub(crate) fn check_no_large_records(shard: &Shard, stage: &Stage) -> Result<(), Status> {
    // Without other regions, each backup is imported in an incarnation of its own.
    let may_be_of_another = !shard.topology().peers().is_empty()
        && shard.store().partly_imported().contains(&stage.namespace);
    if may_be_of_another { Err(not_empty(shard)) } else { Ok(()) }
}

fn not_empty(shard: &Shard) -> Status {
    let text = format!(
        "shard {} has data of an earlier restore; begin again with empty data directories",
        shard.id()
    );
    Reason::RegionNotEmpty.status(text, &[])
}
