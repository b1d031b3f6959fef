//! Stores and reads the registered readers of a shard's change logs ([`tombolo_core::readers`]).

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::{
    NamespaceId,
    annex::{AnnexChange, AnnexEntry, AnnexKey},
    level,
    readers::{LIFETIME_MS, READERS_MAX, ReadWrites, Readers, Registration},
};
use tombolo_tasks::blocking;

use crate::{error::ShardError, shard::Shard};

/// A registration whose position has not changed is renewed this often.
const RENEWAL_INTERVAL: Duration = Duration::from_hours(1);

/// The readers whose registration has not lapsed.
///
/// # Errors
/// If the store cannot be read.
pub async fn readers_of(shard: &Shard) -> Result<Readers, ShardError> {
    let store = shard.store().clone();
    let entry = blocking(move || store.annex(NamespaceId::CATALOG, AnnexKey::Readers)).await?;
    let Some(AnnexEntry::Readers(mut readers)) = entry else { return Ok(Readers::default()) };
    readers.retain_recent(shard.clock().now(), LIFETIME_MS);
    Ok(readers)
}

/// Registers a reader, or releases it if `read` is `None`. A position within `pause` of the last one is not stored. Only on
/// the leader. Returns false if too many names have the same part before their first slash. Does nothing below release level 6.
///
/// # Errors
/// See [`ShardError`]. Safe to repeat.
pub async fn register_reader(
    shard: &Shard,
    name: &str,
    read: Option<ReadWrites>,
    pause: Duration,
    deadline: Instant,
) -> Result<bool, ShardError> {
    let topology = shard.topology();
    if topology.levels.of(topology.region) < level::READERS {
        return Ok(true);
    }
    let Readers(readers) = readers_of(shard).await?;
    let renewed = shard.clock().now();
    let is_of_group = |other: &&String| other.split('/').next() == name.split('/').next();
    let is_due = match (readers.get(name), &read) {
        (None, None) => false,
        (None, Some(_)) if READERS_MAX <= readers.keys().filter(is_of_group).count() => {
            return Ok(false);
        }
        (Some(stored), Some(read)) => {
            let age_ms = renewed.physical_ms().abs_diff(stored.renewed.physical_ms());
            let interval = if stored.read == *read { RENEWAL_INTERVAL } else { pause };
            interval <= Duration::from_millis(age_ms)
        }
        _ => true,
    };
    if is_due {
        let registration = read.map(|read| Registration { renewed, read });
        let change = AnnexChange::NoteReader(name.to_owned(), registration);
        shard.change_annex(NamespaceId::CATALOG, change, deadline).await?;
    }
    Ok(true)
}

/// Releases the readers whose names begin with `prefix`. Only on the leader.
///
/// # Errors
/// See [`ShardError`]. Safe to repeat.
pub async fn release_readers(
    shard: &Shard,
    prefix: &str,
    deadline: Instant,
) -> Result<(), ShardError> {
    let Readers(readers) = readers_of(shard).await?;
    for name in readers.into_keys().filter(|name| name.starts_with(prefix)) {
        shard
            .change_annex(NamespaceId::CATALOG, AnnexChange::NoteReader(name, None), deadline)
            .await?;
    }
    Ok(())
}
