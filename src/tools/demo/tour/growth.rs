//! The steps in which a region grows, and loses a zone.
//!
//! The region is a cluster of its own: the nodes of a demo are fixed, and it may have too few shards
//! to divide.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tombolo_client::proto::{GetPlacementResponse, NodePlacement};

use super::load::Load;
use super::observe::{CONVERGENCE_TIMEOUT, content, eventually, wait_for_all};
use super::steps::wait_for_writers;
use super::{Site, Tour};
use crate::demo::{Demo, DemoConfig, READY_TIMEOUT, prepare_data_dir};
use crate::latency::Latencies;
use crate::layout::{LayoutOptions, SHARED_DISK};

pub(crate) const ZONES: [&str; 3] = ["a", "b", "c"];
pub(crate) const SHARDS: u16 = 12;
const NODES: u16 = 6;
const REGION: &str = "big";
const WRITERS: usize = 4;
const MOVES_TIMEOUT: Duration = Duration::from_secs(120);

/// The region after its growth. Dropping it kills its processes.
pub(super) struct Grown {
    demo: Demo,
    site: Site,
    acknowledged: BTreeMap<String, String>,
}

pub(super) async fn grow_region(tour: &mut Tour) -> anyhow::Result<String> {
    let demo = launch(tour).await?;
    let client = demo.connect(REGION, CONVERGENCE_TIMEOUT).await?;
    let site = Site { region: REGION.to_owned(), client };
    let before = stable_placement(&site, ZONES.len()).await?;
    let load = Load::start(&Tour::default_keys(&site), "growing", WRITERS);
    tokio::time::sleep(tour.load).await;

    let start = Instant::now();
    for node in demo.layout().nodes.iter().filter(|it| !demo.layout().is_founder(it)) {
        demo.restart(&node.name).await?;
    }
    let after = stable_placement(&site, NODES.into()).await?;
    let duration = start.elapsed();
    let report = load.finish().await?;
    ensure!(!report.acknowledged.is_empty(), "no write was acknowledged");
    check_shares(&after)?;
    wait_for_all(&site, &report.acknowledged).await?;
    let verified = format!(
        "in a new region with {SHARDS} shards, replicas moved by themselves in {:.1} s; longest pause \
         of a writer {:.1} s; {} acknowledged writes found, {} not acknowledged\n{}",
        duration.as_secs_f64(),
        report.longest_gap.as_secs_f64(),
        report.acknowledged.len(),
        report.not_acknowledged,
        show_shares(&before, &after)
    );
    tour.grown = Some(Grown { demo, site, acknowledged: report.acknowledged });
    Ok(verified)
}

pub(super) async fn lose_zone(tour: &mut Tour) -> anyhow::Result<String> {
    let Grown { demo, site, mut acknowledged } =
        tour.grown.take().context("no region has grown")?;
    let (keys, zone) = (Tour::default_keys(&site), ZONES[0]);
    let load = Load::start(&keys, "zone", WRITERS);
    tokio::time::sleep(tour.load).await;
    let killed = demo.kill_zone(REGION, zone).await?;
    tour.processes_killed += killed.len();
    wait_for_writers(&load, &format!("zone {zone}")).await?;

    let report = load.finish().await?;
    acknowledged.extend(report.acknowledged);
    wait_for_all(&site, &acknowledged).await?;
    let scanned = content(&keys).await.context("scanning without the zone")?;
    let is_scanned = |key: &String| scanned.contains_key(key.as_bytes());
    ensure!(acknowledged.keys().all(is_scanned), "a scan lacks acknowledged writes");
    let crash = demo.fleet().crashes().borrow().first().map(crate::report::crash);
    ensure!(crash.is_none(), "{}", crash.unwrap_or_default());
    demo.fleet().kill_all().await?;
    std::fs::remove_dir_all(&demo.layout().data_dir)?;
    Ok(format!(
        "killed zone {zone} ({}); longest pause of a writer {:.1} s; reads and a scan found all {} \
         acknowledged writes in the other zones",
        killed.join(", "),
        report.longest_gap.as_secs_f64(),
        acknowledged.len()
    ))
}

/// Starts one node in each zone.
async fn launch(tour: &Tour) -> anyhow::Result<Demo> {
    let base = tour.demo.layout();
    let config = DemoConfig {
        data_dir: prepare_data_dir(&base.data_dir.join(&tour.prefix))?,
        layout: LayoutOptions {
            regions: Some(vec![REGION.to_owned()]),
            nodes: Some(NODES),
            founders: Some(NODES / 2),
            zones: Some(ZONES.map(String::from).into()),
            shards: Some(SHARDS),
            base_port: Some(crate::ports::reserve(4 * NODES)?.start),
            secure: base.shape.secure,
            encrypts_files: base.shape.encrypts_files,
            settings: SHARED_DISK.to_owned(),
            ..LayoutOptions::default()
        },
        latencies: Latencies::default(),
        program: tour.demo.program().to_owned(),
    };
    let demo = Demo::launch(config).await?;
    demo.wait_ready(READY_TIMEOUT).await?;
    Ok(demo)
}

async fn stable_placement(site: &Site, nodes: usize) -> anyhow::Result<GetPlacementResponse> {
    eventually(MOVES_TIMEOUT, || async {
        let now = site.client.admin().placement().await?;
        let is_stable = now.placed && now.stable && now.nodes.len() == nodes;
        ensure!(is_stable, "the placement on {nodes} nodes is not stable: {now:?}");
        Ok(now)
    })
    .await
}

/// Checks that each shard has voters in all zones, and that no node has more than half of the shards
/// besides the catalog's.
pub(crate) fn check_shares(placement: &GetPlacementResponse) -> anyhow::Result<()> {
    for node in &placement.nodes {
        let (id, stored) = (node.node_id, node.replicas + node.stale_replicas);
        ensure!(
            stored <= u32::from(SHARDS / 2 + 1),
            "node {id} stores {stored} of {SHARDS} shards"
        );
    }
    for shard in &placement.shards {
        let voters = placement.nodes.iter().filter(|it| shard.voters.contains(&it.node_id));
        let zones = BTreeSet::from_iter(voters.map(|it| &it.zone));
        ensure!(zones.len() == ZONES.len(), "shard {} is only in the zones {zones:?}", shard.shard);
    }
    Ok(())
}

fn show_shares(before: &GetPlacementResponse, after: &GetPlacementResponse) -> String {
    let row = |node: &NodePlacement| {
        let NodePlacement { node_id, zone, replicas, .. } = node;
        let earlier = before.nodes.iter().find(|it| it.node_id == *node_id);
        let earlier =
            earlier.map_or_else(|| "new".to_owned(), |it| format!("before: {}", it.replicas));
        let cells = after.shards.iter().map(|it| it.catalog || it.hosts.contains(node_id));
        let map = String::from_iter(cells.map(|is_hosted| if is_hosted { '■' } else { '·' }));
        format!("zone {zone}  {REGION}-{node_id}  {map}  {replicas} of {SHARDS} shards ({earlier})")
    };
    let mut rows = Vec::from_iter(after.nodes.iter().map(row));
    rows.sort();
    rows.join("\n")
}
