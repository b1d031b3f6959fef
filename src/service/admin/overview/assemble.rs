//! Merges the summaries of all regions into one list of problems, one of links, and one sentence.

#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    time::{Duration, SystemTime},
};

use tombolo_edge::convert::to_millis;
use tombolo_health::{Code, is_warning, show::counted};
use tombolo_proto::{internal::v1 as internal, v1 as pb};

use super::{summary::Summary, timestamp};

/// Older reports are shown, but not used.
pub(super) const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// What the contacted node knows about one region.
#[derive(Debug, Default)]
pub(super) struct Source {
    /// As the contacted region sees it.
    pub(super) region: pb::Region,
    pub(super) summary: Option<Summary>,
    /// Of the summary.
    pub(super) age: Duration,
    /// The third region that has passed the summary on, if any.
    pub(super) via: String,
    /// Why the last call has failed, if it has.
    pub(super) error: String,
}

impl Source {
    /// The summary, unless it is outdated.
    fn current(&self) -> Option<&Summary> {
        let is_current = self.region.local || (self.is_member() && self.age <= REPORT_LIFETIME);
        self.summary.as_ref().filter(|_| is_current)
    }

    fn is_member(&self) -> bool {
        !matches!(self.region.membership(), pb::Membership::Fenced | pb::Membership::Removed)
    }

    /// What the region currently knows about its links with another one.
    fn view_of(&self, other: &Self) -> Option<&internal::PeerSummary> {
        self.current()?.peers.iter().find(|peer| peer.region == other.region.name)
    }

    fn into_overview(self) -> pb::RegionOverview {
        let has_report = self.summary.is_some();
        let report_error = if self.error.is_empty() && self.is_member() && self.current().is_none()
        {
            "it has not answered yet".to_owned()
        } else {
            self.error.clone()
        };
        // A third region that once passed a report on may have lost the region, too.
        let via_region = self.current().map(|_| self.via.clone()).unwrap_or_default();
        pb::RegionOverview {
            report_outdated: has_report && self.current().is_none(),
            report_age_seconds: if has_report { self.age.as_secs_f64() } else { 0.0 },
            region: Some(self.region),
            report: self.summary.map(|summary| summary.report),
            via_region,
            report_error,
        }
    }
}

/// The parts of the response that follow from the regions.
pub(super) fn response(sources: Vec<Source>, now: SystemTime) -> pb::GetOverviewResponse {
    let members = Vec::from_iter(sources.iter().filter(|it| it.is_member()));
    let mut links = Vec::new();
    for from in &members {
        let others = members.iter().filter(|to| to.region.name != from.region.name);
        links.extend(others.map(|to| link(from, to, now)));
    }
    let problems = problems(&sources);
    pb::GetOverviewResponse {
        healthy: problems.iter().all(is_warning),
        summary: sentence(&members, &problems),
        problems,
        links,
        regions: sources.into_iter().map(Source::into_overview).collect(),
        ..Default::default()
    }
}

fn link(from: &Source, to: &Source, now: SystemTime) -> pb::RegionLink {
    let (sender, receiver) = (from.view_of(to), to.view_of(from));
    let ages = [sender.map(|_| from.age), receiver.map(|_| to.age)];
    let mut link = pb::RegionLink {
        from_region: from.region.name.clone(),
        to_region: to.region.name.clone(),
        state: receiver.map_or(0, |it| it.state),
        last_error: receiver.map(|it| it.last_error.clone()).unwrap_or_default(),
        lag_seconds: sender.and_then(|it| it.lag_seconds),
        unacknowledged_events: sender.and_then(|it| it.unacknowledged_events),
        unacknowledged_bytes: sender.and_then(|it| it.unacknowledged_bytes),
        age_seconds: ages.into_iter().flatten().max().unwrap_or_default().as_secs_f64(),
        since_time: None,
        bytes_per_second: sender.map_or(0.0, |it| it.bytes_per_second),
        round_trip_seconds: sender.map_or(0.0, |it| it.round_trip_seconds),
        catch_up_seconds: sender.map_or(0.0, |it| it.catch_up_seconds),
    };
    let mut since_ms = receiver.and_then(|it| it.since_ms);
    let seems_fine = matches!(link.state(), pb::LinkState::Streaming | pb::LinkState::Unspecified);
    match sender {
        Some(sender) if sender.is_silent => {
            link.set_state(pb::LinkState::Down);
            since_ms = since_ms.into_iter().chain(sender.since_ms).min();
            if link.last_error.is_empty() {
                link.last_error.clone_from(&sender.last_error);
            }
        }
        Some(sender) if sender.send_stall_seconds > 0.0 && seems_fine => {
            link.set_state(pb::LinkState::Stalled);
            let stall = Duration::try_from_secs_f64(sender.send_stall_seconds).unwrap_or_default();
            since_ms = now.checked_sub(stall.saturating_add(from.age)).map(to_millis);
        }
        Some(_) | None => {}
    }
    pb::RegionLink { since_time: since_ms.map(timestamp), ..link }
}

/// The problems of all current summaries, each only once.
fn problems(sources: &[Source]) -> Vec<pb::Problem> {
    let all = sources.iter().filter_map(Source::current).flat_map(|summary| &summary.problems);
    let pauses = &Vec::from_iter(all.filter(|it| Code::LinkPaused.is_of(it)));
    let seen_by = |local: bool| {
        let summaries = sources.iter().filter(move |it| it.region.local == local);
        let problems = summaries.filter_map(Source::current).flat_map(|summary| &summary.problems);
        problems.filter(move |it| !pauses.iter().any(|pause| follows_from(it, pause)))
    };
    let mut problems = Vec::from_iter(seen_by(true).cloned());
    // What a region says about itself explains what others see of it.
    let (own, of_others): (Vec<_>, Vec<_>) =
        seen_by(false).partition(|it| region_of(it) == it.reporter_region);
    for problem in own.into_iter().chain(of_others) {
        let is_known = |new: &pb::Problem| {
            problems.iter().any(|it| (&it.code, &it.subject) == (&new.code, &new.subject))
        };
        let new = restate(problem, &problems, sources).filter(|new| !is_known(new));
        problems.extend(new);
    }
    problems.sort_by_key(|it| (Reverse(it.severity), it.since_time.map(|time| time.seconds)));
    problems
}

/// Whether a problem is how one of the two regions sees a paused link.
fn follows_from(problem: &pb::Problem, pause: &pb::Problem) -> bool {
    let (sender, receiver) = (region_of(pause), pause.reporter_region.as_str());
    let view = (problem.reporter_region.as_str(), region_of(problem));
    let is_degraded = Code::RegionDegraded.is_of(problem);
    (Code::LinkStalled.is_of(problem) && problem.subject == pause.subject)
        || (view == (receiver, sender) && (is_degraded || Code::RegionUnreachable.is_of(problem)))
        || (view == (sender, receiver) && is_degraded)
}

/// The problem of another region's summary, as the contacted region tells it; `None` if it follows
/// from a problem that is already `listed`.
fn restate(
    problem: &pb::Problem,
    listed: &[pb::Problem],
    sources: &[Source],
) -> Option<pb::Problem> {
    let (reporter, region) = (problem.reporter_region.as_str(), region_of(problem));
    let has =
        |code: Code, name: &str| listed.iter().any(|it| code.is_of(it) && region_of(it) == name);
    let is_unreachable = |name| has(Code::RegionUnreachable, name);
    let is_unwell = |name| is_unreachable(name) || has(Code::RegionDegraded, name);
    if Code::RegionUnreachable.is_of(problem) {
        let source = sources.iter().find(|it| it.region.name == region)?;
        let is_heard = source.current().is_some() && !source.via.is_empty();
        let is_explained = match source.region.local {
            true => is_unreachable(reporter),
            false => is_unreachable(region) && !is_heard,
        };
        return (!is_explained && source.is_member()).then(|| link_down(problem));
    }
    if Code::RegionDegraded.is_of(problem) && (is_unwell(region) || is_unwell(reporter)) {
        return None;
    }
    let text = &problem.text;
    let is_of_link = problem.subject.as_ref().is_some_and(|it| !it.peer_region.is_empty());
    let text = if is_of_link || names_region(text, reporter) {
        text.clone()
    } else if region == reporter {
        format!("in region {reporter}, {text}")
    } else {
        format!("as seen from region {reporter}, {text}")
    };
    Some(pb::Problem { text, ..problem.clone() })
}

/// Turns another region's view that a region is unreachable into a problem of the pair.
fn link_down(problem: &pb::Problem) -> pb::Problem {
    let mut pair = [problem.reporter_region.clone(), region_of(problem).to_owned()];
    pair.sort();
    let [region, peer_region] = pair;
    let text = format!("the link between regions {region} and {peer_region} is down");
    pb::Problem {
        since_time: problem.since_time,
        reporter_region: problem.reporter_region.clone(),
        ..Code::LinkDown
            .problem(pb::ProblemSubject { region, peer_region, ..Default::default() }, text)
    }
}

fn region_of(problem: &pb::Problem) -> &str {
    problem.subject.as_ref().map_or("", |subject| &subject.region)
}

fn names_region(text: &str, name: &str) -> bool {
    text.contains(&format!("region {name} ")) || text.contains(&format!("region {name},"))
}

/// The state of the cluster, or its worst problem.
fn sentence(members: &[&Source], problems: &[pb::Problem]) -> String {
    let errors = Vec::from_iter(problems.iter().filter(|it| !is_warning(it)));
    let Some(worst) = errors.first() else {
        return match problems.len() {
            0 => format!("{}.", all_healthy(members)),
            warnings => format!("{}, with {}.", all_healthy(members), counted(warnings, "warning")),
        };
    };
    let region = region_of(worst);
    let (text, told) = if Code::ShardNoLeader.is_of(worst) {
        let same = errors.iter().filter(|it| it.code == worst.code && region_of(it) == region);
        let shards = same.count();
        (format!("region {region} has no leader for {}", counted(shards, "shard")), shards)
    } else {
        // The advice follows a semicolon.
        (worst.text.split("; ").next().unwrap_or_default().to_owned(), 1)
    };
    let mut letters = text.chars();
    let text =
        String::from_iter(letters.next().map(|it| it.to_ascii_uppercase())) + letters.as_str();
    match errors.len() - told {
        0 => format!("{text}."),
        more => format!("{text} (and {}).", counted(more, "more problem")),
    }
}

fn all_healthy(members: &[&Source]) -> String {
    let nodes = members.iter().map(|it| Some(u64::from(it.current()?.report.node_count)));
    match (members.len(), nodes.sum::<Option<u64>>()) {
        (1, Some(1)) => "The node is healthy".to_owned(),
        (1, Some(nodes)) => format!("The region and its {nodes} nodes are healthy"),
        (2, Some(nodes)) => format!("Both regions and all {nodes} nodes are healthy"),
        (regions, Some(nodes)) => format!("All {regions} regions and {nodes} nodes are healthy"),
        (_, None) => "No problem is known, but not all regions have reported".to_owned(),
    }
}
