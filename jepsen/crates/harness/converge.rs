//! Waits at the end of a run until all nodes have the same data, and records the contents of each.
//!
//! Not here: checking the contents (`tombolo-jepsen-check`).

use crate::client::{Client, Consistency, dot_name};
use crate::cluster::{Cluster, command};
use crate::plan::{Plan, Workload};
use crate::recorder::{Operation, Recorder};
use crate::report::Violation;
use crate::workload::counter::additions;
use crate::workload::documents::document_of;
use crate::workload::members::elements;
use crate::workload::register::{read, single_value, strongest_consistency};
use crate::workload::set::parse_key;
use crate::workload::{NAMESPACE, Worker, transactions};
use anyhow::Context;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tombolo_jepsen_check::PEOPLE;
use tombolo_jepsen_history::{Details, Kind};
use tombolo_proto::v1;

/// Timeout from the end of the faults until all nodes have the same data.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of attempts to read a key.
const READ_ATTEMPTS: u32 = 50;
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// The contents of a node: dots and value by key.
type Contents = BTreeMap<String, (Vec<String>, Value)>;

/// The state of the nodes at the end of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Convergence {
    /// Milliseconds until all nodes had the same data; `None` after a timeout.
    pub(crate) converged_ms: Option<u64>,
    /// Problems that prevent a verdict.
    pub(crate) problems: Vec<String>,
    /// For each pair of regions, whether `ctl verify` proved equality, and its message.
    pub(crate) verified: Vec<(String, bool, String)>,
}

/// Waits until all nodes have the same data, and records the contents of each.
pub(crate) async fn converge(
    plan: &Plan,
    cluster: &Cluster,
    recorder: &Arc<Recorder>,
) -> anyhow::Result<Convergence> {
    let started = Instant::now();
    let keys_and_regions: BTreeSet<(String, String)> = recorder
        .history()?
        .events
        .iter()
        .filter_map(|event| Some((event.key.clone()?, event.details.region.clone()?)))
        .collect();
    let mut problems = Vec::new();
    // Then every host of a shard answers a local scan from its own replica.
    for region in plan.region_names().iter().filter(|_| plan.has_zones()) {
        cluster.wait_until_stable(region).await.context(Violation("replicas keep moving"))?;
    }
    if plan.workload.has_registers() || plan.workload.has_transactions() {
        for (key, region) in &keys_and_regions {
            if !read_once(cluster, recorder, key, region).await? {
                problems.push(format!("{key} cannot be read in {region}"));
            }
        }
    }
    let (all_contents, converged) = loop {
        let elapsed = started.elapsed();
        let all_contents = read_all_contents(cluster, plan.workload, recorder).await?;
        let mut contents = all_contents.values().map(|result| Some(&result.as_ref().ok()?.0));
        let first = contents.next().flatten();
        let equal = first.is_some() && contents.all(|contents| contents == first);
        if equal || elapsed > CONVERGENCE_TIMEOUT {
            break (all_contents, equal);
        }
        sleep(POLL_INTERVAL).await;
    };
    let converged_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    for (node, result) in &all_contents {
        if let Err(error) = result {
            problems.push(format!("cannot read the contents of {node}: {error}"));
        }
    }
    let keys: BTreeSet<String> = keys_and_regions.into_iter().map(|(key, _)| key).collect();
    record(plan.workload, cluster, recorder, &keys, &all_contents)?;
    let verified = verify_all(plan, cluster).await?;
    Ok(Convergence { converged_ms: converged.then_some(converged_ms), problems, verified })
}

/// Retries a linearizable read of a key or a group until it succeeds. Returns false if it never does.
async fn read_once(
    cluster: &Cluster,
    recorder: &Arc<Recorder>,
    key: &str,
    region: &str,
) -> anyhow::Result<bool> {
    let nodes: Vec<&str> = cluster.layout.nodes_of(region).map(|node| &*node.name).collect();
    for (attempt, node) in (0..READ_ATTEMPTS).zip(nodes.iter().cycle()) {
        let mut worker =
            Worker::new(&cluster.plan, cluster.client(node).await?, recorder, u64::from(attempt));
        let (key, consistency) = (key.to_owned(), strongest_consistency(&cluster.plan));
        let thread = cluster.client_thread(region)?;
        let reading = if cluster.plan.workload.has_transactions() {
            let keys = cluster.library(region).await?.namespace(NAMESPACE);
            let groups = transactions::Shared::new(&cluster.plan, keys);
            thread.spawn(async move { groups.read_all(&mut worker, key).await })
        } else {
            thread.spawn(async move { read(&mut worker, &key, consistency).await.is_some() })
        };
        if reading.await? {
            return Ok(true);
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(false)
}

/// By node: its contents, and the number of the process that read them, or an error.
type AllContents = BTreeMap<String, Result<(Contents, u64), String>>;

async fn read_all_contents(
    cluster: &Cluster,
    workload: Workload,
    recorder: &Arc<Recorder>,
) -> anyhow::Result<AllContents> {
    let mut tasks = Vec::new();
    for node in cluster.holding_nodes() {
        let client = cluster.client(&node.name).await?;
        let thread = cluster.client_thread(&node.region)?;
        let task = thread.spawn(async move { read_contents(&client, workload).await });
        tasks.push((node.name.clone(), task));
    }
    let mut all_contents = AllContents::new();
    for (node, task) in tasks {
        let result = task.await.context("reading the contents of a node")?;
        all_contents.insert(node, result.map(|contents| (contents, recorder.new_process())));
    }
    Ok(all_contents)
}

async fn read_contents(client: &Client, workload: Workload) -> Result<Contents, String> {
    let values = workload.has_registers()
        || workload.has_members()
        || workload.has_transactions()
        || matches!(workload, Workload::Typed | Workload::Stock | Workload::Documents);
    let scanned = client.scan(NAMESPACE, "", Consistency::Local, !values, SCAN_TIMEOUT).await;
    let scanned = scanned.map_err(|failure| failure.message().to_owned())?;
    let mut contents = Contents::new();
    for result in scanned.results {
        let value = match workload {
            Workload::Documents | Workload::Bank | Workload::ListAppend => {
                document_of(&result.versions)
            }
            Workload::Members | Workload::Fields => json!(elements(&result.versions)),
            _ if values => {
                json!(single_value(&result.versions).map_err(|it| it.message().to_owned())?)
            }
            _ => Value::Null,
        };
        let mut dots: Vec<String> = result.versions.iter().map(dot).collect();
        dots.sort_unstable();
        contents.insert(String::from_utf8_lossy(&result.key).into_owned(), (dots, value));
    }
    Ok(contents)
}

fn dot(version: &v1::Version) -> String {
    dot_name(version.dot.unwrap_or_default())
}

/// Records the contents of each node in the history, as operations `final`.
fn record(
    workload: Workload,
    cluster: &Cluster,
    recorder: &Recorder,
    keys: &BTreeSet<String>,
    all_contents: &AllContents,
) -> anyhow::Result<()> {
    for (node, result) in all_contents {
        let Ok((contents, process)) = result else { continue };
        let region = cluster.node(node)?.region.clone();
        let (region, node) = (Some(region), Some(node.clone()));
        let details = Details { region, node, ..Details::default() };
        let absent = match workload {
            // What the keys of locks contain is up to the client library.
            Workload::Lock => return Ok(()),
            Workload::Register | Workload::Home | Workload::Sink | Workload::Documents => {
                Value::Null
            }
            Workload::Stock => json!(0),
            Workload::Bank | Workload::ListAppend => json!({}),
            Workload::GSet
            | Workload::Delete
            | Workload::Sessions
            | Workload::Typed
            | Workload::Members
            | Workload::Fields
            | Workload::Residency => json!([]),
        };
        let mut values_by_key: BTreeMap<String, Value> =
            keys.iter().map(|key| (key.clone(), absent.clone())).collect();
        for (key, (_, value)) in contents.iter().filter(|(key, _)| !key.starts_with(PEOPLE)) {
            match workload {
                Workload::Register
                | Workload::Home
                | Workload::Stock
                | Workload::Sink
                | Workload::Documents
                | Workload::Members
                | Workload::Fields
                | Workload::Lock => {
                    values_by_key.insert(key.clone(), value.clone());
                }
                Workload::Bank | Workload::ListAppend => {
                    let (group, name) = transactions::parse_key(key);
                    values_by_key.entry(group.to_owned()).or_default()[name] = value.clone();
                }
                Workload::Typed => {
                    values_by_key
                        .insert(key.clone(), json!(additions(key, value.as_u64().unwrap_or(0))));
                }
                Workload::GSet | Workload::Delete | Workload::Sessions | Workload::Residency => {
                    let (set, element) = parse_key(key.as_bytes());
                    let elements = values_by_key.entry(set).or_insert_with(|| json!([]));
                    if let Some(elements) = elements.as_array_mut() {
                        elements.push(json!(element));
                    }
                }
            }
        }
        for (key, value) in values_by_key {
            // The contents have not changed since they were read.
            let mut operation = Operation { f: "final", key, value: Value::Null };
            recorder.record_operation(*process, Kind::Invoke, &operation, details.clone());
            operation.value = value;
            recorder.record_operation(*process, Kind::Ok, &operation, details.clone());
        }
    }
    Ok(())
}

/// Compares the first holder with each of the others, using `ctl verify`.
async fn verify_all(plan: &Plan, cluster: &Cluster) -> anyhow::Result<Vec<(String, bool, String)>> {
    let regions = if plan.lists_holders() { plan.holders() } else { plan.region_names() };
    let mut verified = Vec::new();
    for other in regions.iter().skip(1) {
        let contexts_file = cluster.layout.contexts_file();
        let target = |region: &str| {
            if contexts_file.is_some() {
                return region.to_owned();
            }
            let nodes = cluster.layout.nodes_of(region).map(|node| node.client.to_string());
            nodes.collect::<Vec<_>>().join(",")
        };
        let arguments =
            ["ctl", "verify", &target(&regions[0]), &target(other), "--namespace", NAMESPACE];
        let arguments = arguments.map(str::to_owned).to_vec();
        let namespace = cluster.net.client_netns(&regions[0]);
        let (program, arguments) = command(namespace, &plan.program, arguments)?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
        command.envs(contexts_file.map(|file| ("TOMBOLO_CONTEXTS_FILE", file)));
        let pair = format!("{} {other}", regions[0]);
        let (equal, message) = match timeout(VERIFY_TIMEOUT, command.output()).await {
            Ok(output) => {
                let output = output.context("ctl verify")?;
                let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
                (output.status.success(), format!("{}; {message}", output.status))
            }
            Err(_) => (false, "timeout".into()),
        };
        verified.push((pair, equal, message));
    }
    Ok(verified)
}
