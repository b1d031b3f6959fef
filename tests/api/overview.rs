//! The overview of a cluster.

mod access;
mod last_reports;
mod nodes;
mod partitions;

use tokio::time::Instant;
use tombolo_client::Client;
use tombolo_proto::v1 as pb;
use tombolo_testing::TIMEOUT;

type Overview = pb::GetOverviewResponse;

fn everything() -> pb::GetOverviewRequest {
    pb::GetOverviewRequest {
        include_nodes: true,
        include_traffic: true,
        include_history: true,
        history_after_time: None,
    }
}

/// Asks for overviews until one satisfies a condition, and returns it.
async fn wait_for(client: &Client, what: &str, condition: impl Fn(&Overview) -> bool) -> Overview {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let overview = client.admin().overview(everything()).await.expect("an overview");
        if condition(&overview) {
            return overview;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {what}: {overview:?}");
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}

/// Waits until there is no problem, and every region has reported directly that its links stream.
async fn wait_healthy(client: &Client) -> Overview {
    wait_for(client, "all is well", |it| {
        it.problems.is_empty()
            && it.links.iter().all(|link| link.state() == pb::LinkState::Streaming)
            && it.regions.iter().all(|region| is_current(region) && region.via_region.is_empty())
    })
    .await
}

fn is_current(region: &pb::RegionOverview) -> bool {
    region.report.is_some() && !region.report_outdated
}

fn region<'a>(overview: &'a Overview, name: &str) -> &'a pb::RegionOverview {
    let mut regions = overview.regions.iter();
    regions.find(|it| it.region.as_ref().is_some_and(|it| it.name == name)).expect("a region")
}

/// An empty report if the region has given none.
fn report(overview: &Overview, name: &str) -> pb::RegionReport {
    region(overview, name).report.clone().unwrap_or_default()
}

fn link<'a>(overview: &'a Overview, from: &str, to: &str) -> &'a pb::RegionLink {
    let mut links = overview.links.iter();
    links.find(|it| it.from_region == from && it.to_region == to).expect("a link")
}

/// The code of each problem, and the region of its subject. Omits stalls, which depend on how long a link
/// has been cut.
fn codes(overview: &Overview) -> Vec<(&str, &str)> {
    let problems = overview.problems.iter().filter(|it| it.code != "LINK_STALLED");
    problems.map(|it| (&*it.code, &*it.subject.as_ref().expect("a subject").region)).collect()
}
