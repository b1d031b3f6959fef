//! What clients notice while a fourth node takes its share of a region's data.

use anyhow::Context;

use crate::servers::{Cluster, Servers};
use crate::session::Session;
use crate::size::SizeArgs;
use crate::{phases, scale};

/// Returns the latencies of each phase, and the timeline.
///
/// # Errors
/// If a put fails, or replicas do not reach their hosts.
pub(crate) async fn measure(
    session: &Session,
    size: SizeArgs,
    rate: u32,
) -> anyhow::Result<String> {
    let cluster = Cluster { founders: Some(3), ..scale::cluster(session, 4) };
    let load = size.load(session);
    let measure = async |servers: &Servers| {
        phases::store(session, servers, load).await?;
        Box::pin(phases::observe(session, servers, (load, rate), "join", join(servers))).await
    };
    size.start(session, cluster).await?.stop_after(measure).await
}

async fn join(servers: &Servers) -> anyhow::Result<()> {
    let demo = servers.demo().context("the servers are not Tombolo's")?;
    demo.restart(&demo.layout().nodes[3].name).await?;
    scale::wait_until_stable(servers).await.map(drop)
}
