//! Executes a list of runs, and reports on each. Runs in virtual time have a process and a core each.

use crate::plan::{NetworkKind, Plan};
use crate::report::{RunReport, verdict_name};
use crate::summary::Summary;
use crate::{INTERRUPTED, doctor, exit_code, generator, runner};
use anyhow::{Context, anyhow, bail, ensure};
use futures::{StreamExt, stream};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Instant;
use tokio::signal::unix::{SignalKind, signal};
use tombolo_jepsen_check::Verdict;

pub(crate) struct Batch {
    /// Each run has a directory in this one.
    pub(crate) dir: PathBuf,
    /// Whether valid runs, too, are reported in full.
    pub(crate) is_verbose: bool,
    /// Whether runs in virtual time must replay.
    pub(crate) is_twice: bool,
    /// Whether invalid generated histories are shortened.
    pub(crate) shrinks: bool,
}

impl Batch {
    /// Continues after failures.
    pub(crate) fn run(
        &self,
        plans: impl IntoIterator<Item = Plan>,
        out: &mut dyn Write,
    ) -> anyhow::Result<ExitCode> {
        std::fs::create_dir_all(&self.dir).with_context(|| self.dir.display().to_string())?;
        writeln!(out, "files: {}", self.dir.display())?;
        let mut plans = plans.into_iter().peekable();
        let is_virtual = plans.peek().is_some_and(|it| it.network == NetworkKind::Virtual);
        ensure!(is_virtual || !self.is_twice, "--twice needs --network virtual");
        let at_once = if is_virtual { std::thread::available_parallelism()?.get() } else { 1 };
        let timed = |plan: Plan| async move {
            let started = Instant::now();
            let result = self.run_one(&plan).await;
            (plan, result, started.elapsed())
        };
        interruptibly(async {
            let (mut summary, started) = (Summary::new(&self.dir), Instant::now());
            let mut results = stream::iter(plans).map(timed).buffer_unordered(at_once);
            while let Some((plan, result, duration)) = results.next().await {
                match result {
                    Ok((report, text)) => {
                        writeln!(out, "{}", text.trim_end())?;
                        summary.add(&report, duration)?;
                    }
                    Err(error) => {
                        writeln!(out, "UNKNOWN  {}: {error:#}", plan.name())?;
                        summary.add_unknown(&plan, duration, format!("{error:#}"))?;
                    }
                }
                out.flush()?;
            }
            write!(out, "{}", summary.gaps())?;
            let (count, worst) = (summary.count(), summary.worst());
            writeln!(
                out,
                "{}: {count} runs in {} s",
                verdict_name(worst),
                started.elapsed().as_secs()
            )?;
            Ok(worst)
        })
    }

    /// Also returns what to print.
    async fn run_one(&self, plan: &Plan) -> anyhow::Result<(RunReport, String)> {
        let reason = plan.unsupported_reason().map(str::to_owned);
        if let Some(reason) =
            reason.or_else(|| doctor::unsupported_reason(plan.network, plan.nemesis))
        {
            bail!("skipped: {reason}");
        }
        let dir = self.dir.join(plan.name());
        let replay = |dir: &Path| match plan.network {
            NetworkKind::Virtual => {
                format!("  to replay it: scripts/jepsen replay {}\n", dir.display())
            }
            _ => String::new(),
        };
        let aborted =
            |error, dir: &Path| format!("the run was aborted: {error:#}\n{}", replay(dir));
        let events = ["first", "second"].map(|it| dir.with_extension(format!("{it}-events")));
        let report = execute(plan, &dir, self.is_twice.then_some(&events[0])).await;
        let mut report = report.map_err(|it| anyhow!(aborted(it, &dir)))?;
        if self.is_twice
            && let Some(first) = report.trace.clone()
        {
            let second = execute(plan, &again(&dir), Some(&events[1])).await;
            let second =
                second.map_or_else(|it| format!("{it:#}"), |it| it.trace.unwrap_or_default());
            if first == second {
                events.iter().try_for_each(std::fs::remove_file)?;
            } else {
                let place = first_difference(&events).unwrap_or_default();
                let text = format!("it does not replay: {first}, then {second}{place}");
                report.worsen(Verdict::Unknown, text);
            }
        }
        let is_valid = report.accepted() == Verdict::Valid;
        let mut text = if is_valid && !self.is_verbose { report.summary() } else { report.text() };
        if !is_valid {
            text += &replay(&dir);
        }
        if self.shrinks && report.verdict == Verdict::Invalid {
            let dir = self.dir.join(plan.name() + "-shrunk");
            let shortest =
                generator::shrink(report.clone(), async |plan| execute(plan, &dir, None).await)
                    .await;
            text += "shrunk: ";
            text += &match execute(&shortest, &dir, None).await {
                Ok(shortest) => shortest.text() + &replay(&dir),
                Err(error) => aborted(error, &dir),
            };
        }
        Ok((report, text))
    }
}

/// Executes the plan in a directory again, beside that directory.
pub(crate) fn replay(dir: &Path, out: &mut dyn Write) -> anyhow::Result<ExitCode> {
    let plan = runner::read_plan(dir)?;
    interruptibly(async {
        // The scheduler's guest finds only the plan there.
        let report = if tombolo_guest::is_virtual() {
            runner::run(&plan, dir).await?
        } else {
            execute(&plan, &again(dir), None).await?
        };
        write!(out, "{}", report.text())?;
        Ok(report.accepted())
    })
}

/// Where a run is repeated.
fn again(dir: &Path) -> PathBuf {
    dir.components().as_path().with_extension("again")
}

/// The first lines of two files of events that differ in more than their excerpts.
fn first_difference(files: &[PathBuf; 2]) -> Option<String> {
    let [first, second] = files.each_ref().map(|it| std::fs::read_to_string(it).ok());
    let (first, second) = first.zip(second.filter(|it| !it.is_empty()))?;
    let mut pairs = first.lines().chain(["its end"]).zip(second.lines().chain(["its end"]));
    let (one, other) = pairs.find(|(one, it)| one.split(':').next() != it.split(':').next())?;
    Some(format!("\n    the first run has {one}\n    the second run has {other}"))
}

/// Executes a run in an empty directory. In virtual time, it can write its events to a file.
async fn execute(plan: &Plan, dir: &Path, events: Option<&Path>) -> anyhow::Result<RunReport> {
    if dir.exists() {
        std::fs::remove_dir_all(dir).with_context(|| dir.display().to_string())?;
    }
    if plan.network != NetworkKind::Virtual {
        return Box::pin(runner::run(plan, dir)).await;
    }
    std::fs::create_dir(dir)?;
    std::fs::write(dir.join(runner::PLAN), serde_json::to_vec(plan)?)?;
    let harness = std::env::current_exe().context("finding this executable")?;
    let mut scheduler = tokio::process::Command::new(harness.with_file_name("scheduler"));
    if let Some(file) = events {
        // An aborted run writes none, and must not be compared by those of an earlier one.
        std::fs::write(file, "")?;
        scheduler.arg("--events").arg(file);
    }
    // Paths and variables change the addresses on the heap, and by those `parking_lot` decides who gets a lock next.
    scheduler.arg(&harness).args(["replay", tombolo_guest::WORKING_DIRECTORY]).current_dir(dir);
    let is_for_nodes = |name: &str| name == "TOMBOLO_SABOTAGE" || name.starts_with("TOMBOLO__");
    let kept = std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_for_nodes));
    scheduler.env_clear().envs(kept).env("TOMBOLO_SEED", plan.seed.to_string());
    let output = scheduler
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .context("the scheduler")?;
    match std::fs::read(dir.join(runner::REPORT)) {
        Ok(report) => Ok(serde_json::from_slice(&report)?),
        Err(_) => bail!("{}", String::from_utf8_lossy(&output.stderr).trim()),
    }
}

/// Ends at a signal. Dropping a run drops its cluster, which kills its processes.
fn interruptibly(runs: impl Future<Output = anyhow::Result<Verdict>>) -> anyhow::Result<ExitCode> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            verdict = runs => Ok(exit_code(verdict?)),
            _ = interrupt.recv() => Ok(ExitCode::from(INTERRUPTED)),
            _ = terminate.recv() => Ok(ExitCode::from(INTERRUPTED)),
        }
    })
}
