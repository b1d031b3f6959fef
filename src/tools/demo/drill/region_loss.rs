//! Region `eu` is lost with all its data, and returns with the data of region `us`.
//!
//! Replication is asynchronous, so writes of `eu` can be lost with it. To have some, the drill first
//! disconnects the regions. Only writes after that may be lost.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use tombolo_client::{Keyspace, Session};

use super::{PAUSE, Rehearsal, TIMEOUT, WRITERS, check, count_missing, wait_for_writes};
use crate::{
    demo::open_proxies,
    latency::Latencies,
    layout::{Layout, LayoutOptions, NodePlan, Tuning},
    network::{Network, Partition},
    tour::load::Load,
};

impl Rehearsal<'_> {
    pub(super) async fn lose_region(&mut self) -> anyhow::Result<String> {
        let (network, [us_node, eu_node]) = self.start_regions().await?;
        let us = self.session_in("us").await?;
        let load = Load::start(&us, "us", WRITERS);

        let eu = self.session_in("eu").await?;
        let mut expected = write(&eu, "replicated").await?;
        eu.await_replication(1).deadline(TIMEOUT).await?;
        writeln!(self.out, "# the regions lose their connection")?;
        network.partition("us", "eu", Partition { one_way: false, reset: false })?;
        let last = Load::start(&eu, "last", WRITERS);
        tokio::time::sleep(PAUSE).await;
        self.kill("eu", "a region is lost").await?;
        network.heal();
        let last = last.finish().await?.acknowledged;

        self.replace_region(&eu_node, &us_node.client.to_string()).await?;
        let eu = self.session_in("eu").await?;
        wait_for_writes(&eu).await.context("region eu")?;
        expected.extend(write(&eu, "returned").await?);
        let load = load.finish().await?;
        expected.extend(load.acknowledged);
        us.await_replication(1).deadline(TIMEOUT).await?;
        eu.await_replication(1).deadline(TIMEOUT).await?;
        check(&us, &expected).await.context("region us")?;
        check(&eu, &expected).await.context("region eu")?;
        Ok(format!(
            "both regions have all {} replicated writes, and writes in us paused for at most {:.1} \
             s; {} writes in eu were lost, all after the regions lost their connection",
            expected.len(),
            load.longest_gap.as_secs_f64(),
            count_missing(&eu, &last).await?
        ))
    }

    /// Starts a region again without its data. The repair is what an operator does in another one.
    async fn replace_region(&mut self, lost: &NodePlan, other: &str) -> anyhow::Result<()> {
        std::fs::remove_dir_all(self.root.join(&lost.region))?;
        self.run_at(other, &["ctl", "status"]).await?;
        if !self.skips_repair {
            self.run_at(other, &["ctl", "region", "fence", &lost.region, "--accept", "outage"])
                .await?;
            self.run_at(other, &["ctl", "region", "incomplete-commits", "--origin", &lost.region])
                .await?;
        }
        self.start_region(lost, &["--set", "join=true"]).await?;
        if !self.skips_repair {
            self.run_at(other, &["ctl", "region", "add", &lost.region, "--wait"]).await?;
        }
        Ok(())
    }

    /// Starts the regions `us` and `eu`, with one node each.
    pub(super) async fn start_regions(&mut self) -> anyhow::Result<(Network, [NodePlan; 2])> {
        let names = ["us", "eu"].map(str::to_owned);
        let network = Network::new(&names, &Latencies::default());
        let options = LayoutOptions {
            base_port: Some(super::free_ports(2)?),
            regions: Some(names.to_vec()),
            nodes: Some(1),
            tuning: Tuning::ServerDefaults,
            ..LayoutOptions::default()
        };
        let layout = Layout::load_or_create(&self.root, &options)?;
        let [a, b] = &layout.nodes[..] else { bail!("expected two nodes") };
        layout.write_configs(&open_proxies(&network, &layout, &names).await?)?;
        self.start_region(a, &[]).await?;
        self.start_region(b, &[]).await?;
        Ok((network, [a.clone(), b.clone()]))
    }

    /// Starts the only node of a region, under the region's name.
    async fn start_region(&mut self, node: &NodePlan, more: &[&str]) -> anyhow::Result<()> {
        let config = node.config_path().display().to_string();
        let arguments = ["--config", &config].into_iter().chain(more.iter().copied());
        let arguments: Vec<_> = arguments.map(str::to_owned).collect();
        self.start_with(&node.region, node.client.port(), &arguments).await
    }

    /// The session can wait until the other region has its writes.
    async fn session_in(&self, region: &str) -> anyhow::Result<Keyspace> {
        Ok(self.keys(&[region]).await?.with_session(&Session::new()))
    }
}

pub(super) async fn write(
    keys: &Keyspace,
    prefix: &str,
) -> anyhow::Result<BTreeMap<String, String>> {
    let load = Load::start(keys, prefix, WRITERS);
    tokio::time::sleep(PAUSE).await;
    Ok(load.finish().await?.acknowledged)
}
