//! A continuous backup, and what an operator does with it: undos of bad jobs, restores of a time, and erasures.
//!
//! They have two namespaces of their own, in which a good client of each region writes during all rounds.
//! `tombolo_jepsen_check::check_undos` judges the reads.

use super::operations::To;
use super::person::{People, read_people};
use super::{Actor, RESTART_INTERVAL, RETRY_INTERVAL};
use crate::client::{Client, Consistency, Failure, data};
use crate::cluster::Cluster;
use crate::recorder::Recorder;
use crate::report::Violation;
use crate::workload::decode;
use anyhow::{Context, anyhow, bail, ensure};
use futures::future::{try_join, try_join_all};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::{Duration, SystemTime};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tombolo_demo::processes::{Fleet, ProcessSpec, log_tail};
use tombolo_jepsen_check::{Contents, Phase, Table, UndoEvent, View};
use tombolo_proto::v1;

const TABLES: [Table; 2] = [Table::Registers, Table::Counters];
const REGISTERS: u64 = 20;
/// Write n adds 2 to the power of n % BITS to a pair of counters, so a sum shows its writes.
const BITS: u64 = 60;
/// The spare region commits as client 1.
pub(super) const GOOD_CLIENT: u64 = 2;
/// Between two good writes while no undo runs.
const PAUSES_MAX: u32 = 6;
const FOLLOWER: &str = "follower";
/// Time limit for the first backup, and for a last read.
const WAIT_MAX: Duration = Duration::from_secs(30);
const SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// More than any clock is ahead.
const FAR_AHEAD: Duration = Duration::from_secs(3 * 3600);
/// With these words, an undo says that the archive has a gap, or that it has left keys because of one.
const GAPS: [&str; 2] = ["but some are missing", "the oldest usable backup already has writes"];

pub(crate) struct Archive<'a> {
    cluster: &'a Cluster,
    recorder: &'a Recorder,
    /// The region that is followed.
    region: String,
    place: String,
    follower: Fleet,
    /// Held by whoever keeps the follower down.
    control: Mutex<()>,
    /// Held while an undo or a cancellation runs.
    undoing: Mutex<()>,
    /// The first time that can be restored.
    begun: Cell<SystemTime>,
    has_wrong_clock: Cell<bool>,
    may_have_gap: Cell<bool>,
    /// The good clients then end. A commit that is cut off could still take effect during the last reads.
    is_over: Cell<bool>,
    last_number: Cell<u64>,
    /// The table and a key of the latest bad write.
    damaged: RefCell<Option<(Table, String)>>,
    /// The namespace of an erased person, and what it must have in the end.
    people: RefCell<Option<(String, People)>>,
}

/// A write that can be repeated.
struct Write {
    number: u64,
    request: v1::CommitRequest,
}

fn namespace_of(table: Table) -> &'static str {
    match table {
        Table::Registers => "undo-registers",
        Table::Counters => "undo-counters",
    }
}

fn rule_of(table: Table) -> &'static str {
    match table {
        Table::Registers => "--rule=lww",
        Table::Counters => "--rule=counter",
    }
}

fn show(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

/// Keys that an undo has left together.
pub(super) struct LeftGroup {
    pub(super) keys: Vec<String>,
    blames_clocks: bool,
}

impl<'a> Archive<'a> {
    pub(crate) fn new(cluster: &'a Cluster, recorder: &'a Recorder) -> anyhow::Result<Self> {
        let rng = &mut StdRng::seed_from_u64(cluster.plan.seed);
        let region = cluster.plan.holders().into_iter().choose(rng).context("no region")?;
        let place = cluster.layout.data_dir.join("backups/followed").display().to_string();
        let nodes =
            Vec::from_iter(cluster.layout.nodes_of(&region).map(|it| it.client.to_string()));
        let follow = ["backup", "follow", &place, "--interval=1s", "--accept=exposure"];
        let (program, arguments) = cluster.command_line(&region, nodes.join(","), &follow)?;
        let (name, log) = (FOLLOWER.to_owned(), Self::log_path(cluster));
        let spec = ProcessSpec { name, program, arguments, log, worker_threads: Some(1) };
        let (control, undoing, has_wrong_clock, is_over, last_number, damaged) = Default::default();
        Ok(Self {
            cluster,
            recorder,
            region,
            place,
            follower: Fleet::new(vec![spec])?,
            control,
            undoing,
            begun: Cell::new(SystemTime::UNIX_EPOCH),
            has_wrong_clock,
            is_over,
            last_number,
            damaged,
            may_have_gap: Cell::new(false),
            people: RefCell::new(None),
        })
    }

    fn log_path(cluster: &Cluster) -> std::path::PathBuf {
        cluster.layout.data_dir.join("follower.log")
    }

    pub(super) fn record(&self, event: &UndoEvent) {
        self.recorder.record_fault(UndoEvent::NAME, json!(event));
    }

    pub(super) fn note_wrong_clock(&self, ahead_ms: i64) {
        self.has_wrong_clock.set(true);
        self.record(&UndoEvent::WrongClock(ahead_ms.unsigned_abs()));
    }

    /// From now on, a change log may lack changes.
    pub(super) fn allow_gap(&self, cause: &str) {
        self.may_have_gap.set(true);
        self.record(&UndoEvent::MayHaveGap(cause.to_owned()));
    }

    pub(super) fn may_have_gap(&self) -> bool {
        self.may_have_gap.get()
    }

    pub(super) fn expect_people(&self, namespace: &str, people: People) {
        self.people.replace(Some((namespace.to_owned(), people)));
    }

    pub(super) fn followed(&self) -> To<'_> {
        To::Region(&self.region)
    }

    /// The present, for a command and for the checker.
    fn now(&self) -> (SystemTime, u64) {
        (SystemTime::now(), self.recorder.elapsed_ms())
    }

    async fn run(&self, region: &str, arguments: &[&str]) -> anyhow::Result<Vec<u8>> {
        self.cluster.run(&self.cluster.first_host(region)?.name, arguments).await
    }

    /// Runs the good clients and the follower, and `work` from the first backup on.
    pub(super) async fn during(
        &self,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let regions = self.cluster.plan.holders();
        for table in TABLES {
            let create = ["ctl", "namespace", "create", namespace_of(table), rule_of(table)];
            self.run(&regions[0], &create).await?;
        }
        let work = async {
            let deadline = Instant::now() + WAIT_MAX;
            while self.periods().await.unwrap_or_default().is_empty() {
                if deadline < Instant::now() {
                    let log = log_tail(&Self::log_path(self.cluster));
                    return Err(anyhow!(log).context(Violation("no time can be restored")));
                }
                sleep(RETRY_INTERVAL).await;
            }
            self.begun.set(self.periods().await?[0].0);
            work.await.map(|()| self.is_over.set(true))
        };
        tokio::select! {
            result = try_join(work, try_join_all(regions.iter().map(|it| self.write_well(it)))) => drop(result?),
            Err(error) = self.restart_follower() => return Err(error),
        }
        self.follower.stop(Duration::ZERO).await;
        Ok(())
    }

    /// The follower may exit only if it cannot reach the region at its start.
    async fn restart_follower(&self) -> anyhow::Result<Infallible> {
        loop {
            // The first backup gets some keys.
            sleep(RESTART_INTERVAL).await;
            let _control = self.control.lock().await;
            let crashes = self.follower.crashes().borrow().clone();
            if let Some(crash) = crashes.iter().find(|it| !it.exit_status.ends_with(": 6")) {
                let cause = anyhow!("{}: {}", crash.exit_status, crash.log_tail);
                return Err(cause.context(Violation("the follower exits")));
            }
            if self.follower.state(FOLLOWER)?.pid().is_none() {
                self.follower.start(FOLLOWER).await?;
            }
        }
    }

    pub(super) async fn kill_follower(&self, time: Duration) {
        let _control = self.control.lock().await;
        // It fails if the follower has exited.
        self.follower.kill(FOLLOWER).await.ok();
        sleep(time).await;
    }

    async fn backups(&self) -> anyhow::Result<Vec<Value>> {
        let list = self.run(&self.region, &["backup", "list", &self.place, "-o", "json"]).await?;
        Ok(serde_json::from_value(serde_json::from_slice::<Value>(&list)?["backups"].take())?)
    }

    /// The first and the last time of each period that can be restored.
    async fn periods(&self) -> anyhow::Result<Vec<(SystemTime, SystemTime)>> {
        Ok(self.backups().await?.iter().filter_map(restorable).collect())
    }

    /// Whether the archive goes on after a time that it cannot restore.
    async fn has_gap_at(&self, time: SystemTime) -> anyhow::Result<bool> {
        let backups = self.backups().await?;
        let is_later = |backup: &Value| match restorable(backup) {
            Some((from, _)) => time < from,
            // A backup with the time of a fast clock restores no time until the other regions' clocks reach it.
            None => self.has_wrong_clock.get() && Some(time) < time_of(&backup["completeTime"]),
        };
        let mut periods = backups.iter().filter_map(restorable);
        Ok(backups.iter().any(is_later)
            && !periods.any(|(from, until)| (from..=until).contains(&time)))
    }

    async fn client(&self, region: &str, rng: &mut StdRng) -> anyhow::Result<Client> {
        let node = self.cluster.layout.nodes_of(region).choose(rng).context("no node")?;
        self.cluster.client(&node.name).await
    }

    /// Draws a write, and records that it is sent.
    fn begin(&self, table: Table, region: &str, job: Option<u64>, rng: &mut StdRng) -> Write {
        let number = self.last_number.get() + 1;
        self.last_number.set(number);
        let is_deletion = table == Table::Registers && rng.random_ratio(1, 5);
        let (keys, action) = match table {
            Table::Registers => {
                // Good writes meet the undo in some keys, and leave others damaged.
                let bound = if job.is_none() && rng.random() { REGISTERS / 4 } else { REGISTERS };
                let action = match is_deletion {
                    true => v1::write::Action::Delete(Default::default()),
                    false => v1::write::Action::Put(data(number.to_string().into())),
                };
                (vec![format!("r{:02}", rng.random_range(0..bound))], action)
            }
            Table::Counters => {
                let action = Some(v1::operation::Action::CounterAdd(1 << (number % BITS)));
                let operations = vec![v1::Operation { action, ..Default::default() }];
                // No shard has both tags.
                let keys = ['a', 'i'].map(|tag| format!("{{{tag}}}{:03}", number / BITS));
                (keys.to_vec(), v1::write::Action::Mutate(v1::Mutation { operations }))
            }
        };
        let write = |key: &String| v1::Write {
            key: key.clone().into(),
            action: Some(action.clone()),
            ..Default::default()
        };
        let request = v1::CommitRequest {
            namespace: namespace_of(table).into(),
            writes: keys.iter().map(write).collect(),
            request_id: Some(v1::RequestId { client: job.unwrap_or(GOOD_CLIENT), number }),
            ..Default::default()
        };
        if job.is_some() {
            self.damaged.replace(Some((table, keys[0].clone())));
        }
        let region = region.to_owned();
        self.record(&UndoEvent::Sent { number, table, keys, region, is_deletion, job });
        Write { number, request }
    }

    async fn write_well(&self, region: &str) -> anyhow::Result<()> {
        let name = region.bytes().map(u64::from).fold(0, |sum, byte| sum << 8 | byte);
        let rng = &mut StdRng::seed_from_u64(self.cluster.plan.seed ^ name);
        let nodes = self.cluster.layout.nodes_of(region);
        let clients = try_join_all(nodes.map(|node| self.cluster.client(&node.name))).await?;
        while !self.is_over.get() {
            let table = if rng.random_ratio(2, 3) { Table::Registers } else { Table::Counters };
            let Write { number, request } = self.begin(table, region, None, rng);
            match clients.choose(rng).context("no node")?.commit(request).await {
                Ok(_) => self.record(&UndoEvent::Acknowledged(number)),
                Err(Failure::Rejected(_)) => self.record(&UndoEvent::Rejected(number)),
                Err(Failure::Indeterminate(_)) => {}
            }
            // Most writes should meet an undo.
            for _ in 0..PAUSES_MAX {
                sleep(Duration::from_millis(rng.random_range(0..300))).await;
                if self.undoing.try_lock().is_err() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Reads a table, or its copy in another namespace.
    async fn read(
        &self,
        client: &Client,
        (table, namespace): (Table, &str),
        view: View,
    ) -> anyhow::Result<()> {
        let scanned = client.scan(namespace, "", Consistency::Linearizable, false, SCAN_TIMEOUT);
        let scanned =
            scanned.await.map_err(|it| anyhow!("reading {namespace}: {}", it.message()))?;
        let mut contents = Contents::new();
        for result in scanned.results {
            let key = String::from_utf8_lossy(&result.key).into_owned();
            let first = key.get(3..).and_then(|pair| pair.parse().ok()).unwrap_or(0) * BITS;
            let numbers = contents.entry(key).or_default();
            for version in result.versions.iter().filter(|version| version.value.is_some()) {
                // No write has the highest number.
                match (table, decode(version.value.as_ref())) {
                    (Table::Counters, Some(sum)) if sum >> BITS == 0 => {
                        numbers
                            .extend((0..BITS).filter(|it| sum >> it & 1 == 1).map(|it| first + it));
                    }
                    (Table::Registers, Some(number)) => numbers.extend([number]),
                    _ => numbers.extend([u64::MAX]),
                }
            }
        }
        self.record(&UndoEvent::Read { table, view, contents });
        Ok(())
    }

    /// Ends the alerts about the follower, and reads every region. The regions must be equal by now.
    pub(crate) async fn finish(&self) -> anyhow::Result<()> {
        self.run(&self.region, &["backup", "follow", "--forget"]).await?;
        let rng = &mut StdRng::seed_from_u64(self.cluster.plan.seed);
        let people = self.people.take();
        for region in self.cluster.plan.region_names() {
            if let Some((namespace, kept)) = &people {
                let found = read_people(&self.client(&region, rng).await?, namespace).await?;
                if found != *kept {
                    let cause = anyhow!("{region} has {found:?} instead of {kept:?}");
                    return Err(cause.context(Violation("an erasure does not last")));
                }
            }
            for table in TABLES {
                let (client, view) =
                    (self.client(&region, rng).await?, View::Final(region.clone()));
                self.read(&client, (table, namespace_of(table)), view).await?;
            }
        }
        Ok(())
    }
}

fn time_of(text: &Value) -> Option<SystemTime> {
    humantime::parse_rfc3339(text.as_str()?).ok()
}

/// The first and the last time that a listed backup can restore.
fn restorable(backup: &Value) -> Option<(SystemTime, SystemTime)> {
    time_of(&backup["restorable"]["from"]).zip(time_of(&backup["restorable"]["until"]))
}

impl<'a> Actor<'a> {
    pub(super) fn archive(&self) -> anyhow::Result<&'a Archive<'a>> {
        self.stage.archive.context("the history has no continuous backup")
    }

    fn draw_table(&mut self) -> Table {
        TABLES[self.rng.random_range(0..TABLES.len())]
    }

    /// Runs a bad job, undoes it, and sometimes cancels that.
    pub(super) async fn undo_job(&mut self) -> anyhow::Result<()> {
        let (archive, table) = (self.archive()?, self.draw_table());
        let job = self.draw_job();
        let started = SystemTime::now();
        self.write_badly(archive, table, job).await?;
        self.pause(0..2000).await;
        self.read_regions(archive, table).await;
        let Some(plan) = self.plan_undo(archive, namespace_of(table), job, started).await? else {
            return Ok(());
        };
        let steps = [("apply", Phase::Removed), ("cancel", Phase::Kept)];
        for (step, phase) in &steps[..if self.rng.random_ratio(1, 3) { 2 } else { 1 }] {
            let _undoing = archive.undoing.lock().await;
            archive.record(&UndoEvent::Job(job, Phase::Changing));
            let Some(left) = self.carry_out(archive, &plan, step).await? else { return Ok(()) };
            for LeftGroup { keys, blames_clocks } in left {
                let event = if blames_clocks { UndoEvent::LeftForClocks } else { UndoEvent::Left };
                archive.record(&event(keys));
            }
            archive.record(&UndoEvent::Job(job, *phase));
            self.read_regions(archive, table).await;
        }
        Ok(())
    }

    /// The client of a bad job.
    pub(super) fn draw_job(&mut self) -> u64 {
        self.rng.random_range(GOOD_CLIENT + 1..u64::MAX)
    }

    /// A region keeps its result for a day, so that even a wrong clock cannot let the write count twice.
    pub(super) fn lasting_id(&mut self, client: u64) -> v1::RequestId {
        v1::RequestId { client, number: self.rng.random_range(1 << 40..1 << 63) }
    }

    pub(super) async fn client(&mut self, region: &str) -> anyhow::Result<Client> {
        self.archive()?.client(region, &mut self.rng).await
    }

    /// Returns the id of the plan, or `None` after a refusal because of a gap.
    pub(super) async fn plan_undo(
        &mut self,
        archive: &Archive<'_>,
        namespace: &str,
        job: u64,
        started: SystemTime,
    ) -> anyhow::Result<Option<String>> {
        // A wrong clock may have given its writes any time.
        let since = show(if archive.has_wrong_clock.get() { archive.begun.get() } else { started });
        let until = show(started + FAR_AHEAD);
        let line = format!(
            "undo {} -n {namespace} --since {since} --until {until} --client {job} -o json",
            archive.place
        );
        let Some(preview) = self.insist_on_undo(archive, &line).await? else { return Ok(None) };
        self.notes.push(format!(
            "{} writes and {} keys in {namespace}",
            preview["writes"], preview["keys"]
        ));
        Ok(Some(preview["plan"].as_str().context("the preview has no plan")?.to_owned()))
    }

    /// Applies or cancels a plan. Returns the groups of keys that are left, or `None` after a refusal because of a gap.
    pub(super) async fn carry_out(
        &mut self,
        archive: &Archive<'_>,
        plan: &str,
        step: &str,
    ) -> anyhow::Result<Option<Vec<LeftGroup>>> {
        let line = format!("undo {} --{step} {plan} --wait=20s -o json", archive.place);
        if self.rng.random_ratio(1, 4) {
            let lifetime = Duration::from_millis(self.rng.random_range(0..400));
            if timeout(lifetime, self.attempt(archive.followed(), &line)).await.is_err() {
                self.notes.push(format!("killed --{step}"));
            }
        }
        let Some(result) = self.insist_on_undo(archive, &line).await? else { return Ok(None) };
        self.notes.push(format!("--{step} wrote {}", result["written"]));
        if result["left"] != json!([]) {
            self.notes.push(format!("left {}", result["left"]));
        }
        let decode = |group: &Value| {
            let keys = group["keys"].as_array().into_iter().flatten();
            LeftGroup {
                keys: keys.filter_map(|key| Some(key["key"].as_str()?.to_owned())).collect(),
                blames_clocks: group["reason"]
                    .as_str()
                    .is_some_and(|text| text.starts_with("a clock was wrong")),
            }
        };
        Ok(Some(result["left"].as_array().into_iter().flatten().map(decode).collect()))
    }

    /// Each write is repeated until it is acknowledged, so none can take effect after the undo.
    async fn write_badly(
        &mut self,
        archive: &Archive<'_>,
        table: Table,
        job: u64,
    ) -> anyhow::Result<()> {
        let regions = self.cluster.plan.holders();
        for _ in 0..self.rng.random_range(4..=12) {
            let region = regions.choose(&mut self.rng).context("no region")?;
            let Write { number, request } = archive.begin(table, region, Some(job), &mut self.rng);
            self.until(async |actor| {
                let reply =
                    archive.client(region, &mut actor.rng).await?.commit(request.clone()).await;
                reply.map_err(|failure| anyhow!("bad write {number}: {}", failure.message()))
            })
            .await;
            archive.record(&UndoEvent::Acknowledged(number));
            self.pause(0..100).await;
        }
        Ok(())
    }

    /// Returns what the command prints, or `None` after a refusal because of a gap.
    async fn insist_on_undo(
        &mut self,
        archive: &Archive<'_>,
        line: &str,
    ) -> anyhow::Result<Option<Value>> {
        let arguments = Vec::from_iter(line.split_whitespace());
        let (code, printed, errors) = self
            .until(async |actor| {
                let node = actor.cluster.layout.nodes_of(&archive.region).choose(&mut actor.rng);
                let output =
                    actor.cluster.try_run(&node.context("no node")?.name, &arguments).await?;
                let [printed, errors] = [output.stdout, output.stderr]
                    .map(|it| String::from_utf8_lossy(&it).into_owned());
                ensure!(output.status.code() != Some(6), "`{line}`: {errors}");
                Ok((output.status.code(), printed, errors))
            })
            .await;
        let text = format!("`{line}` exits with {code:?}: {printed} {errors}");
        match code {
            Some(0) => Ok(Some(serde_json::from_str(&printed)?)),
            Some(1) if GAPS.iter().any(|words| text.contains(words)) => {
                self.notes.push("refused".to_owned());
                archive.record(&UndoEvent::UndoRefused(text));
                Ok(None)
            }
            Some(1) if errors.contains("could not be repaired") => {
                Ok(Some(serde_json::from_str(&printed)?))
            }
            _ => bail!(text),
        }
    }

    /// The spare region may be lost, so only the last read includes it.
    async fn read_regions(&mut self, archive: &Archive<'_>, table: Table) {
        for region in self.cluster.plan.holders() {
            self.until(async |actor| {
                let client = archive.client(&region, &mut actor.rng).await?;
                let view =
                    View::Region { name: region.clone(), begun_ms: archive.recorder.elapsed_ms() };
                archive.read(&client, (table, namespace_of(table)), view).await
            })
            .await;
        }
    }

    /// Restores the present. The first attempts come before the archive can have all of its writes.
    pub(super) async fn restore_time(&mut self, copy: &str) -> anyhow::Result<()> {
        let (archive, table) = (self.archive()?, self.draw_table());
        // During an undo, the history does not tell what a key must be.
        let undoing = archive.undoing.lock().await;
        self.pause(5..500).await;
        let now = archive.now();
        self.pause(5..10).await;
        drop(undoing);
        self.restore(table, now, copy).await
    }

    async fn restore(
        &mut self,
        table: Table,
        (time, at_ms): (SystemTime, u64),
        copy: &str,
    ) -> anyhow::Result<()> {
        let archive = self.archive()?;
        self.create_namespace(&format!("{copy} {}", rule_of(table)), "").await;
        let view = View::Restored { at_ms, begun_ms: archive.recorder.elapsed_ms() };
        let (place, at, namespace) = (&archive.place, show(time), namespace_of(table));
        let line = format!("backup restore {place} --at {at} -n {namespace} --as {copy} --yes");
        let time = humantime::parse_rfc3339(&at)?;
        let restore = async |actor: &mut Self| {
            let Err(error) = actor.attempt(To::Region(&archive.region), &line).await else {
                return Ok(None);
            };
            if archive.has_gap_at(time).await? { Ok(Some(error)) } else { Err(error) }
        };
        if let Some(refusal) = self.until(restore).await {
            self.notes.push("refused".to_owned());
            archive.record(&UndoEvent::RestoreRefused(format!("{refusal:#}")));
            return Ok(());
        }
        self.until(async |actor| {
            let client = archive.client(&archive.region, &mut actor.rng).await?;
            archive.read(&client, (table, copy), view.clone()).await
        })
        .await;
        Ok(())
    }

    pub(super) async fn wait_for_erasure(&mut self, namespace: &str, id: &str) {
        let line = ["erase", "-n", namespace, "--status", id, "--timeout=20s", "-o", "json"];
        self.until(async |actor| {
            let node = actor.cluster.layout.nodes_of(&actor.node.region).choose(&mut actor.rng);
            let output = actor.cluster.try_run(&node.context("no node")?.name, &line).await?;
            // The code 4 says that a region has written a key again.
            let errors = String::from_utf8_lossy(&output.stderr);
            ensure!(matches!(output.status.code(), Some(0 | 4)), "erasure {id}: {errors}");
            let status: Value = serde_json::from_slice(&output.stdout)?;
            ensure!(status["finished"] == true, "erasure {id}: {errors}");
            Ok(())
        })
        .await;
    }

    /// Erases a key that a bad job has written, or all keys that differ from it only in the last digit. Then
    /// restores the time before that.
    pub(super) async fn erase_keys(&mut self, copy: &str) -> anyhow::Result<()> {
        let (archive, here) = (self.archive()?, To::Region(&self.node.region));
        let damaged = archive.damaged.borrow().clone();
        let (table, mut prefix) = damaged.unwrap_or((Table::Registers, "r00".to_owned()));
        let option =
            if self.rng.random() { prefix.pop().map_or("", |_| "--yes --prefix") } else { "" };
        let line = format!("erase -n {} {option} {prefix} --no-wait -o json", namespace_of(table));
        let before = archive.now();
        archive.record(&UndoEvent::Erasing { prefix, region: self.node.region.clone() });
        let begun: Value =
            serde_json::from_str(&self.until(async |it| it.attempt(here, &line).await).await)?;
        archive.record(&UndoEvent::ErasureBegun);
        let id = begun["id"].as_str().context("the erasure has no id")?;
        self.wait_for_erasure(namespace_of(table), id).await;
        archive.record(&UndoEvent::ErasureFinished);
        self.read_regions(archive, table).await;
        self.restore(table, before, copy).await
    }
}
