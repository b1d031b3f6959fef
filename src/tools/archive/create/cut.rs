//! Reads all shards at one cut, so that the backup tears no commit over several shards.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tombolo_backup::{Backup, Cut, Target};
use tombolo_client::{Client, proto::PinRegionResponse};
use tombolo_core::split::ShardMap;

use super::export::store_shards;
use crate::Error;

/// Cuts that one command tries. Each replica that moves, splits or fails under a load of such commits can end one.
const CUTS: u32 = 8;
/// Nodes keep pins for a minute.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Stores all shards. Replaces the backup by a new one if its cut is lost.
pub(super) async fn store_at_one_cut(
    client: &Client,
    backup: &mut Backup<'_>,
    map: &ShardMap,
    target: &Target,
) -> Result<(), Error> {
    for round in 0..CUTS {
        if round > 0 {
            // The name of a backup is the time of its pins.
            target.note(&format!("{} is given up; beginning a new backup", backup.name()));
            let next = backup.begin_again().await?;
            std::mem::replace(backup, next).abandon().await;
        }
        let cut = pin(client, map).await?;
        backup.set_cut(cut.clone());
        let renewals = async {
            loop {
                sleep(RENEWAL_INTERVAL).await;
                keep(client, &cut, false).await;
            }
        };
        // Cancellation safe: only the renewals are dropped.
        let stored = tokio::select! {
            biased;
            stored = store_shards(client, backup, map.clone(), Some(&cut), target) => stored,
            never = renewals => never,
        };
        keep(client, &cut, true).await;
        match stored {
            Err(Error::Client(error)) if error.reason() == Some("PIN_LOST") => {
                target.note(error.detail().map_or("", |detail| &detail.message));
            }
            stored => return stored,
        }
    }
    Err(Error::Other(format!(
        "the backup is incomplete: shards have lost their snapshots {CUTS} times during commits over several \
         shards; repeat the command when no replicas move, split or restart"
    )))
}

async fn pin(client: &Client, map: &ShardMap) -> Result<Cut, Error> {
    let PinRegionResponse { pins, partial_commits_of } = client.admin().pin_cut().await?;
    Ok(Cut { tree: map.tree(), pins, partial_commits_of })
}

/// If this fails, the pins end by themselves, and the exports say whether that matters.
async fn keep(client: &Client, cut: &Cut, release: bool) {
    if let Some(pin) = cut.pins.first() {
        let _ = timeout(RENEWAL_TIMEOUT, client.admin().keep_pins(pin.id, release)).await;
    }
}
