//! The network of virtual time. Each node has a host of the scheduler; all clients share another one.

use anyhow::Context;
use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;
use tombolo_demo::layout::Layout;
use tombolo_demo::proxy::QUEUE_TIME;
use tombolo_guest::{Bottleneck, Host, Link, change_link};
use tombolo_jepsen_netsim::{CapturedStream, Counters};

use crate::plan::{Plan, Workload};

#[derive(Debug)]
pub(crate) struct Hosts {
    by_node: BTreeMap<String, Host>,
    /// The addresses of each sender and receiver whose traffic is recorded, and the directory for it.
    recordings: Vec<(SocketAddr, SocketAddr, PathBuf)>,
}

impl Hosts {
    pub(super) fn create(plan: &Plan, layout: &Layout) -> anyhow::Result<Self> {
        let mut hosts = Self { by_node: BTreeMap::new(), recordings: Vec::new() };
        for node in &layout.nodes {
            hosts.by_node.insert(node.name.clone(), tombolo_guest::add_host()?);
        }
        for from in &layout.nodes {
            for to in layout.nodes.iter().filter(|to| to.region != from.region) {
                let directory = layout.data_dir.join(format!("sent/{}-to-{}", from.name, to.name));
                let recording = (plan.workload == Workload::Residency).then_some(directory);
                if let Some(directory) = &recording {
                    fs::create_dir_all(directory)?;
                    hosts.recordings.push((from.link, to.link, directory.clone()));
                }
                hosts.change(&from.name, &to.name, |link| {
                    link.delay = with_jitter(plan.round_trip() / 2);
                    link.recording = recording;
                })?;
            }
        }
        Ok(hosts)
    }

    pub(super) fn of(&self, node: &str) -> anyhow::Result<Host> {
        self.by_node.get(node).copied().with_context(|| format!("no node {node}"))
    }

    pub(super) fn change(
        &self,
        from: &str,
        to: &str,
        change: impl FnOnce(&mut Link),
    ) -> anyhow::Result<()> {
        Ok(change_link(self.of(from)?, self.of(to)?, change)?)
    }

    /// Gives links a delay, and one rate for all of them.
    pub(super) fn shape<'a>(
        &self,
        links: impl Iterator<Item = (&'a str, &'a str)>,
        rate: Option<NonZeroU64>,
        delay: Duration,
    ) -> anyhow::Result<()> {
        let mut first = None;
        for (from, to) in links {
            // The hosts of the first link identify the bottleneck.
            let id = *first.get_or_insert(self.of(from)?.0 * self.by_node.len() + self.of(to)?.0);
            let bottleneck =
                rate.map(|bits_per_second| Bottleneck { id, bits_per_second, queue: QUEUE_TIME });
            self.change(from, to, |link| {
                (link.delay, link.bottleneck) = (with_jitter(delay), bottleneck)
            })?;
        }
        Ok(())
    }

    pub(super) fn heal(&self) -> anyhow::Result<()> {
        for &from in self.by_node.values() {
            for &to in self.by_node.values() {
                change_link(from, to, |it| (it.is_cut, it.slowness, it.loss) = (false, None, 0.0))?;
            }
        }
        Ok(())
    }

    /// The counters from one node to another, or else of all links.
    pub(super) fn counters(&self, between: Option<(&str, &str)>) -> anyhow::Result<Counters> {
        let between = between.map(|(from, to)| anyhow::Ok((self.of(from)?, self.of(to)?)));
        let traffic = tombolo_guest::traffic(between.transpose()?)?;
        Ok(Counters {
            forwarded: traffic.packets,
            forwarded_bytes: traffic.delivered_bytes,
            dropped_by_partition: traffic.held,
            delayed: traffic.slowed,
            lost: traffic.lost,
            resets: traffic.resets,
            ..Counters::default()
        })
    }

    pub(super) fn captured(&self) -> anyhow::Result<Vec<CapturedStream>> {
        let mut streams = Vec::new();
        for recording in &self.recordings {
            let &(SocketAddr::V4(from), SocketAddr::V4(to), ref directory) = recording else {
                continue;
            };
            for file in fs::read_dir(directory)? {
                streams.push(CapturedStream { from, to, bytes: fs::read(file?.path())? });
            }
        }
        Ok(streams)
    }
}

/// Adds the random delay that every link has.
fn with_jitter(delay: Duration) -> RangeInclusive<Duration> {
    let (least, most) = Link::default().delay.into_inner();
    delay + least..=delay + most
}
