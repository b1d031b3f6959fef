//! The clients of a region that is lost, fenced or replaced as a home. They commit over several shards, in namespaces
//! of their own. The first region is their witness (`tombolo_jepsen_check::check_recoveries`).
//!
//! A commit is half finished for some milliseconds. So these clients are slow, but send a burst just before a loss.

use super::{RETRY_INTERVAL, Script};
use crate::client::{Client, Consistency, Failure, data, dot_name};
use crate::cluster::Cluster;
use crate::recorder::Recorder;
use crate::report::Violation;
use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tombolo_jepsen_check::{Counts, Holding, Observation, Report, check_recoveries};
use tombolo_proto::v1;

/// Each is in another third of the hashes, so no shard has all of them.
const TAGS: [char; 3] = ['i', 'c', 'a'];
const KEY_BYTES: usize = "{a}00001".len();
/// The keys of a commit that is meant to reach every shard.
const PROBE_KEYS: usize = 24;
/// In each namespace.
const WRITERS: usize = 2;
/// The commits of one writer.
const BURST: usize = 3;
/// A burst in a region that works takes less time.
const BURST_TIMEOUT: Duration = Duration::from_millis(300);
const WITNESS_INTERVAL: Duration = Duration::from_millis(700);
const SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for replication, and for commits whose coordinator is gone.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const LIST_LIMIT: u32 = 10_000;

#[derive(Clone, Debug)]
pub(super) struct Namespace {
    pub(super) name: String,
    pub(super) rule: v1::Rule,
    /// The region to which its commits are sent.
    pub(super) writer: String,
    pub(super) holders: Vec<String>,
    /// Whether the witness deletes keys.
    pub(super) has_deletions: bool,
}

pub(crate) struct Commits<'a> {
    cluster: &'a Cluster,
    recorder: &'a Recorder,
    /// By name, the namespaces that have had clients.
    used: RefCell<BTreeMap<String, Namespace>>,
    last_number: Cell<u64>,
    burst: Notify,
    answered: Notify,
}

impl<'a> Commits<'a> {
    pub(crate) fn new(cluster: &'a Cluster, recorder: &'a Recorder) -> Self {
        let (used, last_number, burst, answered) = Default::default();
        Self { cluster, recorder, used, last_number, burst, answered }
    }

    pub(super) fn record(&self, observation: &Observation) {
        self.recorder.record_fault(Observation::NAME, json!(observation));
    }

    pub(super) fn record_reviews(&self, reviews: &[v1::Review]) {
        // The key of a counter's element contains the client's key.
        let key_of = |review: &v1::Review| {
            let key = review.key.windows(KEY_BYTES).find(|key| key.starts_with(b"{"))?;
            Some(String::from_utf8_lossy(key).into_owned())
        };
        self.record(&Observation::SetAside(reviews.iter().filter_map(key_of).collect()));
    }

    /// Creates the namespaces of a region, and waits until it can commit in them.
    pub(super) async fn create_namespaces(&self, region: &str) -> anyhow::Result<Vec<Namespace>> {
        let (cluster, all) = (self.cluster, self.cluster.plan.region_names());
        let home = cluster.administrator(&cluster.layout.nodes[0].name).await?;
        let (mut namespaces, deadline) = (Vec::new(), Instant::now() + AUDIT_TIMEOUT);
        for (name, rule, is_shared) in [
            ("values", cluster.plan.rule.into(), true),
            ("counters", v1::Rule::Counter, true),
            ("local-counters", v1::Rule::Counter, false),
        ] {
            let holders = if is_shared { all.clone() } else { vec![region.to_owned()] };
            let regions = Some(v1::Holders { all: false, names: holders.clone() });
            let policy =
                (!is_shared).then(|| v1::NamespacePolicy { regions, ..Default::default() });
            let has_deletions = rule != v1::Rule::Counter;
            let namespace = Namespace {
                name: name.into(),
                rule,
                writer: region.into(),
                holders,
                has_deletions,
            };
            loop {
                let created = home.create_namespace(name, rule, policy.clone()).await;
                sleep(BURST_TIMEOUT).await;
                let Err(failure) = self.probe(&namespace).await? else { break };
                ensure!(Instant::now() < deadline, "creating {name}: {created:?}, {failure:?}");
            }
            namespaces.push(namespace);
        }
        Ok(namespaces)
    }

    /// Runs the clients of these namespaces until `work` ends.
    pub(super) async fn during<T>(
        &self,
        namespaces: &[Namespace],
        work: impl Future<Output = T>,
    ) -> anyhow::Result<T> {
        let clients = namespaces.iter().map(|namespace| async move {
            self.used.borrow_mut().insert(namespace.name.clone(), namespace.clone());
            let writers = try_join_all((0..WRITERS).map(|_| self.write(namespace)));
            tokio::try_join!(writers, self.witness(namespace))
        });
        tokio::select! {
            result = work => Ok(result),
            Err(error) = try_join_all(clients) => Err(error),
        }
    }

    /// Returns in the middle of a burst.
    pub(super) async fn burst(&self, rng: &mut StdRng) {
        self.burst.notify_waiters();
        let answers = async {
            for _ in 0..rng.random_range(1..=WRITERS * BURST) {
                self.answered.notified().await;
            }
        };
        timeout(BURST_TIMEOUT, answers).await.ok();
        if rng.random() {
            sleep(Duration::from_micros(rng.random_range(0..4000))).await;
        }
    }

    fn next_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    async fn clients(&self, region: &str) -> anyhow::Result<Vec<Client>> {
        let nodes = self.cluster.layout.nodes_of(region);
        try_join_all(nodes.map(|node| self.cluster.client(&node.name))).await
    }

    async fn write(&self, namespace: &Namespace) -> anyhow::Result<Infallible> {
        let rng = &mut StdRng::seed_from_u64(self.cluster.plan.seed ^ self.next_number());
        let clients = self.clients(&namespace.writer).await?;
        loop {
            let pause = Duration::from_millis(rng.random_range(500..3000));
            let is_burst = timeout(pause, self.burst.notified()).await.is_ok();
            for _ in 0..if is_burst { BURST } else { 1 } {
                // Otherwise, all writers would take the same step at the same time.
                sleep(Duration::from_millis(rng.random_range(0..6))).await;
                self.commit(&clients[rng.random_range(0..clients.len())], namespace).await;
            }
        }
    }

    async fn commit(&self, client: &Client, namespace: &Namespace) {
        let number = self.next_number();
        let keys = TAGS.map(|tag| format!("{{{tag}}}{number:05}")).to_vec();
        let request = namespace.request(&keys, number);
        let (namespace, region) = (namespace.name.clone(), client.region.clone());
        self.record(&Observation::Sent { number, namespace, region, keys });
        self.record(&match client.commit(request).await {
            Ok(reply) => {
                self.answered.notify_waiters();
                let dots = reply.results.iter().filter_map(|result| result.dot.map(dot_name));
                Observation::Committed { number, dots: dots.collect() }
            }
            Err(Failure::Rejected(error)) => {
                Observation::Failed { number, error, is_rejected: true }
            }
            Err(Failure::Indeterminate(error)) => {
                Observation::Failed { number, error, is_rejected: false }
            }
        });
    }

    /// Writes to all shards of a namespace, with keys that audits do not read.
    pub(super) async fn probe(&self, namespace: &Namespace) -> anyhow::Result<Result<(), Failure>> {
        let (clients, number) = (self.clients(&namespace.writer).await?, self.next_number());
        let keys = Vec::from_iter((0..PROBE_KEYS).map(|key| format!("probe-{key}")));
        let client = &clients[usize::try_from(number)? % clients.len()];
        Ok(client.commit(namespace.request(&keys, number)).await.map(drop))
    }

    async fn witness(&self, namespace: &Namespace) -> anyhow::Result<()> {
        let region = &self.cluster.layout.shape.regions[0];
        if !namespace.holders.contains(region) {
            return Ok(());
        }
        let mut known = Counts::new();
        for client in self.clients(region).await?.iter().cycle() {
            sleep(WITNESS_INTERVAL).await;
            let Ok(mut news) = namespace.scan(client).await else { continue };
            for key in known.keys().filter(|key| !news.contains_key(*key)) {
                self.record(&Observation::Vanished(key.clone()));
            }
            known.retain(|key, _| news.contains_key(key));
            news.retain(|key, count| known.insert(key.clone(), *count) != Some(*count));
            self.record(&Observation::Witnessed(news.clone()));
            let is_doomed =
                |key: &String| namespace.has_deletions && !key.ends_with(['0', '3', '6']);
            for key in news.into_keys().filter(is_doomed) {
                self.record(&Observation::Deleting(key.clone()));
                known.remove(&key);
                let id = request_id(self.next_number());
                if client.delete(&namespace.name, &key, Bytes::new(), id).await.is_err() {
                    break;
                }
                self.record(&Observation::Deleted(key));
            }
        }
        Ok(())
    }

    /// Waits until the holders have what they must have. No client may run.
    pub(crate) async fn audit(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + AUDIT_TIMEOUT;
        while let Err(error) = self.audit_once().await {
            if Instant::now() > deadline {
                return Err(error.context(Violation("the audit of the commits fails")));
            }
            sleep(2 * RETRY_INTERVAL).await;
        }
        Ok(())
    }

    async fn audit_once(&self) -> anyhow::Result<()> {
        let used = self.used.borrow().clone();
        for (name, namespace) in used {
            let mut holders = BTreeMap::new();
            for region in &namespace.holders {
                let holding = self.holding(&namespace, region).await;
                holders.insert(
                    region.clone(),
                    holding.with_context(|| format!("{name} in {region}"))?,
                );
            }
            self.record(&Observation::Audited { namespace: name, holders });
        }
        let mut report = Report::default();
        check_recoveries(&self.recorder.history()?, &mut report);
        report.findings.first().map_or(Ok(()), |finding| Err(anyhow!("{:?}", finding.kind)))
    }

    async fn holding(&self, namespace: &Namespace, region: &str) -> anyhow::Result<Holding> {
        let client = self.cluster.client(&self.cluster.first_host(region)?.name).await?;
        let counts = namespace.scan(&client).await?;
        let request = v1::ListIncompleteCommitsRequest {
            namespace: namespace.name.clone(),
            limit: LIST_LIMIT,
            ..Default::default()
        };
        let admin = self.cluster.library_with(region, None).await?.admin();
        let list = admin.list_incomplete_commits(request).await?;
        let ids = list.commits.iter().filter_map(|commit| commit.request_id);
        let may_forget = self.cluster.plan.script.as_ref().is_some_and(Script::may_forget_commits);
        let warns = list.over_budget_time.is_some() || (may_forget && list.recovery_time.is_some());
        Ok(Holding { counts, incomplete: ids.map(|id| id.number).collect(), warns })
    }
}

fn request_id(number: u64) -> v1::RequestId {
    v1::RequestId { client: 1, number }
}

impl Namespace {
    fn request(&self, keys: &[String], number: u64) -> v1::CommitRequest {
        let action = if self.rule == v1::Rule::Counter {
            let action = Some(v1::operation::Action::CounterAdd(1));
            let operations = vec![v1::Operation { action, ..Default::default() }];
            v1::write::Action::Mutate(v1::Mutation { operations })
        } else {
            v1::write::Action::Put(data(number.to_string().into()))
        };
        let write = |key: &String| v1::Write {
            key: key.clone().into(),
            action: Some(action.clone()),
            ..Default::default()
        };
        v1::CommitRequest {
            namespace: self.name.clone(),
            writes: keys.iter().map(write).collect(),
            request_id: Some(request_id(number)),
            ..Default::default()
        }
    }

    async fn scan(&self, client: &Client) -> anyhow::Result<Counts> {
        let scanned =
            client.scan(&self.name, "{", Consistency::Linearizable, false, SCAN_TIMEOUT).await;
        let results = scanned.map_err(|failure| anyhow!("{}", failure.message()))?.results;
        let count = |version: &v1::Version| match &version.value {
            Some(v1::Value { kind: Some(v1::value::Kind::Counter(sum)), .. }) => *sum,
            _ => 1,
        };
        let entry = |result: &v1::KeyResult| {
            let key = String::from_utf8_lossy(&result.key).into_owned();
            (key, result.versions.iter().map(count).sum::<i64>())
        };
        Ok(results.iter().map(entry).collect())
    }
}
