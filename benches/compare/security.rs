//! What security costs: puts to a cluster without it, to one with TLS and access control, and to
//! the latter with a token and its grants, in alternating rounds.

use crate::goals::path;
use crate::run::{Load, Run, Target};
use crate::session::Session;
use crate::statistics::Spread;

const CLIENTS: u32 = 64;

/// What is measured.
const PLAINTEXT: &str = "plaintext";
const TLS: &str = "TLS, as an administrator";
const GRANTS: &str = "TLS, with a token and grants";

/// Compares two of them. The goal is the least throughput of the first, compared with the second.
struct Comparison {
    name: &'static str,
    part: &'static str,
    with: &'static str,
    goal: f64,
}

const COMPARISONS: [Comparison; 2] = [
    Comparison { name: "TLS", part: TLS, with: PLAINTEXT, goal: 0.9 },
    Comparison { name: "a token and grants", part: GRANTS, with: TLS, goal: 0.98 },
];

/// Runs all measurements, and records the results in `session`.
///
/// # Errors
/// If servers do not start, or no operation of a measurement succeeds.
pub(crate) async fn measure(session: &mut Session) -> anyhow::Result<()> {
    let shards = session.options.shards;
    let plaintext = session.environment.start_tombolo(shards, 1).await?;
    let secure = session.environment.start_secure(shards).await?;
    for target in [Target::Tombolo, Target::Library] {
        let parts = [(&plaintext, PLAINTEXT), (&secure, TLS), (&secure, GRANTS)];
        for (round, &(servers, part)) in session.options.turns(&parts) {
            let load = Load { has_token: part == GRANTS, ..session.puts(target, CLIENTS) };
            session.measure(servers, part, round, load).await?;
        }
    }
    secure.stop().await?;
    plaintext.stop().await
}

/// One line for each comparison, and each way to call the servers.
pub(crate) fn summary(runs: &[Run]) -> String {
    let mut lines = String::new();
    for comparison in COMPARISONS {
        for target in [Target::Tombolo, Target::Library] {
            lines += &comparison.summary(target, runs).unwrap_or_default();
        }
    }
    lines
}

impl Comparison {
    fn summary(&self, target: Target, runs: &[Run]) -> Option<String> {
        let of = |part: &'static str| {
            runs.iter().filter(move |run| run.part == part && run.target == target)
        };
        let pairs = || of(self.part).zip(of(self.with));
        let throughput = Spread::of(pairs().map(|(run, other)| run.throughput / other.throughput))?;
        let cpu = Spread::of(pairs().filter_map(|(run, other)| Some(run.cpu? / other.cpu?)))?;
        let Spread { min, median, max } = throughput;
        let verdict = if median >= self.goal { "met" } else { "missed" };
        Some(format!(
            "puts with {}, {CLIENTS} clients, {}: {median:.2} × ({min:.2} to {max:.2}) of those without; \
             goal ≥ {} ×: {verdict}. CPU: {:.2} ×\n",
            self.name,
            path(target),
            self.goal,
            cpu.median
        ))
    }
}
