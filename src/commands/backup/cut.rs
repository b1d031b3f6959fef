//! Reads all shards at one cut, so that the backup tears no commit over several shards.

use std::{io::Write, time::Duration};

use tokio::time::{sleep, timeout};
use tombolo_backup::{Backup, Cut, Target, delete_backup};
use tombolo_client::{Client, Code, proto::PinRegionResponse};
use tombolo_core::split::ShardMap;
use tombolo_text::printable;

use super::export::store_shards;
use crate::exit::Failure;
use crate::io::Io;

/// Cuts that one command tries. Each replica that moves, splits or fails under a load of such commits can end one.
const CUTS: u32 = 8;
/// Nodes keep pins for a minute.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Stores the shards that the backup lacks. Replaces it by a new one if those that it has belong to a lost cut.
pub(super) async fn store_at_one_cut(
    client: &Client,
    (target, backup): (&Target, &mut Backup<'_>),
    map: &ShardMap,
    io: &mut Io,
) -> Result<(), Failure> {
    for round in 0..CUTS {
        let mut cut = pin(client, map).await?;
        if !backup.continue_at(cut.clone()).await? {
            keep(client, &cut, true).await;
            let name = printable(backup.name()).into_owned();
            writeln!(
                io.err,
                "{name} may lack later commits over several shards; beginning a new backup"
            )?;
            // A backup has the writes up to the time in its name, so the pins must be later.
            let next = backup.begin_again().await?;
            let abandoned = std::mem::replace(backup, next);
            // Later rounds abandon this command's own work. If that cannot be deleted, `--keep` does so later.
            if round > 0 {
                let _ = delete_backup(target, abandoned.name()).await;
            }
            cut = pin(client, map).await?;
            backup.continue_at(cut.clone()).await?;
        }
        let renewals = async {
            loop {
                sleep(RENEWAL_INTERVAL).await;
                keep(client, &cut, false).await;
            }
        };
        // Cancellation safe: only the renewals are dropped.
        let stored = tokio::select! {
            biased;
            stored = store_shards(client, backup, map.clone(), Some(&cut), io) => stored,
            never = renewals => never,
        };
        keep(client, &cut, true).await;
        match stored {
            Err(Failure::Remote(error)) if error.reason() == Some("PIN_LOST") => {
                let text = error.detail().map_or("", |it| &it.message);
                writeln!(io.err, "{}", printable(text))?;
            }
            stored => return stored,
        }
    }
    Err(Failure::Other(format!(
        "the backup is incomplete: shards have lost their snapshots {CUTS} times during commits over several \
         shards; repeat the command when no replicas move, split or restart"
    )))
}

async fn pin(client: &Client, map: &ShardMap) -> Result<Cut, Failure> {
    let PinRegionResponse { pins, partial_commits_of } = match client.admin().pin_cut().await {
        // Its release has no commits over several shards.
        Err(error) if error.code() == Code::Unimplemented => PinRegionResponse::default(),
        pins => pins?,
    };
    Ok(Cut { tree: map.tree(), pins, partial_commits_of })
}

/// If this fails, the pins end by themselves, and the exports say whether that matters.
async fn keep(client: &Client, cut: &Cut, release: bool) {
    if let Some(pin) = cut.pins.first() {
        let _ = timeout(RENEWAL_TIMEOUT, client.admin().keep_pins(pin.id, release)).await;
    }
}
