//! Results as tables and plots. Tables are Markdown, which is readable in a terminal, too.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum as _;

use crate::goals::{Bound, Goal, path, plural};
use crate::growth::{FEW_KEYS, Series};
use crate::plot::{Line, Panel, Scale};
use crate::results::{Header, Results};
use crate::run::{Operation, Run, Target};
use crate::statistics::median;

/// The databases, in the order of plots.
const TARGETS: [Target; 3] = [Target::Tombolo, Target::Library, Target::Etcd];

/// What was measured, where and how.
pub(crate) fn caption(header: &Header) -> String {
    let Header { date, machine, versions, rounds, seconds } = header;
    let rounds = count((*rounds).into(), "round");
    format!("{date}, {machine}. {versions}. {rounds}, {seconds} s for each measurement.\n")
}

/// The goals, with what was measured.
pub(crate) fn goals(goals: &[Goal]) -> String {
    table(["what", "goal", "median", "range", ""], goals.iter().map(goal_row))
}

/// Only the goals that are missed.
pub(crate) fn missed_goals(goals: &[Goal]) -> String {
    let missed = goals.iter().filter(|goal| goal.is_met() == Some(false)).map(goal_row);
    let rows = missed.map(|[what, goal, median, range, _]| [what, goal, median, range]);
    table(["missed goal", "goal", "median", "range"], rows)
}

fn goal_row(goal: &Goal) -> [String; 5] {
    let unit = goal.unit;
    let bound = match goal.bound {
        Some(Bound::AtLeast(least)) => format!("≥ {least} {unit}"),
        Some(Bound::AtMost(most)) => format!("≤ {most} {unit}"),
        None => String::new(),
    };
    let number =
        |value: f64| if value < 10.0 { format!("{value:.2}") } else { format!("{value:.0}") };
    let (median, range) = match goal.measured {
        Some(it) => (
            format!("{} {unit}", number(it.median)),
            format!("{} to {}", number(it.min), number(it.max)),
        ),
        None => ("not measured".to_owned(), String::new()),
    };
    let mark = match goal.is_met() {
        Some(true) => "met",
        Some(false) => "**missed**",
        None => "",
    };
    [goal.subject.clone(), bound, median, range, mark.to_owned()]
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
        text += &format!("Measurements of {part}:\n\n{}\n", part_details(&runs));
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

/// The medians of the measurements of one part.
pub(crate) fn part_details(runs: &[&Run]) -> String {
    let mut groups: BTreeMap<_, Vec<&Run>> = BTreeMap::new();
    for run in runs {
        let load = (run.op, run.rate.is_some(), run.clients, run.value_bytes, run.keys);
        let servers = (run.target, run.shards, run.regions);
        groups.entry((load, servers)).or_default().push(run);
    }
    let header =
        ["load", "path", "per second", "p50, ms", "p99, ms", "CPU, µs", "disk, B/B", "memory, MiB"];
    table(header, groups.values().map(|runs| detail(runs)))
}

/// The row of equal measurements.
fn detail(runs: &[&Run]) -> [String; 8] {
    let first = runs[0];
    let of =
        |metric: &dyn Fn(&Run) -> Option<f64>| median(runs.iter().filter_map(|run| metric(run)));
    let show =
        |value: Option<f64>, digits| value.map_or(String::new(), |it| format!("{it:.digits$}"));
    let op = if first.op == Operation::Put { "put" } else { "get" };
    let series = Series::value_variants().iter().find(|series| series.name() == first.part);
    let load = match (series, of(&|run| run.rate.map(f64::from))) {
        (Some(series), _) => format!("{op}, {} = {}", series.name(), series.parameter(first)),
        (None, Some(rate)) => format!("{op}, {rate:.0}/s"),
        (None, None) if first.keys > FEW_KEYS => {
            format!("{op}, {}, {} keys", count(first.clients.into(), "client"), first.keys)
        }
        (None, None) => format!("{op}, {}", count(first.clients.into(), "client")),
    };
    let who = match first.regions {
        1 => path(first.target).to_owned(),
        regions => format!("{}, {regions} regions", path(first.target)),
    };
    // Flushes are rare, so a median would miss them.
    let written: Vec<f64> = runs.iter().filter_map(|run| run.disk_bytes).collect();
    let written = (first.op == Operation::Put && !written.is_empty())
        .then(|| written.iter().sum::<f64>() / written.len() as f64);
    [
        load,
        who,
        show(of(&|run| Some(run.throughput)), 0),
        show(of(&|run| Some(run.p50 as f64 / 1000.0)), 2),
        show(of(&|run| Some(run.p99 as f64 / 1000.0)), 2),
        show(of(&|run| run.cpu), 0),
        show(written.map(|it| it / f64::from(first.value_bytes)), 1),
        show(of(&|run| run.memory_bytes.map(|it| (it >> 20) as f64)), 0),
    ]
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
fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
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
    use crate::statistics::Spread;

    #[test]
    fn met_goals_are_not_among_the_missed() {
        let goal = |subject: &str, measured: Option<f64>| Goal {
            subject: subject.to_owned(),
            bound: Some(Bound::AtMost(2.0)),
            unit: "×",
            measured: Spread::of(measured),
        };

        let text = missed_goals(&[goal("a", Some(2.5)), goal("b", Some(1.0)), goal("c", None)]);

        let rows: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(rows, ["| a           | ≤ 2 × | 2.50 × | 2.50 to 2.50 |"]);
    }

    #[test]
    fn the_goals_table_shows_bounds_and_marks() {
        let goal = |subject: &str, measured: Option<f64>| Goal {
            subject: subject.to_owned(),
            bound: Some(Bound::AtLeast(2.0)),
            unit: "×",
            measured: Spread::of(measured),
        };

        let text = goals(&[goal("a", Some(2.5)), goal("b", Some(1.0)), goal("c", None)]);

        assert_eq!(
            text,
            "| what |  goal |       median |        range |            |\n\
             |------|------:|-------------:|-------------:|-----------:|\n\
             | a    | ≥ 2 × |       2.50 × | 2.50 to 2.50 |        met |\n\
             | b    | ≥ 2 × |       1.00 × | 1.00 to 1.00 | **missed** |\n\
             | c    | ≥ 2 × | not measured |              |            |\n"
        );
    }
}
