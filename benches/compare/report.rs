//! Results as tables and plots. Tables are Markdown, which is readable in a terminal, too.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum as _;

use crate::comparison::{CLIENTS, Group, PUTS, STORE};
use crate::growth::{FEW_KEYS, Series};
use crate::plot::{Line, Panel, Scale};
use crate::quantity::{self, ABSENT, Quantity};
use crate::results::{Header, Results};
use crate::run::{Operation, Run, Target};
use crate::statistics::{Spread, median};

/// The databases, in the order of plots.
const TARGETS: [Target; 3] = [Target::Tombolo, Target::Library, Target::Etcd];

/// What servers do for each put, by the number of clients.
const COUNTERS: [(Quantity, u32); 9] = [
    (quantity::PUTS_IN_ENTRY, CLIENTS),
    (quantity::SYNCS, CLIENTS),
    (quantity::APPENDS, CLIENTS),
    (quantity::EMPTY_APPENDS, CLIENTS),
    (quantity::CONTEXT_SWITCHES, CLIENTS),
    (quantity::CONTEXT_SWITCHES, 1),
    (quantity::READS_AND_WRITES, CLIENTS),
    (quantity::READS_AND_WRITES, 1),
    (quantity::WRITTEN_KEYS, CLIENTS),
];

/// A list of how results were obtained, with one item for all that have the same header.
pub(crate) fn captions<'a>(results: impl Iterator<Item = (String, &'a Header)>) -> String {
    let mut items: Vec<(&Header, Vec<String>)> = Vec::new();
    for (name, header) in results {
        match items.iter_mut().find(|(other, _)| *other == header) {
            Some((_, names)) if names.contains(&name) => {}
            Some((_, names)) => names.push(name),
            None => items.push((header, vec![name])),
        }
    }
    let line = |(header, names): (&Header, Vec<String>)| {
        let Header { date, machine, versions, rounds, seconds } = header;
        let (names, rounds) = (names.join(", "), count((*rounds).into(), "round"));
        format!("- {names}: {date}, {machine}; {versions}; {rounds} of {seconds} s.\n")
    };
    items.into_iter().map(line).collect()
}

/// [`captions`] of the groups of the comparison with etcd.
pub(crate) fn group_captions(results: &Results) -> String {
    captions(results.runs.iter().filter_map(|run| {
        Some((format!("`{}`", Group::of(&run.part)?.name()), results.header_of(&run.part)))
    }))
}

/// The counters for each put; empty if puts were not measured.
pub(crate) fn counters(runs: &[Run]) -> String {
    if !runs.iter().any(|run| run.part == PUTS) {
        return String::new();
    }
    let rows = COUNTERS.into_iter().map(|(quantity, clients)| {
        let [calls, library] = [Target::Tombolo, Target::Library].map(|target| {
            let is_load = |run: &&Run| (run.target, run.clients) == (target, clients);
            let runs: Vec<_> = runs.iter().filter(|run| run.part == PUTS).filter(is_load).collect();
            quantity.show(&runs)
        });
        [format!("{}, {}", quantity.name, count(clients.into(), "client")), calls, library]
    });
    table(["for each put", Target::Tombolo.path(), Target::Library.path()], rows)
}

/// What other regions see of the puts; empty if that was not measured.
pub(crate) fn replication(runs: &[&Run]) -> String {
    let measured = [quantity::VISIBLE_P99, quantity::LINK_BYTES].into_iter();
    let measured = measured.filter(|quantity| quantity.spread(runs).is_some());
    measured
        .map(|quantity| format!("{}: {}\n", quantity.title(), with_range(quantity, runs)))
        .collect()
}

/// Divides each run by those of etcd and of the baseline with the same load and round; empty if there
/// are none.
pub(crate) fn ratios(runs: &[&Run]) -> String {
    let groups = equal_measurements(runs);
    let is_pair = |(ours, theirs): &(&Vec<&Run>, &Vec<&Run>)| {
        let (ours, theirs) = (ours[0], theirs[0]);
        let is_reference = match theirs.target {
            Target::Etcd => ours.target != Target::Etcd,
            target => target == ours.target && theirs.is_baseline && !ours.is_baseline,
        };
        is_reference && (&ours.part, load_key(ours)) == (&theirs.part, load_key(theirs))
    };
    let pairs = groups.iter().flat_map(|ours| groups.iter().map(move |theirs| (ours, theirs)));
    let row = |(ours, theirs): (&Vec<&Run>, &Vec<&Run>)| {
        let ratio = |quantity: Quantity| show_ratio(quantity.ratio(ours, theirs));
        [
            load_of(ours),
            servers_of(ours[0]),
            if theirs[0].is_baseline { "baseline" } else { "etcd" }.to_owned(),
            ratio(quantity::THROUGHPUT),
            ratio(quantity::P99),
            ratio(quantity::CPU),
            ratio(quantity::BUSIEST_CPU),
        ]
    };
    let rows: Vec<_> = pairs.filter(is_pair).map(row).collect();
    let header = ["load", "path", "against", "per second", "p99", "CPU", "busiest"];
    table_if_any(header, rows)
}

/// The loads that etcd has run too, with both sides in one row: first the closed loops, and then the open ones.
pub(crate) fn beside_etcd(runs: &[&Run]) -> String {
    let groups = equal_measurements(runs);
    let (etcd, ours): (Vec<_>, Vec<_>) = groups.iter().partition(|it| it[0].target == Target::Etcd);
    let (mut closed, mut open) = (Vec::new(), Vec::new());
    for ours in ours {
        let load = (&ours[0].part, load_key(ours[0]));
        let Some(etcd) = etcd.iter().find(|it| (&it[0].part, load_key(it[0])) == load) else {
            continue;
        };
        let both = |it: Quantity| format!("{} / {}", it.show(ours), it.show(etcd));
        let ratio = |it: Quantity| show_ratio(it.ratio(ours, etcd));
        let (load, path) = (load_of(ours), servers_of(ours[0]));
        if ours[0].rate.is_some() {
            open.push([load, path, both(quantity::P50), both(quantity::P99), ratio(quantity::P99)]);
        } else {
            let (rate, cpu, memory) = (quantity::THROUGHPUT, quantity::CPU, quantity::MEMORY);
            closed.push([load, path, both(rate), ratio(rate), both(cpu), both(memory)]);
        }
    }
    let rates = ["highest rate", "client", "per second", "ratio", "CPU, µs", "memory, MiB"];
    let latencies = ["fixed rate", "client", "p50, ms", "p99, ms", "ratio of p99"];
    join([table_if_any(rates, closed), table_if_any(latencies, open)])
}

fn show_ratio(ratio: Option<Spread>) -> String {
    ratio.map_or_else(|| ABSENT.to_owned(), |it| format!("{:.2} × ({})", it.median, range(it)))
}

fn table_if_any<const N: usize>(header: [&str; N], rows: Vec<[String; N]>) -> String {
    if rows.is_empty() { String::new() } else { table(header, rows.into_iter()) }
}

/// Each round that was measured in windows, with what has disturbed it; empty if there is none.
pub(crate) fn windows(runs: &[Run]) -> String {
    let row = |run: &Run| {
        let windows = run.windows?;
        Some([
            format!("{}, round {}", load_of(&[run]), run.round),
            servers_of(run),
            format!("{:.0}", windows.seconds),
            quantity::P99.show(&[run]),
            format!("{:.2}", windows.lateness_p99 as f64 / 1000.0),
            format!("{:.1}", 100.0 * windows.stolen),
            match run.target {
                Target::Etcd => ABSENT.to_owned(),
                _ => format!("{:.2}, {:.2}", windows.flushing, windows.compacting),
            },
            format!("{:.1}", 100.0 * windows.outside),
        ])
    };
    let header = [
        "windows",
        "path",
        "seconds",
        "p99, ms",
        "p99 of a timer, ms",
        "stolen, %",
        "flushes, compactions, CPU s",
        "CPU at rest, %",
    ];
    table_if_any(header, runs.iter().filter_map(row).collect())
}

/// Separates the blocks that are not empty by empty lines.
pub(crate) fn join(blocks: impl IntoIterator<Item = String>) -> String {
    blocks.into_iter().filter(|block| !block.is_empty()).collect::<Vec<_>>().join("\n")
}

/// The median, and the range if there are several rounds.
fn with_range(quantity: Quantity, runs: &[&Run]) -> String {
    match quantity.spread(runs).filter(|_| runs.len() > 1) {
        Some(spread) => format!("{} ({})", quantity.show(runs), range(spread)),
        None => quantity.show(runs),
    }
}

pub(crate) fn range(spread: Spread) -> String {
    format!("{} to {}", number(spread.min), number(spread.max))
}

pub(crate) fn number(value: f64) -> String {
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
            let (part, round, path) = (&run.part, run.round, run.target.path());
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
    table(header, equal_measurements(runs).iter().map(|runs| detail(runs)))
}

/// Collects the rounds of each measurement, with the parts in their order.
fn equal_measurements<'a>(runs: &[&'a Run]) -> Vec<Vec<&'a Run>> {
    let mut groups: BTreeMap<_, Vec<&Run>> = BTreeMap::new();
    for run in runs {
        let part = runs.iter().position(|other| other.part == run.part);
        let servers = (run.target, run.shards, run.regions, run.is_baseline);
        groups.entry((part, load_key(run), servers)).or_default().push(run);
    }
    groups.into_values().collect()
}

/// Equal for runs with the same load. The rate of an open loop may differ between rounds.
fn load_key(run: &Run) -> (Operation, bool, u32, u32, u64) {
    (run.op, run.rate.is_some(), run.clients, run.value_bytes, run.keys)
}

/// The row of equal measurements. A closed loop measures throughput and an open loop latency, so
/// that has a range.
fn detail(runs: &[&Run]) -> [String; 10] {
    let first = runs[0];
    // Flushes are rare, so a median would miss them.
    let written: Vec<f64> = runs.iter().filter_map(|run| run.disk_bytes).collect();
    let written = (first.op == Operation::Put && !written.is_empty())
        .then(|| written.iter().sum::<f64>() / written.len() as f64 / f64::from(first.value_bytes));
    let (throughput, p99) = match first.rate {
        None => (with_range(quantity::THROUGHPUT, runs), quantity::P99.show(runs)),
        Some(_) => (quantity::THROUGHPUT.show(runs), with_range(quantity::P99, runs)),
    };
    [
        load_of(runs),
        servers_of(first),
        throughput,
        quantity::P50.show(runs),
        p99,
        quantity::CPU.show(runs),
        quantity::BUSIEST_CPU.show(runs),
        quantity::GENERATOR_CPU.show(runs),
        written.map_or_else(|| ABSENT.to_owned(), |it| format!("{it:.1}")),
        quantity::MEMORY.show(runs),
    ]
}

/// Describes the load of equal measurements.
pub(crate) fn load_of(runs: &[&Run]) -> String {
    let first = runs[0];
    let op = first.op.name();
    if let Some(series) = Series::value_variants().iter().find(|it| it.name() == first.part) {
        return format!("{op}, {} = {}", series.name(), series.parameter(first));
    }
    let mut text = match median(runs.iter().filter_map(|run| run.rate.map(f64::from))) {
        Some(rate) => format!("{op}, {rate:.0}/s"),
        None => format!("{op}, {}", count(first.clients.into(), "client")),
    };
    if first.keys > FEW_KEYS {
        text += &format!(", {} keys", first.keys);
    }
    if first.value_bytes >= 1024 {
        text += &format!(", {}", Series::Values.label(first.value_bytes.into()));
    }
    text
}

/// The path of a run, and what is special about its servers.
fn servers_of(run: &Run) -> String {
    let words = [
        Some(run.target.path().to_owned()),
        (run.regions > 1).then(|| format!("{} regions", run.regions)),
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
                        name: if ops.len() == 1 {
                            target.path().to_owned()
                        } else {
                            format!("{}s", op.name())
                        },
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

/// The cells of the first row that contains `text`, without the first.
#[cfg(test)]
pub(crate) fn cells<'a>(table: &'a str, text: &str) -> Vec<&'a str> {
    let line = table.lines().find(|line| line.contains(text)).unwrap();
    line.split_terminator('|').map(str::trim).skip(2).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::comparison::GETS;
    use crate::counters::Counters;
    use crate::run::Load;

    fn put(target: Target, round: u32, throughput: f64) -> Run {
        Run { throughput, ..Run::new(PUTS, round, Load::puts(target, CLIENTS, 1)) }
    }

    #[test]
    fn ratios_compare_runs_of_the_same_round_and_load() {
        let mut runs = vec![Run { clients: 1, ..put(Target::Etcd, 1, 1.0) }];
        for (round, ours, theirs) in [(1, 300.0, 100.0), (2, 40.0, 20.0), (3, 900.0, 900.0)] {
            runs.extend([put(Target::Tombolo, round, ours), put(Target::Etcd, round, theirs)]);
        }

        let text = ratios(&runs.iter().collect::<Vec<_>>());

        assert_eq!(text.lines().count(), 3);
        assert_eq!(cells(&text, "64 clients")[1..3], ["etcd", "2.00 × (1.00 to 3.00)"]);
    }

    #[test]
    fn a_load_has_one_row_beside_etcd_and_none_without_it() {
        let open = |target, p99| Run { rate: Some(9), p99, ..put(target, 1, 9.0) };
        let runs = [
            put(Target::Library, 1, 30.0),
            put(Target::Etcd, 1, 20.0),
            Run { clients: 1, ..put(Target::Library, 1, 5.0) },
            open(Target::Tombolo, 4000),
            open(Target::Etcd, 2000),
        ];

        let text = beside_etcd(&Vec::from_iter(&runs));

        assert_eq!(cells(&text, "64 clients")[1..3], ["30 / 20", "1.50 × (1.50 to 1.50)"]);
        assert_eq!(cells(&text, "9/s")[2..], ["4.00 / 2.00", "2.00 × (2.00 to 2.00)"]);
        assert_eq!(text.lines().count(), 7);
    }

    #[test]
    fn without_etcd_only_a_baseline_gives_a_ratio() {
        let ours = Run { part: STORE.to_owned(), ..put(Target::Library, 1, 45.0) };
        let baseline = Run { throughput: 60.0, is_baseline: true, ..ours.clone() };

        assert_eq!(ratios(&[&ours]), "");
        let text = ratios(&[&ours, &baseline]);
        assert_eq!(cells(&text, "one node")[1..3], ["baseline", "0.75 × (0.75 to 0.75)"]);
    }

    #[test]
    fn the_baseline_is_compared_with_etcd_and_on_the_same_path() {
        let baseline = Run { is_baseline: true, ..put(Target::Tombolo, 1, 20.0) };
        let (library, etcd) = (put(Target::Library, 1, 50.0), put(Target::Etcd, 1, 10.0));

        let text = ratios(&[&baseline, &library, &etcd]);

        assert_eq!(text.lines().count(), 4);
        assert_eq!(cells(&text, "baseline")[1..3], ["etcd", "2.00 × (2.00 to 2.00)"]);
        assert_eq!(cells(&text, "Rust client")[1..3], ["etcd", "5.00 × (5.00 to 5.00)"]);
    }

    #[test]
    fn throughput_has_a_range_in_a_closed_loop_and_p99_in_an_open_one() {
        let row = |rate| {
            let run =
                |round, throughput, p99| Run { rate, p99, ..put(Target::Etcd, round, throughput) };
            let [_, _, throughput, _, p99, ..] =
                detail(&[&run(1, 10.0, 1000), &run(2, 30.0, 3000)]);
            [throughput, p99]
        };

        assert_eq!(row(None), ["20 (10 to 30)", "2.00"]);
        assert_eq!(row(Some(20)), ["20", "2.00 (1.00 to 3.00)"]);
    }

    #[test]
    fn replication_is_shown_only_if_it_was_measured() {
        let alone = put(Target::Tombolo, 1, 1.0);
        let joined = Run { visible_p99: Some(4500), link_bytes: Some(320.0), ..alone.clone() };

        assert_eq!(replication(&[&alone]), "");
        let text = replication(&[&joined]);
        assert!(text.contains("ms: 4.50\n") && text.ends_with("value: 1.25\n"), "{text}");
    }

    #[test]
    fn a_counter_that_the_server_lacks_is_not_zero() {
        let counts = Counters { entries: Some(0.0625), ..Counters::default() };
        let load = Load::puts(Target::Tombolo, 64, 1);

        let text = counters(&[Run { counters: Some(counts), ..Run::new(PUTS, 1, load) }]);

        assert_eq!(cells(&text, "puts in an entry"), ["16.0", "–"]);
        assert_eq!(cells(&text, "appends without entries"), ["–", "–"]);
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
            group_captions(&all),
            "- `puts`, `store`: D, M; V; 1 round of 30 s.\n\
             - `gets`: D, M; V; 1 round of 5 s.\n"
        );
    }
}
