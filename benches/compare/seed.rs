//! The bytes that seed a new region: without interruptions, and when a leader of the source is killed,
//! the new region's node is killed, and the regions are partitioned.
//!
//! No client writes meanwhile: a seeding would yield to it, and take up to five minutes at any size.

use std::time::Duration;

use anyhow::{Context, ensure};
use rand::rngs::SmallRng;
use rand::{RngCore as _, SeedableRng as _};
use tokio::time::sleep;
use tombolo_client::{Client, proto as v1};
use tombolo_demo::demo::{Demo, READY_TIMEOUT};
use tombolo_demo::extra_region::ExtraRegion;
use tombolo_demo::layout::Tuning;
use tombolo_demo::network::Partition;

use crate::calls::{self, PUTS_PER_COMMIT, wait_until};
use crate::progress;
use crate::servers::{Cluster, Environment, REGIONS, Servers};

const CLUSTER: Cluster = Cluster { shards: Some(2), tuning: Tuning::Demo, ..Cluster::REGION };
const SOURCE: &str = REGIONS[0];
const VALUE_BYTES: usize = 256;
/// The hash tags of the keys: enough to cover all shards.
const TAGS: usize = 16;
/// A seeding takes at least so many seconds, so that it can be interrupted.
const SECONDS_MIN: u64 = 10;
const LINK_BYTES_PER_SECOND_MAX: u64 = 4 << 20;
const PARTITION_TIME: Duration = Duration::from_secs(3);

/// Seeds two regions with `keys` keys, one after the other, and returns the result.
///
/// # Errors
/// If servers do not start, a call fails, or a new region does not get all data.
pub(crate) async fn measure(environment: &Environment, keys: u32) -> anyhow::Result<String> {
    let measure = async |servers: &Servers| {
        let demo = servers.demo().context("the servers are not Tombolo's")?;
        let client = calls::connect(servers.endpoints.clone()).await?;
        progress::show(&format!("storing {keys} keys"));
        let records = (0..keys as usize).map(|number| {
            (format!("{{{}}}-{number:07}", number / PUTS_PER_COMMIT % TAGS), value(number))
        });
        let bytes = calls::put_all(&client, records).await? as u64;
        let bytes_per_second = (bytes / SECONDS_MIN).min(LINK_BYTES_PER_SECOND_MAX);
        let source = Source { demo, client, bytes_per_second };
        let whole = Box::pin(source.seed("ap", 2, None)).await?;
        Ok((whole, Box::pin(source.seed("eu", 3, Some(whole))).await?))
    };
    let (whole, interrupted) = environment.start(CLUSTER).await?.stop_after(measure).await?;
    Ok(format!(
        "seeding {keys} keys took {whole:.0} bytes, and {interrupted:.0} with three interruptions: \
         {:.2} times\n",
        interrupted / whole
    ))
}

/// Bytes that do not compress.
fn value(number: usize) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(number as u64).fill_bytes(&mut value);
    value
}

/// The bytes that the source has sent to a new region.
fn received_bytes(region: &ExtraRegion) -> f64 {
    let directions = region.network().status();
    directions.iter().filter(|it| it.from == SOURCE).map(|it| it.delivered_bytes as f64).sum()
}

/// The region that has the data.
struct Source<'a> {
    demo: &'a Demo,
    client: Client,
    /// The limit of a new region's link.
    bytes_per_second: u64,
}

impl Source<'_> {
    /// Adds a region, and removes it again. Interrupts the seeding if `size`, its bytes, is given.
    /// Returns the bytes received.
    async fn seed(&self, name: &str, number: u16, size: Option<f64>) -> anyhow::Result<f64> {
        progress::show(if size.is_some() { "seeding with interruptions" } else { "seeding" });
        let region = ExtraRegion::start(self.demo, name, number, 1).await?;
        let copy = calls::connect(region.endpoints()).await?;
        copy.admin().limit_link(SOURCE, self.bytes_per_second).await?;
        self.client.admin().add_region(name, number.into(), region.links()).await?;
        if let Some(size) = size {
            self.interrupt(&region, name, size).await?;
        }
        wait_until("the region is active", async || self.is_active(name).await).await?;
        let bytes = received_bytes(&region);
        self.demo.wait_ready(READY_TIMEOUT).await?;
        calls::wait_until_equal([&self.client, &copy]).await?;
        self.client.admin().remove_region(name).await?;
        region.stop().await;
        Ok(bytes)
    }

    async fn interrupt(&self, region: &ExtraRegion, name: &str, size: f64) -> anyhow::Result<()> {
        let wait_for = async |share: f64| {
            let has_arrived = async || Ok(received_bytes(region) > share * size);
            wait_until("the next part of the data has arrived", has_arrived).await?;
            let is_late = self.is_active(name).await?;
            ensure!(!is_late, "the seeding has ended before its interruption; use more keys");
            Ok(())
        };
        wait_for(0.2).await?;
        let leader = self.leader().await?;
        self.demo.fleet().kill(leader).await?;
        // Without waiting until it is ready, because the seeding could end meanwhile.
        self.demo.fleet().start(leader).await?;

        wait_for(0.45).await?;
        region.fleet().kill_all().await?;
        region.fleet().start_all().await?;
        region.wait_ready().await?;

        wait_for(0.7).await?;
        region.network().partition(SOURCE, name, Partition::default())?;
        sleep(PARTITION_TIME).await;
        region.network().heal();
        Ok(())
    }

    /// The node that leads most shards.
    async fn leader(&self) -> anyhow::Result<&str> {
        let leaders = self.client.admin().cluster().await?.leaders;
        let led = |id| leaders.iter().filter(|it| it.leader_node_id == id).count();
        let node = self.demo.layout().nodes_of(SOURCE).max_by_key(|node| led(node.node_id));
        Ok(&node.context("the source has no node")?.name)
    }

    async fn is_active(&self, name: &str) -> anyhow::Result<bool> {
        Ok(self.client.admin().get_region(name).await?.membership() == v1::Membership::Active)
    }
}
