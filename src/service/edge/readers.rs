//! Registers the readers of change logs, for watchers and for continuous backups.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_core::readers::{READERS_MAX, ReadWrites};
use tombolo_shard::{Shard, register_reader};
use tonic::Status;

use crate::{gateway::Gateway, reason::Reason};

const NAME_BYTES_MAX: usize = 128;

pub fn check_reader_name(name: &str) -> Result<(), Status> {
    if (1..=NAME_BYTES_MAX).contains(&name.len()) {
        return Ok(());
    }
    Err(Reason::RequestInvalid.status(format!("`reader` needs 1 to {NAME_BYTES_MAX} bytes"), &[]))
}

/// See [`register_reader`].
pub async fn register(
    gateway: &Gateway,
    shard: &Shard,
    name: &str,
    read: Option<ReadWrites>,
    pause: Duration,
    deadline: Instant,
) -> Result<(), Status> {
    match register_reader(shard, name, read, pause, deadline).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(Reason::RequestInvalid.status(
            format!("shard {} has {READERS_MAX} such readers, the limit; release one", shard.id()),
            &[],
        )),
        Err(error) => Err(gateway.status(error)),
    }
}
