//! What clients notice while a region's shards double.

use crate::goals::Figure;
use crate::servers::{Cluster, Servers};
use crate::session::Session;
use crate::size::SizeArgs;
use crate::{calls, phases};

/// As [`phases::observe`].
///
/// # Errors
/// If the split does not end.
pub(crate) async fn measure(
    session: &Session,
    size: SizeArgs,
    rate: Option<u32>,
) -> anyhow::Result<(String, Vec<Figure>)> {
    let cluster = Cluster { shards: session.options.shards, ..Cluster::REGION };
    let load = size.load(session);
    let measure = async |servers: &Servers| {
        Box::pin(phases::observe(session, servers, (load, rate), "split", split(servers))).await
    };
    size.start(session, cluster).await?.stop_after(measure).await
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
