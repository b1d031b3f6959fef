//! The readiness checks of a node, and whether it is draining.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

/// A readiness check. `Err` is the reason the node is not ready, for the operator.
pub type Check = Box<dyn Fn() -> Result<(), String> + Send + Sync>;

/// The readiness checks of a node. Share it in an `Arc`.
#[derive(Default)]
pub struct Checks {
    checks: RwLock<Vec<(String, Check)>>,
    draining: AtomicBool,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    pub name: String,
    /// The reason the check failed, if it did.
    pub problem: Option<String>,
}

impl Checks {
    /// Adds a check, or replaces the one with this name. Every probe runs it, so it must not block.
    pub fn add(&self, name: impl Into<String>, check: Check) {
        let name = name.into();
        let mut checks = self.checks.write();
        match checks.iter_mut().find(|(existing, _)| *existing == name) {
            Some((_, existing)) => *existing = check,
            None => checks.push((name, check)),
        }
    }

    /// Makes the node permanently not ready, regardless of the checks.
    pub fn start_drain(&self) {
        self.draining.store(true, Ordering::SeqCst);
    }

    /// Whether the node is about to stop.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::SeqCst)
    }

    /// Runs the checks that are not in `excluded`. The drain cannot be excluded.
    pub fn run(&self, excluded: &[String]) -> Vec<CheckResult> {
        let draining = self.is_draining();
        let drain = CheckResult {
            name: "drain".to_owned(),
            problem: draining.then(|| "the node is draining".to_owned()),
        };
        let checks = self.checks.read();
        let included = checks.iter().filter(|(name, _)| !excluded.contains(name));
        let results = included
            .map(|(name, check)| CheckResult { name: name.clone(), problem: check().err() });
        std::iter::once(drain).chain(results).collect()
    }

    /// Whether all checks pass.
    pub fn is_ready(&self) -> bool {
        self.run(&[]).iter().all(|result| result.problem.is_none())
    }
}
