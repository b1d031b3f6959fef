//! The workloads: clients that generate operations.
//!
//! Each client uses one node and executes one operation at a time, which it records before the
//! request and after the response. After an indeterminate operation, it continues under a new
//! process number. Every node has two clients: one for all operations, and one that only reads,
//! because the first may be waiting for a write while the node is partitioned.
//!
//! Not here: faults (`nemesis`), the final reads (`converge`).

pub(crate) mod busy;
pub(crate) mod counter;
pub(crate) mod documents;
mod lock;
pub(crate) mod members;
pub(crate) mod moves;
pub(crate) mod register;
mod sessions;
pub(crate) mod set;
mod stock;
pub(crate) mod transactions;

use crate::client::{Client, Consistency, Failure, WriteResult, dot_name};
use crate::cluster::Cluster;
use crate::plan::{Plan, Rule, Workload};
use crate::recorder::{Operation, Recorder};
use anyhow::bail;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tombolo_jepsen_history::{Details, Kind, Revision};
use tombolo_proto::v1;

/// Operations per second of all clients, well below the capacity of two cores.
const RATE: u64 = 200;

/// The namespace of a run.
pub(crate) const NAMESPACE: &str = "jepsen";
/// Timeout for a new namespace to reach every node.
const NAMESPACE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Creates the namespace of the run, and waits until these nodes have it. The first one must be in the
/// catalog's home region.
pub(crate) async fn create_namespace(
    plan: &Plan,
    cluster: &Cluster,
    nodes: &[&str],
) -> anyhow::Result<()> {
    let rule = match (plan.workload, plan.rule) {
        (Workload::Typed, _) => v1::Rule::Counter,
        (Workload::Members, _) => v1::Rule::Set,
        (Workload::Fields, _) => v1::Rule::Map,
        (Workload::Stock, _) => v1::Rule::Bounded,
        (Workload::Documents, _) => v1::Rule::Json,
        (Workload::Lock | Workload::Sink, _) => v1::Rule::Lww,
        (_, rule) => rule.into(),
    };
    let deadline = Instant::now() + NAMESPACE_TIMEOUT;
    for (position, node) in nodes.iter().enumerate() {
        let (client, node) = (cluster.client(node).await?, cluster.node(node)?);
        let is_home = position == 0;
        if !plan.holders().contains(&node.region) {
            continue;
        }
        loop {
            let (client, policy) = (client.clone(), policy(plan));
            let query = async move {
                if is_home {
                    client.create_namespace(NAMESPACE, rule, policy).await.ok();
                }
                client.scan(NAMESPACE, "", Consistency::Local, true, NAMESPACE_TIMEOUT).await
            };
            match cluster.client_thread(&node.region)?.run(query).await? {
                Ok(_) => break,
                Err(failure) if Instant::now() > deadline => {
                    bail!("{} does not have the namespace: {}", node.name, failure.message())
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }
    Ok(())
}

impl From<Rule> for v1::Rule {
    fn from(rule: Rule) -> Self {
        match rule {
            Rule::Lww => Self::Lww,
            Rule::Siblings => Self::Siblings,
        }
    }
}

/// The policy of the namespace, unless the rule implies it.
fn policy(plan: &Plan) -> Option<v1::NamespacePolicy> {
    let regions = Some(v1::Holders { all: false, names: plan.holders() });
    let policy = v1::NamespacePolicy { regions, ..Default::default() };
    match plan.workload {
        Workload::Residency => Some(policy),
        Workload::Home | Workload::Lock => {
            let home = v1::Home { prefix: Bytes::new(), region: plan.holders().swap_remove(0) };
            let writes = Some(v1::Writes { homes: vec![home], ..Default::default() });
            Some(v1::NamespacePolicy { writes, ..policy })
        }
        _ => None,
    }
}

/// Starts the clients of every node that holds the namespace. They end when `stop` is cancelled.
pub(crate) async fn start(
    plan: &Plan,
    cluster: &Arc<Cluster>,
    recorder: &Arc<Recorder>,
    stop: &CancellationToken,
) -> anyhow::Result<Vec<JoinHandle<()>>> {
    let mut tasks = Vec::new();
    let registers = register::Shared::new(&plan.holders(), plan);
    let sets = set::Shared::new(&cluster.layout.shape.regions, plan);
    let (sessions, counters) = (sessions::Shared::new(plan), Arc::default());
    let document_writes = Arc::default();
    let mut groups = BTreeMap::new();
    for region in plan.holders().into_iter().filter(|_| plan.workload.has_transactions()) {
        let keys = cluster.library(&region).await?.namespace(NAMESPACE);
        groups.insert(region, transactions::Shared::new(plan, keys));
    }
    let rate = match &plan.script {
        Some(script) => script.rate(),
        None if plan.busy => busy::RATE,
        None => RATE,
    };
    let roles = [Role::ReadWrite, Role::ReadOnly];
    let nodes = cluster.holding_nodes();
    let clients = nodes.flat_map(|node| roles.map(|role| (node, role)));
    for ((node, role), number) in clients.zip(1..) {
        let client = cluster.client(&node.name).await?;
        let worker = Worker::new(plan, client, recorder, plan.seed.wrapping_mul(1000) + number);
        // Each region has the same share of the rate.
        let shares =
            plan.holders().len() * cluster.layout.nodes_of(&node.region).count() * roles.len();
        let mean_interval = Duration::from_millis(1000 * shares as u64 / rate);
        let pace = Pace { mean_interval, stop: stop.clone() };
        let thread = cluster.client_thread(&node.region)?;
        tasks.push(match plan.workload {
            Workload::Register | Workload::Home | Workload::Sink => {
                thread.spawn(register::run(worker, role, pace, Arc::clone(&registers)))
            }
            Workload::GSet
            | Workload::Delete
            | Workload::Residency
            | Workload::Members
            | Workload::Fields => thread.spawn(set::run(worker, role, pace, Arc::clone(&sets))),
            Workload::Sessions => {
                thread.spawn(sessions::run(worker, role, pace, Arc::clone(&sessions)))
            }
            Workload::Typed => {
                thread.spawn(counter::run(worker, role, pace, Arc::clone(&counters)))
            }
            Workload::Stock => thread.spawn(stock::run(worker, role, pace)),
            Workload::Documents => {
                thread.spawn(documents::run(worker, role, pace, Arc::clone(&document_writes)))
            }
            Workload::Lock => {
                let keys = cluster.library(&node.region).await?.namespace(NAMESPACE);
                thread.spawn(lock::run(worker, role, pace, keys))
            }
            Workload::Bank | Workload::ListAppend => thread.spawn(transactions::run(
                worker,
                role,
                pace,
                Arc::clone(&groups[&node.region]),
            )),
        });
    }
    if plan.busy {
        tasks.push(tokio::spawn(busy::sample(
            Arc::clone(cluster),
            Arc::clone(recorder),
            stop.clone(),
        )));
    }
    if plan.workload.has_home() {
        tasks.push(tokio::spawn(moves::run(
            Arc::clone(cluster),
            Arc::clone(recorder),
            stop.clone(),
        )));
    }
    Ok(tasks)
}

/// The kind of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    ReadWrite,
    ReadOnly,
}

/// The rate of a client's operations.
pub(crate) struct Pace {
    mean_interval: Duration,
    stop: CancellationToken,
}

impl Pace {
    /// Waits until the next operation is due. Returns false after `stop` was cancelled.
    async fn next(&self, rng: &mut StdRng) -> bool {
        let pause = self.mean_interval.mul_f64(rng.random_range(0.5..1.5));
        self.stop.run_until_cancelled(sleep(pause)).await.is_some()
    }
}

/// A client that records its operations.
pub(crate) struct Worker {
    pub(crate) client: Client,
    pub(crate) rng: StdRng,
    recorder: Arc<Recorder>,
    process: u64,
    last_id: v1::RequestId,
    /// The session whose token the client sends.
    session: Option<u64>,
    /// Whether the log positions of a key can be compared: they come from one region.
    records_revisions: bool,
}

impl Worker {
    pub(crate) fn new(plan: &Plan, client: Client, recorder: &Arc<Recorder>, seed: u64) -> Self {
        let process = recorder.new_process();
        // The server rejects 0.
        let last_id = v1::RequestId { client: rand::random::<u64>().max(1), number: 0 };
        let (recorder, rng) = (Arc::clone(recorder), StdRng::seed_from_u64(seed));
        let records_revisions = plan.workload != Workload::Home;
        Self { client, rng, recorder, process, last_id, session: None, records_revisions }
    }

    /// Returns a new request id.
    fn next_id(&mut self) -> v1::RequestId {
        self.last_id.number += 1;
        self.last_id
    }

    fn details(&self) -> Details {
        let (region, node) = (Some(self.client.region.clone()), Some(self.client.node.clone()));
        Details { region, node, session: self.session, ..Details::default() }
    }

    pub(crate) fn record_call(&self, operation: &Operation) {
        self.recorder.record_operation(self.process, Kind::Invoke, operation, self.details());
    }

    /// Records a successful read.
    pub(crate) fn record_read(
        &self,
        operation: &Operation,
        value: Value,
        revision: Option<v1::Revision>,
    ) {
        let operation = Operation { value, ..operation.clone() };
        let details = Details { rev: self.revision_of(revision), ..self.details() };
        self.recorder.record_operation(self.process, Kind::Ok, &operation, details);
    }

    /// Records a failed read, which checkers ignore.
    pub(crate) fn record_failed_read(&self, operation: &Operation, failure: &Failure) {
        let details = Details { error: Some(failure.message().to_owned()), ..self.details() };
        self.recorder.record_operation(self.process, Kind::Fail, operation, details);
    }

    /// Records the result of a write.
    pub(crate) fn record_write(
        &mut self,
        operation: &Operation,
        outcome: Result<WriteResult, Failure>,
    ) {
        let mut details = self.details();
        let kind = match outcome {
            Ok(written) => {
                details.rev = self.revision_of(written.revision);
                details.dot = written.dot.map(dot_name);
                Kind::Ok
            }
            Err(Failure::Rejected(message)) => {
                details.error = Some(message);
                Kind::Fail
            }
            Err(Failure::Indeterminate(message)) => {
                details.error = Some(message);
                Kind::Info
            }
        };
        self.recorder.record_operation(self.process, kind, operation, details);
        if kind == Kind::Info {
            self.process = self.recorder.new_process();
        }
    }

    /// Records a compare-and-set that found a different value.
    pub(crate) fn record_mismatch(&self, operation: &Operation, actual: Value) {
        let details = Details { actual: Some(actual), ..self.details() };
        self.recorder.record_operation(self.process, Kind::Fail, operation, details);
    }

    fn revision_of(&self, revision: Option<v1::Revision>) -> Option<Revision> {
        let v1::Revision { shard, term, index } = revision.filter(|_| self.records_revisions)?;
        Some(Revision { shard, term, index })
    }
}

/// Encodes a number as a value of `bytes` bytes.
pub(crate) fn encode(number: u64, bytes: usize) -> Bytes {
    format!("{number:<bytes$}").into()
}

/// Decodes the number in a value.
pub(crate) fn decode(value: Option<&v1::Value>) -> Option<u64> {
    match value?.kind.as_ref()? {
        v1::value::Kind::Data(data) => std::str::from_utf8(data).ok()?.trim_end().parse().ok(),
        v1::value::Kind::Counter(sum) => u64::try_from(*sum).ok(),
        v1::value::Kind::Set(_) | v1::value::Kind::Map(_) | v1::value::Kind::Flag(_) => None,
    }
}
