//! `tombolo demo --tour`: demonstrates the guarantees of the database, and verifies each.
//!
//! Steps run in order, and the first failure ends the tour, because later steps depend on earlier
//! ones. They verify their results only by reads through the client library.
//!
//! Invariants:
//! * A tour succeeds only if every step does, and no node exits unexpectedly.
//! * Every wait has a deadline, and reports the last observation if it fails.
//!
//! Modules: `steps`, `policies`, `documents`, `access`, `encryption`, `thin_link`, `undo` and `growth` define the steps,
//! `load` writes in the background, `observe` polls and compares regions.

mod access;
mod documents;
mod encryption;
pub(crate) mod growth;
pub(crate) mod load;
pub(crate) mod observe;
mod policies;
mod steps;
mod thin_link;
mod undo;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use tombolo_client::{Client, Keyspace};

use crate::demo::Demo;
use crate::layout::Shape;
use crate::network::{NetworkError, Partition};

/// Maximum duration of a step, in addition to the step's own timeouts.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);

/// One step of the tour.
struct Step<C> {
    title: &'static str,
    /// Returns a description of what was verified.
    run: Run<C>,
}

type Run<C> = for<'c> fn(&'c mut C) -> LocalBoxFuture<'c, anyhow::Result<String>>;

/// The result of a tour.
#[derive(Debug)]
pub struct Outcome {
    /// Number of verified steps.
    pub verified: usize,
    /// Number of all steps.
    pub steps: usize,
    /// The number (from 1) and the error of the step that failed.
    pub failed: Option<(usize, anyhow::Error)>,
    pub duration: Duration,
}

impl Outcome {
    /// Whether all steps were verified.
    #[must_use]
    pub fn is_success(&self) -> bool {
        self.failed.is_none() && self.verified == self.steps
    }
}

/// Runs steps until one fails, and prints a line for each.
/// A step also fails if `check` fails after it.
async fn run_steps<C>(
    steps: &[Step<C>],
    context: &mut C,
    check: fn(&C) -> anyhow::Result<()>,
    out: &mut (dyn Write + Send),
) -> io::Result<Outcome> {
    let start = Instant::now();
    let mut outcome =
        Outcome { verified: 0, steps: steps.len(), failed: None, duration: Duration::ZERO };
    for (number, step) in (1..).zip(steps) {
        write!(out, "step {number}: {} … ", step.title)?;
        out.flush()?;
        let step_start = Instant::now();
        let result = tokio::time::timeout(STEP_TIMEOUT, (step.run)(context))
            .await
            .unwrap_or_else(|_| Err(anyhow::anyhow!("not finished after {STEP_TIMEOUT:?}")));
        let seconds = step_start.elapsed().as_secs_f64();
        match result.and_then(|verified| check(context).map(|()| verified)) {
            Ok(verified) => {
                let verified = verified.replace('\n', "\n        ");
                writeln!(out, "ok ({seconds:.1} s)\n        {verified}")?;
                outcome.verified += 1;
            }
            Err(error) => {
                writeln!(out, "FAILED ({seconds:.1} s)\n        {error:#}")?;
                outcome.failed = Some((number, error));
                break;
            }
        }
    }
    outcome.duration = start.elapsed();
    Ok(outcome)
}

/// A region and its client.
#[derive(Clone, Debug)]
struct Site {
    region: String,
    client: Client,
}

/// The state that steps share.
struct Tour {
    demo: Arc<Demo>,
    /// Ordered by region number. The first is the catalog's home region.
    sites: Vec<Site>,
    /// Prefix of all keys of this tour.
    prefix: String,
    /// A namespace with the rule `siblings`, which the first step that needs it creates.
    siblings_namespace: String,
    /// Duration of the write load before and after a fault.
    load: Duration,
    /// Keys and values of all acknowledged writes of the load, in the default namespace.
    acknowledged: BTreeMap<String, String>,
    /// Deleted keys of the default namespace, which must not reappear.
    deleted: Vec<String>,
    processes_killed: usize,
    partitions: Cell<usize>,
    keys_compared: usize,
    /// Between the step that grows a region and the one that kills a zone of it.
    grown: Option<growth::Grown>,
}

impl Tour {
    fn default_keys(site: &Site) -> Keyspace {
        site.client.namespace("default")
    }

    fn sibling_keys(&self, site: &Site) -> Keyspace {
        site.client.namespace(self.siblings_namespace.clone())
    }

    fn key(&self, name: &str) -> String {
        format!("{}/{name}", self.prefix)
    }

    /// Partitions all regions from each other.
    fn partition_all(&self) {
        self.demo.network().partition_all();
        self.partitions.update(|count| count + 1);
    }

    /// Partitions one region from all others.
    fn isolate(&self, site: &Site) -> Result<(), NetworkError> {
        self.partitions.update(|count| count + 1);
        self.demo.network().isolate(&site.region, Partition::default())
    }

    fn heal(&self) {
        self.demo.network().heal();
    }

    /// Fails if a node has exited unexpectedly.
    fn check_no_crash(&self) -> anyhow::Result<()> {
        let crashes = self.demo.fleet().crashes();
        if let Some(crash) = crashes.borrow().first() {
            anyhow::bail!("{}", crate::report::crash(crash).trim_end());
        }
        Ok(())
    }
}

/// Returns the requirement of the tour that this demo does not meet, if any.
#[must_use]
pub fn unmet_requirement(shape: &Shape) -> Option<String> {
    if shape.regions.len() < 2 {
        return Some("the tour requires at least two regions".into());
    }
    (shape.nodes < 3)
        .then(|| "the tour kills a leader, so it requires at least three nodes per region".into())
}

/// Runs the tour on a demo whose nodes are ready.
///
/// `load` is the duration of the write load before and after a fault.
///
/// # Errors
/// A region is unreachable, or `out` cannot be written. A failed step is not an error: see
/// [`Outcome`].
pub async fn run(
    demo: Arc<Demo>,
    load: Duration,
    out: &mut (dyn Write + Send),
) -> anyhow::Result<Outcome> {
    let mut sites = Vec::new();
    for region in &demo.layout().shape.regions {
        let client = demo.connect(region, observe::CONVERGENCE_TIMEOUT).await?;
        sites.push(Site { region: region.clone(), client });
    }
    let id = format!("tour-{:06x}", rand::random::<u32>() >> 8);
    let mut tour = Tour {
        demo,
        sites,
        siblings_namespace: format!("{id}-siblings"),
        prefix: id,
        load,
        acknowledged: BTreeMap::new(),
        deleted: Vec::new(),
        processes_killed: 0,
        partitions: Cell::new(0),
        keys_compared: 0,
        grown: None,
    };
    let steps = steps::all(&tour.demo.layout().shape);
    let outcome = run_steps(&steps, &mut tour, Tour::check_no_crash, out).await?;
    if outcome.is_success() {
        writeln!(
            out,
            "\nall {} steps verified in {:.0} s: {} writes under load acknowledged and found in \
             each of {} regions, {} keys equal in all regions, {} partitions, {} processes killed",
            outcome.steps,
            outcome.duration.as_secs_f64(),
            tour.acknowledged.len(),
            tour.sites.len(),
            tour.keys_compared,
            tour.partitions.get(),
            tour.processes_killed,
        )?;
    } else {
        writeln!(
            out,
            "\n{} of {} steps verified in {:.0} s; the logs are in {}",
            outcome.verified,
            outcome.steps,
            outcome.duration.as_secs_f64(),
            tour.demo.layout().data_dir.join("**/log").display(),
        )?;
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(
        title: &'static str,
        run: for<'c> fn(&'c mut Vec<u8>) -> LocalBoxFuture<'c, anyhow::Result<String>>,
    ) -> Step<Vec<u8>> {
        Step { title, run }
    }

    #[tokio::test]
    async fn verified_steps_run_in_order_and_each_is_reported() {
        let steps = [
            step("write", |executed| {
                Box::pin(async {
                    executed.push(1);
                    Ok("1 key".into())
                })
            }),
            step("read", |executed| {
                Box::pin(async {
                    executed.push(2);
                    Ok("same key".into())
                })
            }),
        ];
        let (mut executed, mut out) = (Vec::new(), Vec::new());

        let outcome = run_steps(&steps, &mut executed, |_| Ok(()), &mut out).await.unwrap();

        assert!(outcome.is_success());
        assert_eq!(executed, [1, 2]);
        let text = String::from_utf8(out).unwrap();
        assert!(text.contains("step 1: write … ok (0.0 s)\n        1 key\n"), "{text}");
        assert!(text.contains("step 2: read … ok"), "{text}");
    }

    #[tokio::test]
    async fn the_first_failed_step_ends_the_tour() {
        let steps = [
            step("write", |executed| {
                Box::pin(async {
                    executed.push(1);
                    Ok(String::new())
                })
            }),
            step("read", |_| {
                Box::pin(async { Err(anyhow::anyhow!("no such key").context("reading in eu")) })
            }),
            step("scan", |executed| {
                Box::pin(async {
                    executed.push(3);
                    Ok(String::new())
                })
            }),
        ];
        let (mut executed, mut out) = (Vec::new(), Vec::new());

        let outcome = run_steps(&steps, &mut executed, |_| Ok(()), &mut out).await.unwrap();

        assert!(!outcome.is_success());
        assert_eq!(executed, [1]);
        assert_eq!((outcome.verified, outcome.steps), (1, 3));
        assert_eq!(outcome.failed.unwrap().0, 2);
        let text = String::from_utf8(out).unwrap();
        assert!(text.contains("reading in eu: no such key"), "{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_that_hangs_fails() {
        let steps = [step("hang", |_| Box::pin(std::future::pending()))];

        let outcome =
            run_steps(&steps, &mut Vec::new(), |_| Ok(()), &mut Vec::new()).await.unwrap();

        assert!(outcome.failed.unwrap().1.to_string().contains("not finished"));
    }
}
