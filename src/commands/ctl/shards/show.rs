//! The texts before and during a split.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    iter::{once, successors},
};

use indicatif::DecimalBytes;
use tombolo_client::proto as v1;
use tombolo_core::split::SplitDecision;
use tombolo_health::show::{counted, list};
use tombolo_text::printable;

/// While it waits, the command prints a line for each of so many parts of a copy.
const PROGRESS_STEPS: u64 = 5;
/// It prints a detail only if so many polls in a row have it.
const STEADY_POLLS: u32 = 4;

const CONSEQUENCES: &str = "\
What changes for applications:
- Watchers and sinks continue. A gRPC or HTTP watcher without `continue_at_splits` gets a snapshot
  with each doubling, and misses the single changes in between.
- An event may be repeated under the id of a new shard. Identify events by key and dot.
- A commit whose keys share a shard without a hash tag may reach other regions and watchers in parts.
  One tag, as in `{cart7}/items`, avoids that.";

/// Says what a split needs and changes.
pub(super) fn print_plan(
    cluster: &str,
    (from, to): (u32, u32),
    status: &v1::GetSplitResponse,
    out: &mut dyn Write,
) -> io::Result<()> {
    let counts = successors(Some(from.max(1)), |it| it.checked_mul(2)).take_while(|it| *it <= to);
    writeln!(
        out,
        "This splits the shards in every region of the cluster `{}`: {}.\n\
         It cannot be undone once the first shard is sealed: shards never merge.\n\n\
         Each node copies its data once for each doubling, and needs room for one more shard:",
        printable(cluster),
        Vec::from_iter(counts.map(|it| it.to_string())).join(" -> ")
    )?;
    for v1::RegionSplit { region, progress, error } in &status.regions {
        let room = match progress {
            Some(it) if it.nodes_without_room.is_empty() => {
                format!("about {}", DecimalBytes(it.room_bytes))
            }
            Some(it) => format!(
                "about {}; more than there is on {}",
                DecimalBytes(it.room_bytes),
                list("node", &it.nodes_without_room)
            ),
            None => format!("unknown ({error}); the split waits until it responds or is fenced"),
        };
        writeln!(out, "- {}", printable(&format!("{region}: {room}")))?;
    }
    writeln!(out, "\n{CONSEQUENCES}\n")
}

pub(super) fn shards(count: u32) -> String {
    counted(count, "shard")
}

/// As in "us 9 of 12 shards, eu 8 of 12".
pub(crate) fn counts<'a>(
    regions: impl Iterator<Item = (&'a str, &'a v1::SplitProgress)> + Clone,
) -> String {
    let (_, wanted) =
        regions.clone().map(|(_, it)| (it.round, it.wanted_count)).max().unwrap_or_default();
    let parts = regions.enumerate().map(|(index, (name, it))| {
        format!("{name} {} of {wanted}{}", it.shard_count, if index == 0 { " shards" } else { "" })
    });
    Vec::from_iter(parts).join(", ")
}

/// The progress of all regions, in a line of counts and lines of details.
pub(super) fn progress(status: &v1::GetSplitResponse) -> Vec<String> {
    let known = status.regions.iter().filter_map(|it| Some((&*it.region, it.progress.as_ref()?)));
    let details = status.regions.iter().flat_map(|it| details(it, status));
    once(counts(known)).chain(details).collect()
}

/// Keeps the short waits of a healthy split, and the lower counts of outdated reports, out of the output.
#[derive(Default)]
pub(super) struct Steady {
    /// By region.
    counts: BTreeMap<String, u32>,
    /// By line.
    polls: BTreeMap<String, u32>,
}

impl Steady {
    pub(super) fn progress(&mut self, mut status: v1::GetSplitResponse) -> Vec<String> {
        for region in &mut status.regions {
            if let Some(it) = &mut region.progress {
                let highest = self.counts.entry(region.region.clone()).or_default();
                it.shard_count = it.shard_count.max(*highest);
                *highest = it.shard_count;
            }
        }
        let mut lines = progress(&status);
        let polls = |line: &String| self.polls.get(line).map_or(1, |it| it.saturating_add(1));
        self.polls = lines.iter().skip(1).map(|line| (line.clone(), polls(line))).collect();
        lines.retain(|line| self.polls.get(line).is_none_or(|polls| STEADY_POLLS <= *polls));
        lines
    }
}

fn details(region: &v1::RegionSplit, status: &v1::GetSplitResponse) -> Vec<String> {
    let waiting = |reason: &str| format!("waiting  {}: {reason}", region.region);
    let Some(progress) = &region.progress else {
        return vec![waiting(&format!("no report: {}", region.error))];
    };
    if (progress.round, progress.wanted_count) < (status.round, status.wanted_count) {
        let is_cancelled = progress.round < status.round && SplitDecision::cancels(status.round);
        let news = if is_cancelled { "cancellation" } else { "split" };
        return vec![waiting(&format!("it has not heard of the {news} yet"))];
    }
    let line = |it: &v1::ShardSplit| {
        if !it.waits_for.is_empty() {
            return Some(waiting(&it.waits_for));
        }
        let steps = it.copied_bytes.saturating_mul(PROGRESS_STEPS).checked_div(it.total_bytes)?;
        let percent = steps.min(PROGRESS_STEPS) * 100 / PROGRESS_STEPS;
        (it.phase() == v1::SplitPhase::Preparing)
            .then(|| format!("copying  {}: shard {}, {percent}%", region.region, it.shard))
    };
    let mut lines = Vec::from_iter(progress.shards.iter().filter_map(line));
    lines.sort();
    lines.dedup();
    lines
}
