//! Links between regions with a rate, a long round trip and resets, and a backlog that fills them.
//!
//! Not here: when links are limited (`nemesis`, `generator`), and how (`net`).

use crate::client::{Client, Consistency, data};
use crate::cluster::Cluster;
use crate::report::Violation;
use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use rand::Rng;
use rand::rngs::StdRng;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tombolo_proto::v1;

/// Every region has this namespace, and no workload uses it.
const NAMESPACE: &str = "default";
const PREFIX: &str = "backlog/";
/// The values of a whole backlog.
pub(crate) const VALUES: u64 = 64;
/// A whole backlog needs its link for this time, unless that would cost too much processor time.
const BACKLOG_SECS: u64 = 20;
const BACKLOG_BYTES_MAX: u64 = 1 << 20;
/// The first reset comes early, so that it also hits the transfers on fast links.
const FIRST_RESET: Duration = Duration::from_secs(1);
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a backlog to arrive without a limit.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What a link between two regions is like. All their nodes share the rate of each direction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    pub(crate) kbit_per_second: u64,
    pub(crate) round_trip: Duration,
    pub(crate) reset_interval: Option<Duration>,
}

impl Limit {
    pub(crate) fn bytes_per_second(self) -> u64 {
        self.kbit_per_second * 125
    }

    /// The size of each value of a backlog.
    pub(crate) fn value_bytes(self) -> u64 {
        (self.bytes_per_second() * BACKLOG_SECS).min(BACKLOG_BYTES_MAX) / VALUES
    }

    /// Limits the links between these pairs of regions until `work` ends.
    pub(crate) async fn during<T>(
        self,
        cluster: &Cluster,
        pairs: &[(String, String)],
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let shape = |rate, round_trip| {
            pairs
                .iter()
                .try_for_each(|(a, b)| cluster.net.shape(&cluster.layout, a, b, rate, round_trip))
        };
        shape(NonZeroU64::new(self.kbit_per_second * 1000), self.round_trip)?;
        let result = tokio::select! {
            result = work => result,
            Err(error) = self.keep_resetting(cluster, pairs) => Err(error),
        };
        shape(None, cluster.plan.round_trip())?;
        result
    }

    async fn keep_resetting(
        self,
        cluster: &Cluster,
        pairs: &[(String, String)],
    ) -> anyhow::Result<Infallible> {
        let Some(interval) = self.reset_interval else { return std::future::pending().await };
        sleep(FIRST_RESET).await;
        loop {
            pairs.iter().try_for_each(|(a, b)| cluster.net.reset(&cluster.layout, a, b))?;
            sleep(interval).await;
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} kbit/s, a round trip of {:?}", self.kbit_per_second, self.round_trip)?;
        self.reset_interval.map_or(Ok(()), |interval| write!(f, ", a reset every {interval:?}"))
    }
}

/// Incompressible values, each of which is written once.
pub(crate) struct Backlog<'a> {
    cluster: &'a Cluster,
    acknowledged: RefCell<BTreeMap<Bytes, Bytes>>,
}

impl<'a> Backlog<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, acknowledged: RefCell::default() }
    }

    /// Writes `count` values in a region, and stops at the first failure. Returns the acknowledged keys.
    pub(crate) async fn fill(
        &self,
        region: &str,
        count: u64,
        limit: Limit,
        rng: &mut StdRng,
    ) -> anyhow::Result<Vec<Bytes>> {
        let (client, mut keys) = (self.client(region).await?, Vec::new());
        for _ in 0..count {
            let id = v1::RequestId { client: rng.random_range(1..u64::MAX), number: 1 };
            let mut value = vec![0; usize::try_from(limit.value_bytes())?];
            rng.fill(&mut value[..]);
            let (key, value) = (format!("{PREFIX}{:x}", id.client), Bytes::from(value));
            let (client, written) = (client.clone(), (Bytes::from(key.clone()), value.clone()));
            let put = async move { client.put(NAMESPACE, &key, value, id).await };
            if self.cluster.client_thread(region)?.run(put).await?.is_err() {
                break;
            }
            keys.push(written.0.clone());
            self.acknowledged.borrow_mut().extend([written]);
        }
        Ok(keys)
    }

    /// Returns how many of these keys a region shows.
    pub(crate) async fn count(&self, region: &str, keys: &[Bytes]) -> anyhow::Result<u64> {
        let results = self.scan(region, true).await?;
        Ok(results.iter().filter(|result| keys.contains(&result.key)).count() as u64)
    }

    /// Waits until every region has all acknowledged values, unchanged.
    pub(crate) async fn audit(&self) -> anyhow::Result<()> {
        let keys = Vec::from_iter(self.acknowledged.borrow().keys().cloned());
        let deadline = Instant::now() + ARRIVAL_TIMEOUT;
        for region in &self.cluster.layout.shape.regions {
            while let Err(error) = self.audit_region(region, &keys).await {
                if Instant::now() > deadline {
                    return Err(error.context(Violation("a backlog does not arrive")));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn audit_region(&self, region: &str, keys: &[Bytes]) -> anyhow::Result<()> {
        let count = self.count(region, keys).await?;
        ensure!(count == keys.len() as u64, "{region} has {count} of {} values", keys.len());
        for v1::KeyResult { key, versions, .. } in self.scan(region, false).await? {
            // A write without an answer may have taken effect.
            let Some(value) = self.acknowledged.borrow().get(&key).cloned() else { continue };
            let kinds = versions.into_iter().map(|version| version.value?.kind);
            ensure!(kinds.eq([data(value).kind]), "{region} has another value for {key:?}");
        }
        Ok(())
    }

    async fn scan(&self, region: &str, keys_only: bool) -> anyhow::Result<Vec<v1::KeyResult>> {
        let client = self.client(region).await?;
        let scan = async move {
            client.scan(NAMESPACE, PREFIX, Consistency::Linearizable, keys_only, SCAN_TIMEOUT).await
        };
        let scanned = self.cluster.client_thread(region)?.run(scan).await?;
        Ok(scanned
            .map_err(|failure| anyhow!("scanning in {region}: {}", failure.message()))?
            .results)
    }

    async fn client(&self, region: &str) -> anyhow::Result<Client> {
        let node = self.cluster.layout.nodes_of(region).next().context("a region without nodes")?;
        self.cluster.client(&node.name).await
    }
}
