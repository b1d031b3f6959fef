//! The simulated network between the regions of a demo, and the faults on it.
//!
//! Each ordered pair of regions has a [`DirectedLink`], and a proxy for each node of the second
//! region. Traffic within a region is not proxied.
//!
//! Invariant: a request that names an unknown region changes nothing.
//!
//! Not here: delaying and dropping data (`proxy`).

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::latency::Latencies;
use crate::proxy::{self, DirectedLink, Mode};

/// The simulated links between all regions, with their proxies.
///
/// Dropping it closes all proxies and connections.
#[derive(Debug)]
pub struct Network {
    regions: Vec<String>,
    links: BTreeMap<(String, String), DirectedLink>,
    proxies: TaskTracker,
    shutdown: CancellationToken,
}

/// How a partition blocks traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[group(skip)]
pub struct Partition {
    /// Block only traffic from the first region.
    #[serde(default)]
    #[arg(long)]
    pub one_way: bool,
    /// Reset connections instead of dropping packets silently.
    #[serde(default)]
    #[arg(long)]
    pub reset: bool,
}

impl Partition {
    fn mode(self) -> Mode {
        if self.reset { Mode::Reset } else { Mode::Blackhole }
    }
}

/// The state of a directed link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectedLinkStatus {
    /// The sending region.
    pub from: String,
    /// The receiving region.
    pub to: String,
    /// How the link treats data.
    pub mode: Mode,
    /// One-way delay, in milliseconds.
    pub delay_ms: u64,
    /// Open connections from `from` to `to`.
    pub connections: u64,
    /// Bytes delivered from `from` to `to` since the start.
    pub delivered_bytes: u64,
    /// `None` for no limit.
    pub bits_per_second: Option<NonZeroU64>,
}

/// Why a request was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    #[error("unknown region `{name}`; the regions are {known}")]
    UnknownRegion { name: String, known: String },
    #[error("`{name}` is given twice: two different regions are required")]
    SameRegion { name: String },
}

impl Network {
    /// Creates the links between `regions`, without proxies.
    #[must_use]
    pub fn new(regions: &[String], latencies: &Latencies) -> Self {
        let mut links = BTreeMap::new();
        for from in regions {
            for to in regions.iter().filter(|to| *to != from) {
                let delay = latencies.between(from, to) / 2;
                links.insert((from.clone(), to.clone()), DirectedLink::new(delay));
            }
        }
        Self {
            regions: regions.to_vec(),
            links,
            proxies: TaskTracker::new(),
            shutdown: CancellationToken::new(),
        }
    }

    /// Opens a loopback address through which region `from` reaches `target` in region `to`.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`] for an unknown pair of regions, or any other I/O error.
    pub async fn open(&self, from: &str, to: &str, target: SocketAddr) -> io::Result<SocketAddr> {
        let find = |from: &str, to: &str| {
            self.links.get(&(from.to_owned(), to.to_owned())).cloned().ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidInput, "unknown pair of regions")
            })
        };
        let (outbound, inbound) = (find(from, to)?, find(to, from)?);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let shutdown = self.shutdown.clone();
        self.proxies.spawn(proxy::serve(listener, target, outbound, inbound, shutdown));
        Ok(address)
    }

    /// Partitions two regions from each other.
    ///
    /// # Errors
    /// [`NetworkError`]; then nothing changes.
    pub fn partition(&self, a: &str, b: &str, partition: Partition) -> Result<(), NetworkError> {
        self.check_pair(a, b)?;
        for (from, to) in if partition.one_way { vec![(a, b)] } else { vec![(a, b), (b, a)] } {
            self.set_mode(|pair| pair == (from, to), partition.mode());
        }
        Ok(())
    }

    /// Partitions one region from all others.
    ///
    /// # Errors
    /// [`NetworkError::UnknownRegion`]; then nothing changes.
    pub fn isolate(&self, region: &str, partition: Partition) -> Result<(), NetworkError> {
        self.check(region)?;
        let one_way = partition.one_way;
        self.set_mode(|(from, to)| from == region || (to == region && !one_way), partition.mode());
        Ok(())
    }

    /// Partitions all regions from each other.
    pub fn partition_all(&self) {
        self.set_mode(|_| true, Mode::Blackhole);
    }

    /// Ends all partitions, and resets the affected connections.
    pub fn heal(&self) {
        self.set_mode(|_| true, Mode::Pass);
    }

    /// Sets the round-trip time between two regions.
    ///
    /// # Errors
    /// [`NetworkError`]; then nothing changes.
    pub fn set_latency(&self, a: &str, b: &str, round_trip: Duration) -> Result<(), NetworkError> {
        self.change_pair(a, b, |link| link.set_delay(round_trip / 2))
    }

    /// Sets the rate of each direction between two regions; `None` for no limit.
    ///
    /// # Errors
    /// [`NetworkError`]; then nothing changes.
    pub fn set_rate(
        &self,
        a: &str,
        b: &str,
        bits_per_second: Option<NonZeroU64>,
    ) -> Result<(), NetworkError> {
        self.change_pair(a, b, |link| link.set_rate(bits_per_second))
    }

    /// Resets the open connections between two regions.
    ///
    /// # Errors
    /// [`NetworkError`]; then nothing changes.
    pub fn reset(&self, a: &str, b: &str) -> Result<(), NetworkError> {
        self.change_pair(a, b, DirectedLink::reset)
    }

    /// Returns the number of connections that [`reset`](Self::reset) has ended.
    #[must_use]
    pub fn resets(&self) -> u64 {
        self.links.values().map(DirectedLink::resets).sum()
    }

    fn change_pair(
        &self,
        a: &str,
        b: &str,
        change: impl Fn(&DirectedLink),
    ) -> Result<(), NetworkError> {
        self.check_pair(a, b)?;
        for ((from, to), link) in &self.links {
            if (from == a && to == b) || (from == b && to == a) {
                change(link);
            }
        }
        Ok(())
    }

    /// Returns the state of all links, ordered by name.
    #[must_use]
    pub fn status(&self) -> Vec<DirectedLinkStatus> {
        self.links
            .iter()
            .map(|((from, to), link)| DirectedLinkStatus {
                from: from.clone(),
                to: to.clone(),
                mode: link.mode(),
                delay_ms: u64::try_from(link.delay().as_millis()).unwrap_or(u64::MAX),
                connections: link.connections(),
                delivered_bytes: link.delivered_bytes(),
                bits_per_second: link.rate(),
            })
            .collect()
    }

    /// Closes all proxies, and waits until their ports are free.
    pub async fn close(&self) {
        self.shutdown.cancel();
        self.proxies.close();
        self.proxies.wait().await;
    }

    fn set_mode(&self, affects: impl Fn((&str, &str)) -> bool, mode: Mode) {
        for ((from, to), link) in &self.links {
            if affects((from, to)) {
                link.set_mode(mode);
            }
        }
    }

    fn check(&self, region: &str) -> Result<(), NetworkError> {
        if self.regions.iter().any(|known| known == region) {
            return Ok(());
        }
        Err(NetworkError::UnknownRegion { name: region.into(), known: self.regions.join(", ") })
    }

    fn check_pair(&self, a: &str, b: &str) -> Result<(), NetworkError> {
        self.check(a)?;
        self.check(b)?;
        if a == b {
            return Err(NetworkError::SameRegion { name: a.into() });
        }
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network() -> Network {
        let regions = ["us", "eu", "ap"].map(str::to_owned);
        Network::new(&regions, &"40ms,us-eu=80ms".parse().unwrap())
    }

    fn blocked_links(network: &Network) -> Vec<String> {
        let blocked = network.status().into_iter().filter(|link| link.mode != Mode::Pass);
        blocked.map(|link| format!("{}>{}", link.from, link.to)).collect()
    }

    #[test]
    fn each_direction_has_half_of_the_round_trip_time() {
        let status = network().status();

        let delays: Vec<_> = status.iter().map(|d| (&*d.from, &*d.to, d.delay_ms)).collect();
        assert_eq!(delays.len(), 6);
        assert!(delays.contains(&("us", "eu", 40)) && delays.contains(&("eu", "us", 40)));
        assert!(delays.contains(&("ap", "eu", 20)));
    }

    #[test]
    fn a_partition_blocks_both_directions_until_healed() {
        let network = network();

        network.partition("us", "eu", Partition::default()).unwrap();
        assert_eq!(blocked_links(&network), ["eu>us", "us>eu"]);

        network.heal();
        assert!(blocked_links(&network).is_empty());
    }

    #[test]
    fn a_one_way_partition_blocks_one_direction() {
        let network = network();

        network.partition("us", "eu", Partition { one_way: true, reset: true }).unwrap();

        assert_eq!(blocked_links(&network), ["us>eu"]);
    }

    #[test]
    fn isolation_blocks_all_directions_of_one_region() {
        let network = network();

        network.isolate("eu", Partition::default()).unwrap();

        assert_eq!(blocked_links(&network), ["ap>eu", "eu>ap", "eu>us", "us>eu"]);
    }

    #[test]
    fn an_unknown_region_is_rejected_and_changes_nothing() {
        let network = network();

        let unknown = network.partition("us", "mars", Partition::default()).unwrap_err();
        let same = network.set_latency("us", "us", Duration::ZERO).unwrap_err();

        assert_eq!(unknown.to_string(), "unknown region `mars`; the regions are us, eu, ap");
        assert!(same.to_string().contains("twice"));
        assert!(blocked_links(&network).is_empty());
    }

    #[test]
    fn a_rate_applies_to_both_directions_of_a_pair_and_outlasts_healing() {
        let network = network();

        network.set_rate("ap", "us", NonZeroU64::new(64_000)).unwrap();
        network.heal();

        let limited = network.status().into_iter().filter(|link| link.bits_per_second.is_some());
        assert_eq!(limited.map(|link| link.from).collect::<Vec<_>>(), ["ap", "us"]);
    }

    #[test]
    fn a_latency_applies_to_both_directions_of_a_pair() {
        let network = network();

        network.set_latency("ap", "us", Duration::from_millis(200)).unwrap();

        let changed = network.status().into_iter().filter(|d| d.delay_ms == 100);
        assert_eq!(changed.map(|d| d.from).collect::<Vec<_>>(), ["ap", "us"]);
    }
}
