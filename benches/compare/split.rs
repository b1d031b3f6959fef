//! What clients notice while a region's shards double.

use anyhow::Context;

use crate::run::{self, Load};
use crate::servers::{Cluster, Servers};
use crate::session::Session;
use crate::size::SizeArgs;
use crate::{calls, idle, phases, progress};

/// The first load leaves the store's upper levels empty, and puts are cheaper until they have filled them.
const HIGHEST_RATE_WINDOWS: u32 = 8;

/// Returns the latencies of each phase, and the timeline. `rate` is by default half of the highest.
///
/// # Errors
/// If a put fails, or the split does not end.
pub(crate) async fn measure(
    session: &Session,
    size: SizeArgs,
    rate: Option<u32>,
) -> anyhow::Result<String> {
    let cluster = Cluster { shards: session.options.shards, ..Cluster::REGION };
    let load = size.load(session);
    let measure = async |servers: &Servers| {
        phases::store(session, servers, load).await?;
        let rate = match rate {
            Some(rate) => rate,
            None => half_of_highest_rate(session, servers, load).await?,
        };
        let tables =
            Box::pin(phases::observe(session, servers, (load, rate), "split", split(servers)))
                .await?;
        Ok(format!("{} shards double, at {rate} puts a second. {tables}", servers.shards))
    };
    size.start(session, cluster).await?.stop_after(measure).await
}

async fn half_of_highest_rate(
    session: &Session,
    servers: &Servers,
    load: Load,
) -> anyhow::Result<u32> {
    progress::show("finding the highest rate");
    let load = Load { seconds: HIGHEST_RATE_WINDOWS * load.seconds, ..load };
    let run = run::measure(&session.environment.data, servers, "", 1, load).await?;
    idle::wait(servers, idle::SETTLED).await?;
    load.at_rate(run.throughput / 2.0).rate.context("no rate")
}

async fn split(servers: &Servers) -> anyhow::Result<()> {
    let (client, count) = (calls::connect(servers.endpoints.clone()).await?, 2 * servers.shards);
    client.admin().split_shards(count).await?;
    let is_finished = async || {
        let status = client.admin().split_status().await?;
        Ok(status.finished && status.wanted_count == count)
    };
    calls::wait_until("all shards have split", is_finished).await
}
