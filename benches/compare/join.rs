//! What clients notice while a fourth node takes its share of a region's data.

use anyhow::Context;

use crate::goals::Figure;
use crate::servers::{Cluster, Servers};
use crate::session::Session;
use crate::size::SizeArgs;
use crate::{phases, scale};

/// As [`phases::observe`].
///
/// # Errors
/// If replicas do not reach their hosts.
pub(crate) async fn measure(
    session: &Session,
    size: SizeArgs,
    rate: Option<u32>,
) -> anyhow::Result<(String, Vec<Figure>)> {
    let cluster = Cluster { founders: Some(3), ..scale::cluster(session, 4) };
    let load = size.load(session);
    let measure = async |servers: &Servers| {
        Box::pin(phases::observe(session, servers, (load, rate), "join", join(servers))).await
    };
    size.start(session, cluster).await?.stop_after(measure).await
}

async fn join(servers: &Servers) -> anyhow::Result<()> {
    let demo = servers.demo().context("the servers are not Tombolo's")?;
    demo.restart(&demo.layout().nodes[3].name).await?;
    scale::wait_until_stable(servers).await.map(drop)
}
