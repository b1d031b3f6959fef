//! Disk faults: power loss, I/O errors, no space, slow and hanging writes, corruption, old images.

use super::intra_region::is_suspended;
use super::{Effect, FaultInjector, POLL_INTERVAL};
use crate::disk::Damage;
use anyhow::bail;
use rand::Rng;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout for a suspended process to complete its pending system calls.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(10);
const SUSPEND_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout for a node to exit after its disk has failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The error reason of writes on a full disk.
const DISK_FULL: &str = "DISK_FULL";
/// If no write is rejected for this time, writes count as accepted.
const REJECTION_PAUSE: Duration = Duration::from_secs(1);
/// Time that a failed node may take to exit.
const STOP_DURATION: Duration = Duration::from_secs(3);
/// Timeout for writes to be accepted after space was freed.
const SPACE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a slow disk stalls each time.
const STALL: Duration = Duration::from_millis(200);
/// Longer than any sync on a healthy disk.
const SLOW_SYNC: Duration = Duration::from_millis(150);
/// Maximum number of starts until a node has recovered from a damaged table.
const STARTS_MAX: u32 = 3;
/// Several times `storage.scrub_interval` of these runs.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(6);
/// Part of the message with which a node rejects an old disk image.
const OLD_IMAGE: [&str; 1] = ["lost acknowledged data"];
/// Parts of the messages with which a node reports damage.
pub(crate) const DAMAGE: [&str; 2] = ["damaged", "orruption"];
/// The same for a disk that fails, and for one that is full.
pub(crate) const IO_ERROR: [&str; 2] = ["Input/output error", "os error 5"];
pub(crate) const NO_SPACE: [&str; 2] = ["No space left on device", "os error 28"];

impl FaultInjector {
    /// Cuts the power of a node. [`FaultInjector::run`] restarts it.
    pub(super) async fn cut_power_of_leader(
        &self,
        region: &str,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, leaders) = self.victim(region).await?;
        let started = Instant::now();
        self.cut_power(std::slice::from_ref(&node), effect).await?;
        let mut election = Effect::default();
        self.await_new_leaders(region, &node, &leaders, &mut election).await;
        effect.proven &= election.proven;
        effect.evidence.append(&mut election.evidence);
        sleep((started + duration).saturating_duration_since(Instant::now())).await;
        Ok(format!("cut the power of {node}"))
    }

    /// Cuts the power of all nodes of a region at once.
    pub(super) async fn cut_power_of_region(
        &self,
        region: &str,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        self.cut_power(&self.hosts(region), effect).await?;
        Ok(format!("cut the power of all nodes of {region}"))
    }

    /// Suspends all processes, then shuts down their disks, then kills them. So no node reacts to
    /// the power loss of another, and no sync succeeds during the shutdown of its disk.
    async fn cut_power(&self, nodes: &[String], effect: &mut Effect) -> anyhow::Result<()> {
        self.recorder.record_fault("power-loss", json!(nodes));
        for node in nodes {
            self.cluster.fleet.pause(node).await?;
        }
        for node in nodes {
            self.wait_until_suspended(node).await?;
        }
        for node in nodes {
            self.cluster.disk(node)?.device.shut_down()?;
        }
        for node in nodes {
            self.cluster.fleet.kill(node).await?;
        }
        for node in nodes {
            self.cluster.disk(node)?.device.remount()?;
        }
        effect.add(true, format!("the unsynced data of {} is lost", nodes.join(" and ")));
        Ok(())
    }

    /// Makes every call to the disk of a node fail.
    pub(super) async fn fail_disk(
        &self,
        region: &str,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, _) = self.victim(region).await?;
        let (disk, fleet) = (self.cluster.disk(&node)?, &self.cluster.fleet);
        self.recorder.record_fault("disk-error", json!(node));
        fleet.pause(&node).await?;
        self.wait_until_suspended(&node).await?;
        disk.device.shut_down()?;
        fleet.resume(&node).await?;
        self.expect_exit(&node, &IO_ERROR, effect).await?;
        disk.device.remount()?;
        Ok(format!("fail the disk of {node}"))
    }

    /// Fills the disk of a node, except for `free_bytes`.
    pub(super) async fn fill_disk(
        &self,
        region: &str,
        free_bytes: u64,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, _) = self.victim(region).await?;
        let rejections = || self.recorder.error_count(DISK_FULL);
        let rejections_before = rejections();
        self.recorder.record_fault("disk-full", json!(node));
        let filler = self.cluster.disk(&node)?.device.fill(free_bytes)?;
        sleep(duration).await;
        let mut count = rejections();
        let new = count - rejections_before;
        let (id, admin) =
            (self.cluster.node_id(&node), self.cluster.library_with(region, None).await?.admin());
        let nodes = admin.list_nodes().await.unwrap_or_default();
        // It counts as down, so writes are rejected only if its shards need it.
        let is_reported =
            nodes.iter().any(|it| it.node_id == id && it.low_disk_free_bytes.is_some());
        let is_noticed = is_reported || self.cluster.exited_unexpectedly(&node);
        effect.add(
            is_noticed,
            format!("{node} was full, and {new} writes were rejected with {DISK_FULL}"),
        );
        drop(filler);
        let freed = Instant::now();
        loop {
            sleep(REJECTION_PAUSE).await;
            let previous = std::mem::replace(&mut count, rejections());
            if count == previous {
                break;
            }
            if freed.elapsed() > SPACE_TIMEOUT {
                effect
                    .violations
                    .push(format!("{node} has free disk space again, but still rejects writes"));
                break;
            }
        }
        let ms = freed.elapsed().saturating_sub(REJECTION_PAUSE).as_millis();
        effect.evidence.push(format!("writes were accepted {ms} ms after space was freed"));
        // A flush that found no space ends the node, which takes some time.
        if !self.runs_for(&node, STOP_DURATION).await? {
            self.expect_exit(&node, &NO_SPACE, effect).await?;
        }
        Ok(format!("leave {free_bytes} bytes on the disk of {node}"))
    }

    /// Blocks all writes to the disk of a node.
    pub(super) async fn hang_disk(
        &self,
        region: &str,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, leaders) = self.victim(region).await?;
        self.recorder.record_fault("disk-hang", json!(node));
        let started = Instant::now();
        let hanging =
            self.cluster.disk(&node)?.device.hang(Duration::from_secs(60), Duration::ZERO)?;
        self.await_new_leaders(region, &node, &leaders, effect).await;
        let (cluster, name) = (Arc::clone(&self.cluster), node.clone());
        sleep((started + duration).saturating_duration_since(Instant::now() + 2 * SLOW_SYNC)).await;
        let probe = tokio::task::spawn_blocking(move || cluster.disk(&name)?.sync_time());
        sleep(2 * SLOW_SYNC).await;
        effect.proven &= !probe.is_finished();
        drop(hanging);
        effect.evidence.push(format!("a sync took {} ms", probe.await??.as_millis()));
        Ok(format!("hang the disk of {node}"))
    }

    /// Slows down the disk of a node.
    pub(super) async fn slow_disk(
        &self,
        region: &str,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, _) = self.victim(region).await?;
        self.recorder.record_fault("disk-slow", json!(node));
        let started = Instant::now();
        let slow = self.cluster.disk(&node)?.device.hang(STALL, STALL / 10)?;
        let (mut syncs, mut longest) = (0, Duration::ZERO);
        while started.elapsed() < duration {
            let cluster = Arc::clone(&self.cluster);
            let name = node.clone();
            let probe = tokio::task::spawn_blocking(move || cluster.disk(&name)?.sync_time());
            longest = longest.max(probe.await??);
            syncs += 1;
        }
        drop(slow);
        let message = format!("{syncs} syncs took up to {} ms", longest.as_millis());
        effect.add(longest > SLOW_SYNC, message);
        Ok(format!("slow down the disk of {node}"))
    }

    /// Damages a table of a node while it is down. The node must recover.
    pub(super) async fn damage_disk(
        &mut self,
        region: &str,
        damage: Damage,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, _) = self.victim(region).await?;
        self.recorder.record_fault("damage", json!(node));
        let mut descriptions = Vec::new();
        // A block that no read needs can stay damaged for long, and would end the node in a later
        // round. So if the node does not notice the damage, it gets more.
        for damage in [damage, Damage::AllTables] {
            let offset = self.cluster.log(&node, 0)?.len();
            let choice = self.rng.random();
            descriptions.push(self.restart_damaged(&node, damage, choice, effect).await?);
            let log = self.cluster.log(&node, offset)?;
            if let Some(line) = log.lines().rfind(|line| DAMAGE.iter().any(|it| line.contains(it)))
            {
                effect.add(true, format!("{node} logs: {line}"));
                break;
            }
        }
        Ok(descriptions.join(", then "))
    }

    /// Kills a node, damages its disk, and starts it until it keeps running.
    async fn restart_damaged(
        &self,
        node: &str,
        damage: Damage,
        choice: u64,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        self.cluster.fleet.kill(node).await?;
        let description = self.cluster.disk(node)?.damage(damage, choice)?;
        // The node detects the damage when it opens the table or scrubs its data.
        let mut starts = 0;
        while starts < STARTS_MAX {
            starts += 1;
            self.cluster.fleet.start(node).await?;
            if self.runs_for(node, SCRUB_TIMEOUT).await? {
                break;
            }
            self.expect_exit(node, &DAMAGE, effect).await?;
        }
        if self.cluster.fleet.state(node)?.pid().is_none() {
            let evidence = effect.evidence.join("; ");
            bail!("{description}: {node} has not recovered after {starts} starts: {evidence}");
        }
        Ok(description)
    }

    /// Restarts a node with its disk image from some seconds earlier. It
    /// must detect this and exit, twice. Then its current disk is restored.
    pub(super) async fn restart_with_old_disk(
        &self,
        region: &str,
        duration: Duration,
        effect: &mut Effect,
    ) -> anyhow::Result<String> {
        let (node, _) = self.victim(region).await?;
        let (disk, fleet) = (self.cluster.disk(&node)?, &self.cluster.fleet);
        self.recorder.record_fault("old-image", json!(node));
        fleet.kill(&node).await?;
        disk.device.create_copy()?;
        fleet.start(&node).await?;
        self.cluster.wait_ready(&node).await?;
        sleep(duration).await;
        fleet.kill(&node).await?;
        disk.device.swap_with_copy()?;
        for _ in 0..2 {
            fleet.start(&node).await?;
            self.expect_exit(&node, &OLD_IMAGE, effect).await?;
        }
        disk.device.swap_with_copy()?;
        fleet.start(&node).await?;
        Ok(format!("restart {node} with its disk from {} s earlier", duration.as_secs()))
    }

    /// Whether a node runs without an exit for this time.
    async fn runs_for(&self, node: &str, duration: Duration) -> anyhow::Result<bool> {
        let started = Instant::now();
        while started.elapsed() < duration {
            if self.cluster.fleet.state(node)?.pid().is_none() {
                return Ok(false);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    /// Waits until a node exits and logs one of `causes`. Otherwise, adds a violation, and kills
    /// the node if it is still running.
    async fn expect_exit(
        &self,
        node: &str,
        causes: &[&str],
        effect: &mut Effect,
    ) -> anyhow::Result<()> {
        match self.cluster.wait_for_expected_exit(node, causes, EXIT_TIMEOUT).await {
            Ok(reason) => effect.add(true, format!("{node} exited: {reason}")),
            Err(error) => {
                effect.violations.push(error.to_string());
                if self.cluster.fleet.state(node)?.pid().is_some() {
                    self.cluster.fleet.kill(node).await?;
                }
            }
        }
        Ok(())
    }

    /// Waits until no thread of a suspended process is in a system call.
    async fn wait_until_suspended(&self, node: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + SUSPEND_TIMEOUT;
        loop {
            let Some(pid) = self.cluster.fleet.state(node)?.pid() else {
                bail!("{node} has exited")
            };
            if is_suspended(pid)? {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("{node} is not suspended");
            }
            sleep(SUSPEND_POLL_INTERVAL).await;
        }
    }
}
