//! Results as tables and plots. Tables are Markdown, which is readable in a terminal, too.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum as _;

use crate::comparison::{Group, MANY_SHARDS, PUTS, STORE};
use crate::goals::{Bound, COUNTER_LIMITS, Goal, key_count, path, plural};
use crate::growth::{FEW_KEYS, Series};
use crate::plot::{Line, Panel, Scale};
use crate::quantity::{self, ABSENT};
use crate::results::{Header, Results};
use crate::run::{Operation, Run, Target};
use crate::statistics::{Spread, median};

/// The databases, in the order of plots.
const TARGETS: [Target; 3] = [Target::Tombolo, Target::Library, Target::Etcd];

/// What was measured, where and how.
pub(crate) fn caption(header: &Header) -> String {
    let Header { date, machine, versions, rounds, seconds } = header;
    let rounds = count((*rounds).into(), "round");
    format!("{date}, {machine}. {versions}. {rounds}, {seconds} s for each measurement.\n")
}

/// A list with the caption of each invocation whose results are included, after its groups.
pub(crate) fn captions(results: &Results) -> String {
    let mut invocations: Vec<(&Header, BTreeSet<Group>)> = Vec::new();
    for run in &results.runs {
        let Some(group) = Group::of(&run.part) else { continue };
        let header = results.header_of(&run.part);
        match invocations.iter_mut().find(|(other, _)| *other == header) {
            Some((_, groups)) => groups.extend([group]),
            None => invocations.push((header, [group].into())),
        }
    }
    let line = |(header, groups): (&Header, BTreeSet<Group>)| {
        let names: Vec<_> = groups.into_iter().map(|it| format!("`{}`", it.name())).collect();
        format!("- {}: {}", names.join(", "), caption(header))
    };
    invocations.into_iter().map(line).collect()
}

/// The goals, with what was measured.
pub(crate) fn goals(goals: &[Goal]) -> String {
    table(["what", "goal", "median", "range", "", "figures"], goals.iter().map(goal_row))
}

fn goal_row(goal: &Goal) -> [String; 6] {
    let Goal { subject, bound, unit, measured, figures } = goal.clone();
    let median = match measured {
        Some(it) => format!("{} {unit}", number(it.median)),
        None if figures.is_empty() => "not measured".to_owned(),
        None => ABSENT.to_owned(),
    };
    let verdict = verdict(bound, measured.map(|it| it.median));
    let bound = bound.map(|bound| format!("{} {unit}", limit(bound))).unwrap_or_default();
    [subject, bound, median, measured.map(range).unwrap_or_default(), verdict, figures]
}

/// The counters for each put, with their limits; empty if puts were not measured.
pub(crate) fn counters(runs: &[Run]) -> String {
    if !runs.iter().any(|run| run.part == PUTS) {
        return String::new();
    }
    let rows = COUNTER_LIMITS.into_iter().map(|(quantity, clients, bound)| {
        let [calls, library] = [Target::Tombolo, Target::Library].map(|target| {
            let is_load = |run: &&Run| (run.target, run.clients) == (target, clients);
            runs.iter().filter(|run| run.part == PUTS).filter(is_load).collect::<Vec<_>>()
        });
        [
            format!("{}, {}", quantity.name, count(clients.into(), "client")),
            bound.map(limit).unwrap_or_default(),
            quantity.show(&calls),
            verdict(bound, quantity.median(&calls)),
            quantity.show(&library),
        ]
    });
    table(["counter for each put", "limit", "gRPC calls", "", "client library"], rows)
        + "\nThe limits apply to gRPC calls. Syscalls other than reads and writes are not counted: \
           that needs privileges.\n"
}

fn limit(bound: Bound) -> String {
    match bound {
        Bound::AtLeast(least) => format!("≥ {least}"),
        Bound::AtMost(most) => format!("≤ {most}"),
    }
}

/// Empty without a bound or a value.
fn verdict(bound: Option<Bound>, value: Option<f64>) -> String {
    match bound.zip(value).map(|(bound, value)| bound.missed_by(value)) {
        Some(Some(share)) => format!("**missed** by {:.0} %", (share * 100.0).max(1.0)),
        Some(None) => "met".to_owned(),
        None => String::new(),
    }
}

pub(crate) fn range(spread: Spread) -> String {
    format!("{} to {}", number(spread.min), number(spread.max))
}

fn number(value: f64) -> String {
    if value < 10.0 { format!("{value:.2}") } else { format!("{value:.0}") }
}

/// The medians of all measurements, with a table for each part.
pub(crate) fn details(runs: &[Run]) -> String {
    let mut text = String::new();
    let mut parts: Vec<&str> = Vec::new();
    for run in runs {
        if !parts.contains(&&*run.part) {
            parts.push(&run.part);
        }
    }
    for part in parts {
        let runs: Vec<&Run> = runs.iter().filter(|run| run.part == part).collect();
        text += &format!("Measurements of {part}:\n\n{}\n", medians(&runs));
    }
    text + &failures(runs)
}

/// The number of failed operations, and then their reasons.
pub(crate) fn failures(runs: &[Run]) -> String {
    let errors: u64 = runs.iter().map(|run| run.errors).sum();
    let mut text = format!("{} failed.\n", count(errors, "operation"));
    for run in runs {
        for (reason, errors) in &run.errors_by_reason {
            let (part, round, path) = (&run.part, run.round, path(run.target));
            text += &format!("- {errors} in {part}, round {round}, {path}: {reason}\n");
        }
    }
    text
}

/// The medians of equal measurements, with the parts in their order; empty if there are none.
pub(crate) fn medians(runs: &[&Run]) -> String {
    if runs.is_empty() {
        return String::new();
    }
    let mut groups: BTreeMap<_, Vec<&Run>> = BTreeMap::new();
    for run in runs {
        let part = runs.iter().position(|other| other.part == run.part);
        let load = (run.op, run.rate.is_some(), run.clients, run.value_bytes, run.keys);
        let servers = (run.target, run.shards, run.regions, run.is_baseline);
        groups.entry((part, load, servers)).or_default().push(run);
    }
    let header = [
        "load",
        "path",
        "per second",
        "p50, ms",
        "p99, ms",
        "CPU, µs",
        "busiest, µs",
        "generator, µs",
        "disk, B/B",
        "memory, MiB",
    ];
    table(header, groups.values().map(|runs| detail(runs)))
}

/// The row of equal measurements.
fn detail(runs: &[&Run]) -> [String; 10] {
    let first = runs[0];
    // Flushes are rare, so a median would miss them.
    let written: Vec<f64> = runs.iter().filter_map(|run| run.disk_bytes).collect();
    let written = (first.op == Operation::Put && !written.is_empty())
        .then(|| written.iter().sum::<f64>() / written.len() as f64 / f64::from(first.value_bytes));
    [
        load_of(runs),
        servers_of(first),
        quantity::THROUGHPUT.show(runs),
        quantity::P50.show(runs),
        quantity::P99.show(runs),
        quantity::CPU.show(runs),
        quantity::BUSIEST_CPU.show(runs),
        quantity::GENERATOR_CPU.show(runs),
        written.map_or_else(|| ABSENT.to_owned(), |it| format!("{it:.1}")),
        quantity::MEMORY.show(runs),
    ]
}

/// Describes the load of equal measurements.
fn load_of(runs: &[&Run]) -> String {
    let first = runs[0];
    let op = if first.op == Operation::Put { "put" } else { "get" };
    if let Some(series) = Series::value_variants().iter().find(|it| it.name() == first.part) {
        return format!("{op}, {} = {}", series.name(), series.parameter(first));
    }
    let mut text = match median(runs.iter().filter_map(|run| run.rate.map(f64::from))) {
        Some(rate) => format!("{op}, {rate:.0}/s"),
        None => format!("{op}, {}", count(first.clients.into(), "client")),
    };
    if first.keys > FEW_KEYS {
        text += &format!(", {} keys", key_count(first.keys));
    }
    if first.value_bytes >= 1024 {
        text += &format!(", {}", Series::Values.label(first.value_bytes.into()));
    }
    text
}

/// The path of a run, and what is special about its servers.
fn servers_of(run: &Run) -> String {
    let words = [
        Some(path(run.target).to_owned()),
        (run.regions > 1).then(|| format!("{} regions", run.regions)),
        (run.part == MANY_SHARDS).then(|| count(run.shards.into(), "shard")),
        (run.part == STORE).then(|| "one node".to_owned()),
        run.is_baseline.then(|| "baseline".to_owned()),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// The plot of a series.
pub(crate) fn growth(series: Series, results: &Results) -> Vec<Panel> {
    let runs: Vec<&Run> = results.runs.iter().filter(|run| run.part == series.name()).collect();
    let parameters: BTreeSet<u64> = runs.iter().map(|run| series.parameter(run)).collect();
    let parameters: Vec<u64> = parameters.into_iter().collect();
    let panel =
        |title: &str, scale, ops: &[Operation], metric: &dyn Fn(&Run) -> Option<f64>| Panel {
            title: title.to_owned(),
            scale,
            parameter: if series == Series::Values { "size of a value" } else { series.name() }
                .to_owned(),
            steps: parameters.iter().map(|&parameter| series.label(parameter)).collect(),
            lines: ops
                .iter()
                .flat_map(|&op| TARGETS.map(|target| (op, target)))
                .map(|(op, target)| {
                    let is_on_line = |run: &&&Run| run.op == op && run.target == target;
                    let point = |(step, &parameter): (usize, &u64)| {
                        let here = runs.iter().filter(is_on_line);
                        let here = here.filter(|run| series.parameter(run) == parameter);
                        Some((step, median(here.filter_map(|run| metric(run)))?))
                    };
                    Line {
                        name: if ops.len() == 1 { path(target) } else { plural(op) }.to_owned(),
                        points: parameters.iter().enumerate().filter_map(point).collect(),
                    }
                })
                .filter(|line| !line.points.is_empty())
                .collect(),
        };
    let throughput = |run: &Run| Some(run.throughput);
    let cpu = |run: &Run| run.cpu;
    let memory = |run: &Run| run.memory_bytes.map(|bytes| bytes as f64 / f64::from(1 << 20));
    let both = [Operation::Put, Operation::Get];
    match series {
        Series::Clients | Series::Values => vec![
            panel("puts per second", Scale::Logarithmic, &both[..1], &throughput),
            panel("gets per second", Scale::Logarithmic, &both[1..], &throughput),
        ],
        Series::Shards | Series::Keys => vec![
            panel("operations per second", Scale::Linear, &both, &throughput),
            panel("memory of the largest node, MiB", Scale::Linear, &both[..1], &memory),
        ],
        Series::Regions => vec![
            panel("operations per second", Scale::Linear, &both, &throughput),
            panel("CPU of the first region, µs per operation", Scale::Linear, &both, &cpu),
        ],
    }
}

/// A Markdown table with aligned columns. All but the first column are numbers.
pub(crate) fn table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<[String; N]> = std::iter::once(header.map(str::to_owned)).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..N).map(|column| width(column).unwrap_or(0).max(3)).collect();
    let mut text = String::new();
    for (number, row) in rows.iter().enumerate() {
        for (column, (cell, &width)) in row.iter().zip(&widths).enumerate() {
            text += &if column == 0 {
                format!("| {cell:<width$} ")
            } else {
                format!("| {cell:>width$} ")
            };
        }
        text += "|\n";
        if number == 0 {
            for (column, width) in widths.iter().enumerate() {
                let dashes = "-".repeat(width + 1);
                text += &if column == 0 { format!("|{dashes}-") } else { format!("|{dashes}:") };
            }
            text += "|\n";
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::comparison::GETS;
    use crate::counters::Counters;
    use crate::run::Load;

    #[test]
    fn the_goals_table_shows_bounds_and_verdicts() {
        let goal = |subject: &str, measured: Option<f64>, figures: &str| Goal {
            subject: subject.to_owned(),
            bound: Some(Bound::AtLeast(2.0)),
            unit: "×",
            measured: Spread::of(measured),
            figures: figures.to_owned(),
        };

        let text = goals(&[
            goal("a", Some(2.5), "5 µs"),
            goal("b", Some(1.0), ""),
            goal("c", None, ""),
            goal("d", None, "7 µs"),
        ]);

        assert_eq!(
            text,
            "| what |  goal |       median |        range |                    | figures |\n\
             |------|------:|-------------:|-------------:|-------------------:|--------:|\n\
             | a    | ≥ 2 × |       2.50 × | 2.50 to 2.50 |                met |    5 µs |\n\
             | b    | ≥ 2 × |       1.00 × | 1.00 to 1.00 | **missed** by 50 % |         |\n\
             | c    | ≥ 2 × | not measured |              |                    |         |\n\
             | d    | ≥ 2 × |            – |              |                    |    7 µs |\n"
        );
    }

    #[test]
    fn a_counter_that_the_server_lacks_is_neither_zero_nor_met() {
        let counts = Counters { entries: Some(0.0625), ..Counters::default() };
        let load = Load::puts(Target::Tombolo, 64, 1);

        let text = counters(&[Run { counters: Some(counts), ..Run::new(PUTS, 1, load) }]);

        let cells = |name| {
            let line = text.lines().find(|line| line.contains(name)).unwrap();
            line.split('|').map(str::trim).skip(2).take(4).collect::<Vec<_>>()
        };
        assert_eq!(cells("puts in an entry"), ["≥ 12", "16.0", "met", "–"]);
        assert_eq!(cells("appends without entries"), ["≤ 0.02", "–", "", "–"]);
    }

    #[test]
    fn each_invocation_has_a_caption_with_its_groups() {
        let results = |seconds, parts: &[&str]| {
            let [date, machine, versions] = ["D", "M", "V"].map(str::to_owned);
            let run = |part: &&str| Run::new(part, 1, Load::puts(Target::Tombolo, 1, seconds));
            let header = Header { date, machine, versions, rounds: 1, seconds };
            Results::new(header, parts.iter().map(run).collect())
        };
        let mut all = results(5, &[GETS]);

        all.complete_with(&results(30, &[PUTS, PUTS, STORE]));

        assert_eq!(
            captions(&all),
            "- `puts`, `store`: D, M. V. 1 round, 30 s for each measurement.\n\
             - `gets`: D, M. V. 1 round, 5 s for each measurement.\n"
        );
    }
}
