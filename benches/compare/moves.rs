//! For how long planned moves of a home pause writes, while a client in each of three regions writes.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use tombolo_client::{Client, proto as v1};

use crate::calls::{self, NAMESPACE};
use crate::progress;
use crate::servers::{Cluster, Environment, REGIONS, Servers};
use crate::statistics::Spread;

const CLUSTER: Cluster = Cluster { regions: 3, shards: Some(2), ..Cluster::SINGLE_NODE };

/// Moves the home `moves` times, and returns the result.
///
/// # Errors
/// If servers do not start, a move or a write fails, or a write is lost.
pub(crate) async fn measure(environment: &Environment, moves: u32) -> anyhow::Result<String> {
    let servers = environment.start(CLUSTER).await?;
    let pauses = servers.stop_after(async |servers| pauses(servers, moves).await).await?;
    let Spread { median, max, .. } = Spread::of(pauses).context("no home was moved")?;
    Ok(format!("{moves} moves paused writes for {median:.2} s (median), and at most {max:.2} s\n"))
}

/// The pause of each move, in seconds.
async fn pauses(servers: &Servers, moves: u32) -> anyhow::Result<Vec<f64>> {
    let regions = &REGIONS[..CLUSTER.regions];
    let clients = regions.iter().map(|region| calls::connect(servers.endpoints_of(region)));
    let clients = try_join_all(clients).await?;
    set_home(&clients[0], regions[0]).await?;
    let mut pauses = Vec::new();
    for (number, home) in (1..=moves).zip(regions.iter().cycle().skip(1)) {
        progress::show(&format!("move {number} of {moves}"));
        let is_moved = Cell::new(false);
        let writers = regions.iter().zip(&clients).map(|(region, client)| {
            longest_pause(client, format!("{number}/{region}/"), &is_moved)
        });
        let moving = async {
            set_home(&clients[0], home).await?;
            is_moved.set(true);
            anyhow::Ok(())
        };
        let (longest, ()) = tokio::try_join!(try_join_all(writers), moving)?;
        pauses.extend(longest.iter().max().map(Duration::as_secs_f64));
    }
    Ok(pauses)
}

async fn set_home(client: &Client, region: &str) -> anyhow::Result<()> {
    let mut policy = v1::NamespacePolicy::default();
    let home = v1::Home { region: region.to_owned(), ..Default::default() };
    policy.writes.get_or_insert_default().homes = vec![home];
    calls::apply_policy(client, policy).await
}

/// Writes new keys until the home is moved, and returns the longest time between two acknowledgements.
async fn longest_pause(
    client: &Client,
    prefix: String,
    is_moved: &Cell<bool>,
) -> anyhow::Result<Duration> {
    let keys = client.namespace(NAMESPACE);
    let (mut last, mut longest, mut written) = (Instant::now(), Duration::ZERO, 0);
    while !is_moved.get() {
        written += 1;
        keys.put(format!("{prefix}{written}"), "1").await.context("writing during a move")?;
        (longest, last) = (longest.max(last.elapsed()), Instant::now());
    }
    let found = keys.scan().prefix(prefix).collect().await?.len();
    ensure!(found == written, "a move has left {found} of {written} keys");
    Ok(longest)
}
