//! One run: starts a cluster, runs clients under faults, waits for convergence, checks the history,
//! and cleans up.

use crate::client::{PERMISSION_DENIED, UNAUTHENTICATED};
use crate::cluster::Cluster;
use crate::converge::{Convergence, converge};
use crate::generator;
use crate::limit::Backlog;
use crate::nemesis::{FaultInjector, Injection};
use crate::past::Past;
use crate::plan::{Nemesis, NetworkKind, Plan, Sabotage, Workload};
use crate::recorder::Recorder;
use crate::report::{RunReport, Tally, Violation, tally};
use crate::residency::{self, Sightings};
use crate::sinks::Sinks;
use crate::workload::moves::{MOVE, MOVES_MIN};
use crate::workload::set::key_in;
use crate::workload::{self, NAMESPACE, busy, encode};
use anyhow::{Context, anyhow};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tombolo_jepsen_check::{
    Op, Outcome, Report, STEPS_MAX, Verdict, check_banks, check_deliveries, check_documents,
    check_lists, check_locks, check_recoveries, check_registers, check_sessions, check_sets,
    check_stock, check_undos, pair,
};
use tombolo_jepsen_history::History;
use tombolo_proto::v1;

const HISTORY: &str = "history.jsonl";
pub(crate) const PLAN: &str = "test.json";
pub(crate) const REPORT: &str = "report.json";
const NODES: &str = "nodes";
/// Timeout for the clients' last operations.
const CLIENTS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time from SIGTERM to SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(8);
/// Maximum time without CPU for this process. Longer pauses could cause timeouts.
const STARVED_MS_MAX: u64 = 1500;
/// Maximum percentage of failed operations in a region without internal faults.
const FAILED_PERCENT_MAX: u64 = 2;
/// Minimum rate of successful operations, and minimum number of each kind, for a meaningful run.
const OK_PER_SECOND_MIN: u64 = 10;
const OK_EACH_MIN: usize = 10;

/// Executes a plan. Its files are written to `dir`, which must not exist.
///
/// Also cleans up processes and namespaces after an error, and if the future is dropped.
pub(crate) async fn run(plan: &Plan, dir: &Path) -> anyhow::Result<RunReport> {
    std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    let dir = dir.canonicalize()?;
    if plan.network == NetworkKind::Virtual {
        // Files outside a disk would have real times.
        tombolo_guest::mount(tombolo_guest::add_host()?, &dir)?;
    }
    std::fs::write(dir.join(PLAN), serde_json::to_vec_pretty(plan)?)?;
    let recorder = Arc::new(Recorder::create(&dir.join(HISTORY))?);
    let nodes = dir.join(NODES);
    std::fs::create_dir(&nodes)?;
    let cluster = Arc::new(Cluster::start(plan, &nodes).await?);
    let mut observed = Observations::default();
    let outcome = run_workload(plan, &cluster, &recorder, &mut observed).await;
    cluster.stop(if outcome.is_ok() { STOP_GRACE } else { Duration::ZERO }).await;
    let Observations { past, injections, convergence, sightings, starved_ms } = observed;
    let history = recorder.history()?;
    let names: Vec<String> = cluster.holding_nodes().map(|node| node.name.clone()).collect();
    let check = check(plan, &history, &names);
    let ops = pair(&history)?;
    let mut report = RunReport {
        plan: plan.clone(),
        verdict: check.verdict,
        reasons: Vec::new(),
        shortages: Vec::new(),
        check,
        past,
        injections,
        converged_ms: convergence.converged_ms,
        verified: convergence.verified.clone(),
        tallies: tally(&ops),
        network: cluster.net.statistics(),
        starved_ms,
        trace: tombolo_guest::trace().ok(),
    };
    add_crashes(&mut report, &cluster);
    if let Some(sightings) = sightings {
        sightings.judge(&mut report);
    }
    let moves = history.events.iter().filter(|event| event.f == MOVE).count();
    if plan.workload.has_home() && moves < MOVES_MIN {
        report.add_shortage(format!("the home moved only {moves} times"));
    }
    for region in plan.holders().iter().filter(|_| plan.busy) {
        let (count, is_enough) = busy::deferred_in(&history, region);
        report.check.statistics.insert(format!("{region}_deferred_commits"), count);
        if !is_enough {
            report.worsen(Verdict::Unknown, format!("{region} applied lazily only {count} times"));
        }
    }
    match outcome {
        Ok(()) => add_observations(&mut report, &convergence, &cluster, &ops),
        // The history until then may still show a violation.
        Err(error) => {
            let verdict = if error.is::<Violation>() { Verdict::Invalid } else { Verdict::Unknown };
            report.worsen(verdict, format!("the run was aborted: {error:#}"));
        }
    }
    std::fs::write(dir.join(REPORT), serde_json::to_vec_pretty(&report)?)?;
    std::fs::write(dir.join("report.txt"), report.text())?;
    if report.verdict == Verdict::Valid {
        // Only kept for runs that are not valid.
        std::fs::remove_dir_all(&nodes).context("removing the nodes' data")?;
    }
    Ok(report)
}

/// Checks the history of an earlier run again.
pub(crate) fn check_again(dir: &Path) -> anyhow::Result<(Plan, Report)> {
    let plan = read_plan(dir)?;
    let history = tombolo_jepsen_history::read(BufReader::new(open(&dir.join(HISTORY))?))?;
    let mut names = Vec::new();
    for (position, region) in plan.holders().into_iter().enumerate() {
        names.extend((1..=plan.nodes_in(position)).map(|number| format!("{region}-{number}")));
    }
    let report = check(&plan, &history, &names);
    Ok((plan, report))
}

pub(crate) fn read_plan(dir: &Path) -> anyhow::Result<Plan> {
    Ok(serde_json::from_reader(BufReader::new(open(&dir.join(PLAN))?))?)
}

fn open(path: &Path) -> anyhow::Result<File> {
    File::open(path).with_context(|| path.display().to_string())
}

fn check(plan: &Plan, history: &History, nodes: &[String]) -> Report {
    let mut report = match plan.workload {
        Workload::Register | Workload::Home => check_registers(history, nodes, STEPS_MAX),
        Workload::GSet
        | Workload::Delete
        | Workload::Typed
        | Workload::Members
        | Workload::Fields
        | Workload::Residency => check_sets(history, nodes),
        Workload::Stock => check_stock(history, nodes),
        Workload::Sessions => check_sessions(history, nodes),
        Workload::Lock => check_locks(history),
        Workload::Bank => check_banks(history, nodes),
        Workload::ListAppend => check_lists(history, nodes),
        Workload::Documents => check_documents(history, nodes),
        Workload::Sink => {
            let mut report = check_registers(history, nodes, STEPS_MAX);
            check_deliveries(history, &plan.holders(), &mut report);
            report
        }
    };
    check_recoveries(history, &mut report);
    check_undos(history, &mut report);
    report
}

/// What a run has observed so far, apart from its history.
#[derive(Debug, Default)]
struct Observations {
    past: Vec<String>,
    injections: Vec<Injection>,
    convergence: Convergence,
    sightings: Option<Sightings>,
    /// The longest time for which this process did not run.
    starved_ms: u64,
}

/// Gives the cluster its past, runs clients and faults, then waits for convergence.
async fn run_workload(
    plan: &Plan,
    cluster: &Arc<Cluster>,
    recorder: &Arc<Recorder>,
    observed: &mut Observations,
) -> anyhow::Result<()> {
    let mut past = None;
    if plan.past {
        past = Some(Past::live(plan, cluster, recorder, &mut observed.past).await?);
    } else if plan.has_grants() {
        cluster.admit_clients(&cluster.layout.nodes[0].name).await?;
    }
    workload::create_namespace(plan, cluster, &cluster.running_nodes()).await?;
    let starved_ms = Arc::new(AtomicU64::new(0));
    let measurement = tokio::spawn(measure_starvation(Arc::clone(&starved_ms)));
    let _measurement = AbortOnDropHandle::new(measurement);
    let stop = CancellationToken::new();
    let mut sinks = None;
    if plan.workload == Workload::Sink {
        sinks = Some(Sinks::start(cluster, recorder, &stop).await?);
    }
    let clients = workload::start(plan, cluster, recorder, &stop).await?;
    let stop_clients = stop.clone().drop_guard();
    let until = Instant::now() + Duration::from_secs(plan.secs);
    let commits = generator::Commits::new(cluster, recorder);
    let backlog = Backlog::new(cluster);
    let archive =
        plan.is_followed().then(|| generator::Archive::new(cluster, recorder)).transpose()?;
    let queries = plan.has_queries().then(|| generator::Queries::new(cluster, recorder));
    if let Some(script) = &plan.script {
        let _limit = AbortOnDropHandle::new(tokio::spawn(async move {
            sleep(generator::CLIENTS_TIME_MAX).await;
            stop.cancel();
        }));
        let (archive, injections) = (archive.as_ref(), &mut observed.injections);
        let rounds = Box::pin(generator::perform(
            script, cluster, recorder, &commits, &backlog, archive, injections,
        ));
        match &queries {
            Some(queries) => Box::pin(queries.during(rounds)).await?,
            None => rounds.await?,
        }
    }
    FaultInjector::new(plan, cluster, recorder).run(until, &mut observed.injections).await?;
    drop(stop_clients);
    for client in clients {
        tokio::time::timeout(CLIENTS_TIMEOUT, client)
            .await
            .context("a client does not stop")?
            .context("a client")?;
    }
    observed.starved_ms = starved_ms.load(Ordering::Relaxed);
    inject_sabotage(plan, cluster, recorder).await?;
    observed.convergence = converge(plan, cluster, recorder).await?;
    if let Some(sinks) = sinks {
        sinks.finish().await?;
    }
    observed.sightings =
        (plan.workload == Workload::Residency).then(|| residency::search(cluster)).transpose()?;
    if let Some(past) = past {
        past.check().await?;
    }
    if let Some(archive) = &archive {
        archive.finish().await?;
    }
    if let Some(queries) = &queries {
        Box::pin(queries.finish()).await?;
    }
    if let Some(script) = &plan.script {
        generator::check_rest(script, cluster).await?;
        commits.audit().await?;
        generator::check_progress(script, cluster, recorder, &backlog, &mut observed.injections)
            .await?;
    }
    Ok(())
}

/// If the plan requires it, makes a change without recording it in the history.
async fn inject_sabotage(
    plan: &Plan,
    cluster: &Cluster,
    recorder: &Recorder,
) -> anyhow::Result<()> {
    let (f, is_write) = match plan.sabotage {
        None
        | Some(Sabotage::LocalReads | Sabotage::ForgottenTokens | Sabotage::UncheckedReads) => {
            return Ok(());
        }
        Some(Sabotage::LostAdd) => ("add", false),
        Some(Sabotage::Resurrection) => ("remove", true),
    };
    let ops = pair(&recorder.history()?)?;
    let target = ops.iter().find(|op| op.f == f && op.outcome == Outcome::Ok);
    let target = target.context("no operation to sabotage")?;
    let element = target.input.as_u64().context("an element is a number")?;
    let key = key_in(&target.key, element);
    let node = cluster.layout.nodes.first().context("no nodes")?;
    let client = cluster.client(&node.name).await?;
    let id = v1::RequestId { client: rand::random::<u64>().max(1), number: 1 };
    let write = async move {
        if is_write {
            client.put(NAMESPACE, &key, encode(element, 1), id).await
        } else {
            client.delete(NAMESPACE, &key, bytes::Bytes::new(), id).await
        }
    };
    let result = cluster.client_thread(&node.region)?.run(write).await?;
    result.map(drop).map_err(|failure| anyhow!("the sabotage failed: {}", failure.message()))
}

/// Measures the longest time for which this process did not run.
async fn measure_starvation(longest_ms: Arc<AtomicU64>) {
    let step = Duration::from_millis(10);
    loop {
        let started = Instant::now();
        sleep(step).await;
        let delay = started.elapsed().saturating_sub(step).as_millis();
        longest_ms.fetch_max(u64::try_from(delay).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

/// Worsens the verdict if a node has exited or reacted to a fault in the wrong way.
fn add_crashes(report: &mut RunReport, cluster: &Cluster) {
    let violations = report.injections.iter().flat_map(|injection| injection.violations.clone());
    for problem in violations.chain(cluster.crashes()).collect::<Vec<_>>() {
        report.worsen(Verdict::Invalid, problem);
    }
}

/// Worsens the checker's verdict if a complete run had other problems.
fn add_observations(
    report: &mut RunReport,
    convergence: &Convergence,
    cluster: &Cluster,
    ops: &[Op],
) {
    let is_refusal =
        |op: &&Op| matches!(op.details.error.as_deref(), Some(UNAUTHENTICATED | PERMISSION_DENIED));
    if let Some(refused) = ops.iter().find(is_refusal) {
        let node = refused.details.node.as_deref().unwrap_or_default();
        let ms = refused.call / 1_000_000;
        report.worsen(Verdict::Invalid, format!("{node} refused a valid token at {ms} ms"));
    }
    if report.converged_ms.is_none() {
        report.worsen(Verdict::Invalid, "the nodes did not converge in time");
    }
    for problem in &convergence.problems {
        report.worsen(Verdict::Unknown, problem.clone());
    }
    for (pair, equal, message) in &convergence.verified {
        if !equal {
            let reason = format!("ctl verify {pair} does not prove equality: {message}");
            // Exit status 1 means that data differs at the same frontier.
            let differs = message.contains("exit status: 1;");
            report.worsen(if differs { Verdict::Invalid } else { Verdict::Unknown }, reason);
        }
    }
    if report.plan.nemesis != Nemesis::None {
        let unproven: Vec<String> = report
            .injections
            .iter()
            .filter(|injection| !injection.proven)
            .map(|injection| format!("no evidence that `{}` had an effect", injection.description))
            .collect();
        for reason in unproven {
            report.worsen(Verdict::Unknown, reason);
        }
        if report.injections.is_empty() {
            report.worsen(Verdict::Unknown, "no fault was injected");
        }
    }
    check_regions(report, ops);
    if report.starved_ms > STARVED_MS_MAX {
        let reason = format!("this process did not run for {} ms", report.starved_ms);
        report.worsen(Verdict::Unknown, reason);
    }
    if let Some(problem) = cluster.net.problem() {
        report.worsen(Verdict::Unknown, problem);
    }
    let total = ops.iter().filter(|op| op.outcome == Outcome::Ok && op.f != "final").count();
    if (total as u64) < OK_PER_SECOND_MIN * report.plan.secs {
        let reason = format!("only {total} operations succeeded in {} s", report.plan.secs);
        report.worsen(Verdict::Unknown, reason);
    }
    for reason in find_shortages(&report.plan, &report.plan.holders(), ops) {
        report.add_shortage(reason);
    }
}

/// Checks the behavior during partitions between regions: each region must remain available, and a
/// bridge must relay changes.
fn check_regions(report: &mut RunReport, ops: &[Op]) {
    use Nemesis::{Bridge, Isolation, LongIsolation, None as Nothing, ThinLinks};
    let is_disturbed = report.plan.script.as_ref().is_some_and(generator::Script::stops_nodes);
    if is_disturbed
        || !matches!(report.plan.nemesis, Nothing | Isolation | Bridge | LongIsolation | ThinLinks)
    {
        return;
    }
    // After a session has left an isolated region, its reads must wait for its writes there. A home
    // and the rights to stock may be in another region.
    let may_wait = matches!(
        report.plan.workload,
        Workload::Sessions | Workload::Home | Workload::Stock | Workload::Lock
    );
    for (region, Tally { ok, fail, info }) in report.tallies.clone() {
        if !may_wait && (fail + info) * 100 > (ok + fail + info) * FAILED_PERCENT_MAX {
            let reason = format!(
                "{region} did not remain available: {ok} ok, {fail} failed, {info} indeterminate"
            );
            report.worsen(Verdict::Invalid, reason);
        }
    }
    if report.plan.nemesis == Bridge
        && !report.plan.workload.has_registers()
        && !report.plan.workload.has_transactions()
        && !report.plan.workload.has_policy()
    {
        for injection in report.injections.clone() {
            let relayed = count_relayed(&injection, ops);
            let total = report.network.entry("changes_carried_over_bridges".into());
            *total.or_default() += f64::from(relayed);
            if relayed == 0 {
                let description = &injection.description;
                let reason = format!("the bridge relayed no change during `{description}`");
                report.worsen(Verdict::Unknown, reason);
            }
        }
    }
}

/// Counts the elements that were added in one region and read in another while the two were
/// partitioned from each other.
fn count_relayed(injection: &Injection, ops: &[Op]) -> u32 {
    let during = |op: &&Op| {
        let ms = |nanos: u64| nanos / 1_000_000;
        injection.begun_ms < ms(op.call)
            && op.ret.is_some_and(|ret| ms(ret) < injection.ended_ms)
            && op.outcome == Outcome::Ok
    };
    let region = |op: &Op| op.details.region.clone().unwrap_or_default();
    let mut read_elements: BTreeSet<(String, u64)> = BTreeSet::new();
    for read in ops.iter().filter(during).filter(|op| op.f == "read") {
        let elements = read.output.as_array().into_iter().flatten();
        read_elements.extend(elements.filter_map(|it| Some((region(read), it.as_u64()?))));
    }
    let mut relayed = 0;
    for add in ops.iter().filter(during).filter(|op| op.f == "add") {
        let origin = region(add);
        let Some(element) = add.input.as_u64() else { continue };
        let is_relayed = injection.partitioned.iter().any(|(a, b)| {
            (*a == origin && read_elements.contains(&(b.clone(), element)))
                || (*b == origin && read_elements.contains(&(a.clone(), element)))
        });
        relayed += u32::from(is_relayed);
    }
    relayed
}

/// Names each kind of operation that has succeeded too rarely in a region.
fn find_shortages(plan: &Plan, regions: &[String], ops: &[Op]) -> Vec<String> {
    let kinds: &[&str] = match plan.workload {
        Workload::Stock => &["restock", "sell", "read"],
        Workload::Lock => &["acquire", "held"],
        Workload::Bank => &["transfer", "read"],
        Workload::ListAppend => &["append", "read"],
        Workload::Documents => &["put", "patch", "delete", "read"],
        Workload::Register | Workload::Home | Workload::Sink => &["read", "write", "cas", "delete"],
        Workload::GSet | Workload::Sessions | Workload::Typed => &["add", "read"],
        Workload::Delete | Workload::Members | Workload::Fields | Workload::Residency => {
            &["add", "remove", "read"]
        }
    };
    let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    let succeeded = ops.iter().filter(|op| op.outcome == Outcome::Ok && op.f != "final");
    for op in succeeded {
        let region = op.details.region.as_deref().unwrap_or_default();
        *counts.entry((region, &op.f)).or_default() += 1;
    }
    let mut reasons = BTreeSet::new();
    for region in regions {
        for kind in kinds {
            let count = counts.get(&(region.as_str(), *kind)).copied().unwrap_or(0);
            if count < OK_EACH_MIN {
                reasons.insert(format!("only {count} `{kind}` operations succeeded in {region}"));
            }
        }
    }
    reasons.into_iter().collect()
}
