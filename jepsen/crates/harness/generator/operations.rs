//! The operations of generated histories, with the commands of the manual.
//!
//! A command that fails may have taken effect. So each is either repeated until it succeeds, or until
//! the cluster shows its result.

use super::commits::Namespace;
use super::losses::Backup;
use super::script::{Mistake, Operation, install, installed_program};
use super::{Actor, RETRY_INTERVAL};
use crate::disk::Damage;
use crate::nemesis::{DAMAGE, LOAD_TIME};
use crate::plan::Workload;
use crate::recorder::Operation as ClientOperation;
use crate::workload::transactions::{balances, bank_of};
use crate::workload::{NAMESPACE, Worker};
use anyhow::{Context, anyhow, ensure};
use rand::Rng;
use rand::seq::IteratorRandom;
use serde_json::{Value, json};
use std::fs;
use std::ops::Range;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_proto::v1::{GetPlacementResponse as Placement, Rule};

/// A command that waits is repeated after this time, perhaps on another node.
const COMMAND_TIMEOUT: &str = "--timeout=20s";
/// Time from SIGTERM to SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// A move takes about as long.
const CANCEL_WITHIN_MS: u64 = 2000;
/// Part of the message with which a removed node exits.
const REMOVED: [&str; 1] = ["was removed from its region"];

/// Where a command is sent.
#[derive(Clone, Copy)]
pub(super) enum To<'a> {
    Node(&'a str),
    Region(&'a str),
    /// The catalog's home is one of the regions with clients.
    Catalog,
}

impl Actor<'_> {
    pub(super) async fn operate(&mut self, operation: Operation) -> anyhow::Result<()> {
        let (cluster, node) = (self.cluster, self.node);
        let (regions, here) = (&cluster.layout.shape.regions, To::Region(&node.region));
        let last = regions.last().context("no regions")?;
        let others = regions.iter().filter(|it| **it != node.region);
        let other = others.choose(&mut self.rng).unwrap_or(last);
        let name = format!("side-{:08x}", self.rng.random::<u32>());
        match operation {
            Operation::Rejoin => {
                self.remove_node().await;
                self.replace_node().await?;
            }
            Operation::Replace => self.replace_node().await?,
            Operation::Rebuild => self.rebuild_node().await?,
            Operation::Upgrade => self.upgrade_node().await?,
            Operation::FinishUpgrade => self.insist(here, "ctl upgrade finish").await,
            Operation::Move => self.move_replica(false).await,
            Operation::CancelMove => self.move_replica(true).await,
            Operation::CancelRemoval => self.cancel_removal().await?,
            Operation::CancelSplit => self.cancel_split(other).await,
            Operation::Split => {
                let count = self.shard_count().await;
                self.insist(here, &format!("ctl shards split {} --yes --wait", 2 * count)).await;
            }
            Operation::Compact => self.insist(here, "ctl compact").await,
            Operation::Repair => self.insist(here, &format!("ctl repair {other} --wait")).await,
            Operation::Backup => {
                let place = self.back_up(&name).await?;
                self.insist(here, &format!("backup verify {place}")).await;
            }
            Operation::RestoreAs => {
                self.create_namespace(&name, "").await;
                self.insist(here, &format!("put key {name} -n {name}")).await;
                let place = self.back_up(&name).await?;
                self.create_namespace(&format!("{name}-copy"), "").await;
                self.insist(
                    here,
                    &format!("backup restore {place} -n {name} --as {name}-copy --yes"),
                )
                .await;
                self.expect(here, &format!("get key -n {name}-copy"), &name).await?;
            }
            Operation::Restore => {
                let begun_ms = self.stage.recorder.elapsed_ms();
                let place = if self.stage.endangered.is_empty() {
                    self.back_up(&name).await?
                } else {
                    // No other region has all of its namespaces.
                    let place = self.backup_place(&name);
                    self.insist(
                        To::Region(last),
                        &format!("backup create {place} --accept exposure"),
                    )
                    .await;
                    self.pause(0..3000).await;
                    place
                };
                self.lose(operation, last, Some(Backup { place, begun_ms })).await?;
            }
            Operation::Recover | Operation::OldImages | Operation::Force | Operation::Fence => {
                self.lose(operation, last, None).await?;
            }
            Operation::ChangeHolders => self.change_holders().await,
            Operation::Failover => self.fail_over(&name, other).await?,
            Operation::MoveCatalog => {
                let holders = cluster.plan.holders();
                for home in holders.iter().skip(1).take(1).chain(&holders[..1]) {
                    self.insist(To::Region(home), &format!("ctl region move-catalog {home}")).await;
                }
            }
            Operation::DeleteNamespace => self.delete_namespace(&name).await,
            Operation::Undo => self.undo_job().await?,
            Operation::RestoreAt => self.restore_time(&name).await?,
            Operation::Erase => self.erase_keys(&name).await?,
            Operation::UndoRule => Box::pin(self.undo_rule(&name)).await?,
            Operation::ErasePerson => Box::pin(self.erase_person(&name)).await?,
            Operation::RenewKeys => self.insist(here, "ctl encryption renew --wait").await,
            Operation::NewMasterKey => {
                cluster.add_master_key(&node.name)?;
                self.until(async |_| cluster.reload_master_key(&node.name).await).await;
                self.until(async |_| cluster.finish_master_key(&node.name).await).await;
            }
            Operation::NewRoot => {
                let certificates = cluster.layout.certificates.as_ref().context("no TLS")?;
                certificates.add_root()?;
                sleep(LOAD_TIME).await;
                certificates.switch_root()?;
                sleep(LOAD_TIME).await;
                certificates.remove_old_root()?;
            }
        }
        Ok(())
    }

    pub(super) async fn pause(&mut self, ms: Range<u64>) {
        sleep(Duration::from_millis(self.rng.random_range(ms))).await;
    }

    /// Repeats a step until it succeeds.
    pub(super) async fn until<T>(
        &mut self,
        mut step: impl AsyncFnMut(&mut Self) -> anyhow::Result<T>,
    ) -> T {
        let known = self.notes.len();
        loop {
            match step(self).await {
                Ok(result) => return result,
                Err(error) => {
                    let text = format!("{error:#}");
                    // Some commands explain themselves first.
                    let refusal = match text.rsplit_once("\nerror: ") {
                        Some((start, cause)) => {
                            format!("{}: {cause}", start.split(": ").next().unwrap_or(start))
                        }
                        None => text,
                    };
                    let refusal = refusal.replace('\n', " ");
                    self.stage.recorder.record_fault("refused", json!(refusal));
                    self.notes.truncate(known);
                    self.notes.push(refusal);
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Runs a command on a random node, and returns its output.
    pub(super) async fn attempt(&mut self, to: To<'_>, line: &str) -> anyhow::Result<String> {
        let node = match to {
            To::Node(name) => Some(self.cluster.node(name)?),
            To::Region(region) => self.cluster.layout.nodes_of(region).choose(&mut self.rng),
            To::Catalog => {
                let region = self.cluster.plan.holders().into_iter().choose(&mut self.rng);
                // It has the catalog, except for some seconds.
                let region = region.filter(|_| self.rng.random_ratio(1, 3));
                let region = region.as_ref().unwrap_or(&self.cluster.layout.shape.regions[0]);
                self.cluster.layout.nodes_of(region).choose(&mut self.rng)
            }
        };
        let timeout = (!line.contains("--timeout")).then_some(COMMAND_TIMEOUT);
        let arguments = Vec::from_iter(line.split_whitespace().chain(timeout));
        Ok(String::from_utf8(self.cluster.run(&node.context("no node")?.name, &arguments).await?)?)
    }

    pub(super) async fn insist(&mut self, to: To<'_>, line: &str) {
        self.until(async |it| it.attempt(to, line).await).await;
    }

    /// Returns false if a refusal shows that nothing is left to do.
    pub(super) async fn insist_unless(
        &mut self,
        to: To<'_>,
        line: &str,
        refusals: &[&str],
    ) -> bool {
        self.until(async |it| match it.attempt(to, line).await {
            Err(error) if refusals.iter().any(|it| error.to_string().contains(it)) => Ok(false),
            result => result.map(|_| true),
        })
        .await
    }

    /// The first answer must be the right one.
    async fn expect(&mut self, to: To<'_>, line: &str, expected: &str) -> anyhow::Result<()> {
        let found = self.until(async |it| it.attempt(to, line).await).await;
        ensure!(found.trim() == expected, "`{line}` prints `{found}` instead of `{expected}`");
        Ok(())
    }

    async fn placement(&mut self) -> anyhow::Result<Placement> {
        let asked = self.cluster.layout.nodes_of(&self.node.region).choose(&mut self.rng);
        self.cluster.placement(&asked.context("no node")?.name).await
    }

    async fn remove_node(&mut self) {
        let (id, here) = (self.cluster.node_id(&self.node.name), To::Region(&self.node.region));
        self.stage.excuse(&self.node.name, &REMOVED);
        self.until(async |it| {
            if it.placement().await?.nodes.iter().any(|node| node.node_id == id) {
                it.attempt(here, &format!("ctl node remove {id} --wait --yes")).await?;
            }
            Ok(())
        })
        .await;
    }

    async fn shard_count(&mut self) -> u32 {
        self.until(async |it| Ok(it.cluster.shard_counts(&it.node.region).await?.0)).await
    }

    /// Returns false if a refusal says that it is too late.
    async fn cancel(&mut self, line: &str, refusals: &[&str]) -> bool {
        self.insist_unless(To::Region(&self.node.region), line, refusals).await
    }

    async fn cancel_removal(&mut self) -> anyhow::Result<()> {
        let (id, here) = (self.cluster.node_id(&self.node.name), To::Region(&self.node.region));
        self.stage.excuse(&self.node.name, &REMOVED);
        self.insist(here, &format!("ctl node remove {id} --yes")).await;
        self.pause(0..CANCEL_WITHIN_MS).await;
        if !self.cancel(&format!("ctl node remove {id} --cancel"), &["has left already"]).await {
            self.remove_node().await;
            self.replace_node().await?;
        }
        self.insist(here, "ctl placement status --wait").await;
        Ok(())
    }

    async fn cancel_split(&mut self, other: &str) {
        let here = To::Region(&self.node.region);
        let count = self.shard_count().await << self.rng.random_range(1..=2);
        self.insist(here, &format!("ctl shards split {count} --yes")).await;
        self.pause(0..CANCEL_WITHIN_MS).await;
        let too_late = ["can no longer be cancelled", "too late"];
        if self.rng.random() {
            // That region may not have heard of the split, or may be lost.
            self.attempt(To::Region(other), "ctl shards split --cancel").await.ok();
        }
        while !self.cancel("ctl shards split --cancel --wait", &too_late).await {
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn replace_node(&mut self) -> anyhow::Result<()> {
        let (cluster, node) = (self.cluster, self.node);
        let others = cluster.layout.nodes_of(&node.region).filter(|it| it.name != node.name);
        let contact = &others.choose(&mut self.rng).context("no other node")?.name;
        {
            let _control = self.stage.controls[&*node.name].lock().await;
            self.stage.kill(&node.name).await?;
            self.until(async |_| cluster.wipe(&node.name).await).await;
            cluster.join(&node.name, contact).await?;
        }
        cluster.wait_for_voters(contact, &cluster.ids_of(&node.region)).await
    }

    async fn rebuild_node(&mut self) -> anyhow::Result<()> {
        let (stage, cluster, node) = (self.stage, self.cluster, self.node);
        stage.excuse(&node.name, &DAMAGE);
        let choice = self.rng.random();
        let damage = async |_: &mut Self| {
            let _control = stage.controls[&*node.name].lock().await;
            stage.kill(&node.name).await?;
            cluster.disk(&node.name)?.damage(Damage::MissingFile, choice)
        };
        sleep(2 * RETRY_INTERVAL).await;
        let done = self.until(damage).await;
        self.notes.push(done);
        stage.wait_ready(node).await?;
        self.insist(To::Region(&node.region), "ctl placement status --wait").await;
        // A proof of erasure would wait for the damaged store.
        self.until(async |_| {
            for entry in fs::read_dir(node.data_dir())? {
                let entry = entry?;
                if entry.file_name().to_string_lossy().starts_with("damaged-") {
                    fs::remove_dir_all(entry.path())?;
                }
            }
            Ok(())
        })
        .await;
        Ok(())
    }

    async fn upgrade_node(&mut self) -> anyhow::Result<()> {
        let (stage, cluster, node) = (self.stage, self.cluster, self.node);
        let (id, here) = (cluster.node_id(&node.name), To::Region(&node.region));
        let has_others = cluster.ids_of(&node.region).len() > 1;
        if has_others {
            self.insist(here, &format!("ctl node drain {id} --wait --yes")).await;
        }
        {
            let _control = stage.controls[&*node.name].lock().await;
            // It fails if the node has exited.
            cluster.fleet.stop_one(&node.name, STOP_GRACE).await.ok();
            let (link, new) = (installed_program(node), &cluster.plan.program);
            let old = cluster.plan.script.as_ref().and_then(|it| it.old_program.as_ref());
            let next =
                old.filter(|_| fs::read_link(&link).is_ok_and(|it| it == *new)).unwrap_or(new);
            install(node, next)?;
            stage.start(&node.name).await?;
        }
        if has_others {
            self.insist(here, &format!("ctl node undrain {id}")).await;
        }
        stage.wait_ready(node).await
    }

    async fn move_replica(&mut self, cancels: bool) {
        let here = To::Region(&self.node.region);
        let shard = self
            .until(async |it| {
                let Placement { shards, nodes, .. } = &it.placement().await?;
                let zone = |id: u64| nodes.iter().find(|it| it.node_id == id).map(|it| &it.zone);
                let hosted = shards.iter().filter(|it| !it.catalog);
                let hosted =
                    hosted.flat_map(|shard| shard.hosts.iter().map(move |&from| (shard, from)));
                let moves = hosted.flat_map(|(shard, from)| {
                    nodes.iter().map(move |to| (shard, from, to.node_id))
                });
                let moves = moves.filter(|&(shard, from, to)| {
                    !shard.hosts.contains(&to) && zone(from) == zone(to)
                });
                let (shard, from, to) = moves.choose(&mut it.rng).context("no replica can move")?;
                it.attempt(
                    here,
                    &format!("ctl placement move {} --from {from} --to {to}", shard.shard),
                )
                .await
                .map(|_| shard.shard)
            })
            .await;
        if cancels {
            self.pause(0..CANCEL_WITHIN_MS).await;
            self.cancel(&format!("ctl placement cancel {shard}"), &["about to end", "SHARD_SPLIT"])
                .await;
        }
        self.insist(here, "ctl placement status --wait").await;
    }

    fn backup_place(&self, name: &str) -> String {
        self.cluster.layout.data_dir.join("backups").join(name).display().to_string()
    }

    /// Returns the place of the backup. With a bank, the backup is also a read of this region's accounts.
    async fn back_up(&mut self, name: &str) -> anyhow::Result<String> {
        let (cluster, node) = (self.cluster, self.node);
        let place = self.backup_place(name);
        let (here, create) =
            (To::Region(&node.region), format!("backup create {place} --accept exposure"));
        if cluster.plan.workload != Workload::Bank {
            self.insist(here, &create).await;
            return Ok(place);
        }
        let worker =
            Worker::new(&cluster.plan, cluster.client(&node.name).await?, self.stage.recorder, 0);
        let (key, copy) = (bank_of(&cluster.plan, &node.region), format!("{name}-bank"));
        let read = ClientOperation { f: "backup", key, value: Value::Null };
        worker.record_call(&read);
        self.insist(here, &create).await;
        self.create_namespace(&copy, "").await;
        // All regions hold the copy, whichever held the bank. The checker decides whether the bank may have been empty.
        let restore = format!("backup restore {place} -n {NAMESPACE} --as {copy} --rehome --yes");
        self.insist_unless(here, &restore, &["has no data of namespace"]).await;
        let thread = cluster.client_thread(&node.region)?;
        let scan = async |_: &mut Self| {
            let (client, copy, bank) = (worker.client.clone(), copy.clone(), read.key.clone());
            let found = thread.run(async move { balances(&client, &copy, &bank).await }).await?;
            found.map_err(|it| anyhow!("reading the restored bank: {}", it.message()))
        };
        let found = self.until(scan).await;
        worker.record_read(&read, found, None);
        Ok(place)
    }

    async fn ask_catalog(&mut self, line: &str, refusal: &str) {
        self.insist_unless(To::Catalog, line, &[refusal]).await;
    }

    /// Returns when the catalog's home has it.
    pub(super) async fn create_namespace(&mut self, name: &str, policy: &str) {
        self.ask_catalog(&format!("ctl namespace create {name}"), "NAMESPACE_EXISTS").await;
        if !policy.is_empty() {
            self.insist(To::Catalog, &format!("ctl namespace update {name} {policy} --wait")).await;
        }
    }

    async fn change_holders(&mut self) {
        let plan = &self.cluster.plan;
        let (few, many) = (plan.holders().join(","), plan.region_names().join(","));
        let steps = match plan.workload {
            _ if plan.lists_holders() => vec![(NAMESPACE, &*many), (NAMESPACE, &few)],
            // A sink's position contains keys, and must not have more holders than they.
            Workload::Sink => {
                vec![("sinks", &*few), (NAMESPACE, &few), (NAMESPACE, "all"), ("sinks", "all")]
            }
            _ => vec![(NAMESPACE, &*few), (NAMESPACE, "all")],
        };
        for (namespace, regions) in steps {
            self.insist(
                To::Catalog,
                &format!("ctl namespace update {namespace} --regions {regions} --erase --wait"),
            )
            .await;
        }
    }

    async fn fail_over(&mut self, name: &str, home: &str) -> anyhow::Result<()> {
        let (here, regions) =
            (To::Region(&self.node.region), self.cluster.layout.shape.regions.join(","));
        self.create_namespace(name, &format!("--regions {regions} --home {home}")).await;
        self.insist(To::Region(home), &format!("put key former -n {name}")).await;
        let (stage, line) = (self.stage, format!("ctl namespace failover {name}"));
        let namespace = stage.script.allows_commits().then(|| Namespace {
            name: name.to_owned(),
            rule: Rule::Lww,
            writer: home.to_owned(),
            holders: self.cluster.plan.region_names(),
            // The home would execute them, and may lose them.
            has_deletions: false,
        });
        let failover = async {
            self.pause(100..1000).await;
            self.interrupt(home, &line).await
        };
        stage.commits.during(namespace.as_slice(), Box::pin(failover)).await??;
        if self.round.has(Mistake::Repeats) {
            self.insist(here, &line).await;
        }
        self.insist(here, &format!("put key present -n {name}")).await;
        self.insist(here, &format!("ctl namespace status {name} --wait")).await;
        self.expect(To::Region(home), &format!("get key -n {name} --consistency global"), "present")
            .await
    }

    async fn delete_namespace(&mut self, name: &str) {
        self.create_namespace(name, "").await;
        self.insist(To::Region(&self.node.region), &format!("put key value -n {name}")).await;
        self.ask_catalog(&format!("ctl namespace delete {name} --yes"), "NAMESPACE_NOT_FOUND")
            .await;
        self.insist(To::Catalog, &format!("ctl namespace status {name} --wait")).await;
    }
}
