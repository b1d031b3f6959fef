//! `ctl status`: a summary of nodes, shards, regions, links and backups.
//!
//! Not here: what counts as a problem (`tombolo-health`).

use crate::backup::status::{RegionBackupsJson, summarize};
use crate::ctl::encryption::{self, NodeKeys};
use crate::ctl::region::{RegionJson, print_regions};
use crate::ctl::{LinkJson, placement, shards};
use crate::exit::Failure;
use crate::output::{Format, MessageJson, json, label, show_seconds, table, table_with_optional};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::Write;
use tombolo_client::{Client, Code, Error, proto as v1};
use tombolo_health::show::counted;
use tombolo_health::{
    Facts, PlacementFacts, is_encrypted, is_warning, lacks_leader, show::show_offset,
};
use tombolo_text::{Warning, printable};

#[derive(Default)]
pub(crate) struct Status {
    cluster: v1::GetClusterResponse,
    nodes: Vec<v1::Node>,
    shards: Vec<v1::Shard>,
    regions: Vec<v1::Region>,
    links: Vec<v1::Link>,
    unreachable: Vec<String>,
    /// Missing if the server does not have the call. A failure is listed as a problem, so that the rest of the
    /// status is still shown.
    overview: Option<Result<v1::GetOverviewResponse, Error>>,
    pub(crate) placement: Option<v1::GetPlacementResponse>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusJson {
    healthy: bool,
    #[serde(flatten)]
    cluster: MessageJson,
    nodes: Vec<MessageJson>,
    shards: Vec<MessageJson>,
    regions: Vec<RegionJson>,
    links: Vec<LinkJson>,
    backups: Vec<RegionBackupsJson>,
    unreachable: Vec<String>,
    problems: Vec<String>,
    warnings: Vec<String>,
}

impl Status {
    pub(crate) async fn read(client: &Client) -> Result<Self, Failure> {
        let admin = client.admin();
        let (cluster, nodes, shards, regions, links, overview, placement) = tokio::try_join!(
            admin.cluster(),
            admin.list_nodes(),
            admin.list_shards(),
            admin.list_regions(),
            admin.list_links(None),
            async { Ok(Box::pin(admin.overview(v1::GetOverviewRequest::default())).await) },
            placement::read(&admin),
        )?;
        let mut unreachable = regions.unreachable;
        unreachable.extend(links.unreachable);
        unreachable.sort();
        unreachable.dedup();
        let (mut regions, links) = (regions.regions, links.links);
        // Unlike the links, the overview knows whether a region answers.
        for seen in overview.iter().flat_map(|it| &it.regions).filter_map(|it| it.region.as_ref()) {
            regions
                .iter_mut()
                .filter(|it| it.name == seen.name)
                .for_each(|it| it.state = seen.state);
        }
        let overview = match overview {
            Err(error) if error.code() == Code::Unimplemented => None,
            reply => Some(reply),
        };
        Ok(Self { cluster, nodes, shards, regions, links, unreachable, overview, placement })
    }

    fn overview(&self) -> Option<&v1::GetOverviewResponse> {
        self.overview.as_ref()?.as_ref().ok()
    }

    /// The server's list, which the console shows too. Without it, what the other replies reveal.
    fn all_problems(&self) -> Vec<v1::Problem> {
        if let Some(overview) = self.overview() {
            return overview.problems.clone();
        }
        let Self { cluster, nodes, shards, regions, links, .. } = self;
        let facts = Facts { region: &cluster.region, nodes, shards, regions, links };
        let placement =
            self.placement.iter().flat_map(|it| PlacementFacts(it).problems(facts.region));
        facts.problems().into_iter().chain(placement).collect()
    }

    fn problems(&self) -> Vec<String> {
        let problems = self.all_problems().into_iter().filter(|it| self.makes_unhealthy(it));
        let error = self.overview.as_ref().and_then(|it| it.as_ref().err());
        let error = error.map(|it| format!("the state of the namespaces is unknown: {it}"));
        problems.map(|it| it.text).chain(error).collect()
    }

    /// Whether a problem counts against this region. Warnings do not. Nor do problems that another region
    /// reports about its own nodes or links: `ctl status` in that region counts them.
    fn makes_unhealthy(&self, problem: &v1::Problem) -> bool {
        let (own, subject) = (&self.cluster.region, problem.subject.clone().unwrap_or_default());
        let is_shared =
            !subject.namespace.is_empty() || tombolo_health::Code::SplitStalled.is_of(problem);
        let is_own =
            self.overview().is_none() || [&problem.reporter_region, &subject.region].contains(&own);
        !is_warning(problem) && (is_own || is_shared)
    }

    /// What will become a problem, or is one in another region.
    fn warnings(&self) -> Vec<String> {
        let warnings = self.all_problems().into_iter().filter(|it| !self.makes_unhealthy(it));
        warnings.map(|it| it.text).collect()
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.problems().is_empty()
    }

    pub(crate) fn print(
        &self,
        format: Format,
        all_shards: bool,
        out: &mut dyn Write,
    ) -> std::io::Result<()> {
        match format {
            Format::Json | Format::Jsonl => json(out, format, &self.json()),
            Format::Table | Format::Raw => self.print_text(all_shards, out),
        }
    }

    fn print_text(&self, all_shards: bool, out: &mut dyn Write) -> std::io::Result<()> {
        let problems = self.problems();
        let summary = match problems.len() {
            0 => "healthy".to_owned(),
            count => counted(count, "problem"),
        };
        let v1::GetClusterResponse { cluster_id, region, version, shard_count, .. } = &self.cluster;
        let shards = counted(shard_count, "shard");
        let title = format!(
            "cluster {cluster_id}, region {region}, {shards}, version {version}: {summary}"
        );
        writeln!(out, "{}", printable(&title))?;
        if let Some(split) = self.overview().and_then(show_split) {
            writeln!(out, "splitting: {}; see `tombolo ctl shards list`", printable(&split))?;
        }
        writeln!(out, "{}\n", printable(&summarize(&self.regions)))?;

        let mut shards_led: BTreeMap<u64, u32> = BTreeMap::new();
        for shard in &self.shards {
            *shards_led.entry(shard.leader_node_id).or_default() += 1;
        }
        let row = |node: &v1::Node| {
            [
                node.node_id.to_string(),
                node.client_address.clone(),
                label(node.state().as_str_name(), "NODE_STATE_"),
                shards_led.get(&node.node_id).copied().unwrap_or(0).to_string(),
                show_seconds(node.last_seen_seconds),
                show_clock(node),
                node.version.clone(),
                node.zone.clone(),
            ]
        };
        let header = ["NODE", "ADDRESS", "STATE", "LEADS", "SEEN", "CLOCK", "VERSION", "ZONE"];
        table_with_optional(out, header, self.nodes.iter().map(row), &["ZONE"])?;

        if self.nodes.iter().any(is_encrypted) {
            writeln!(out)?;
            encryption::print_table(&Vec::from_iter(self.nodes.iter().map(NodeKeys::from)), out)?;
        }

        writeln!(out)?;
        print_regions(&Vec::from_iter(self.regions.iter().map(abridged)), Format::Table, out)?;

        if !self.links.is_empty() {
            writeln!(out)?;
            self.print_links(out)?;
        }

        let shown = |it: &&v1::Shard| all_shards || lacks_leader(it) || !it.problem.is_empty();
        let mut shards = self.shards.iter().filter(shown).peekable();
        if shards.peek().is_some() {
            writeln!(out)?;
            let row = |shard: &v1::Shard| {
                let leader = match shard.leader_node_id {
                    0 => "none".to_owned(),
                    node => node.to_string(),
                };
                let index = |it: u64| if shard.remote { "-".to_owned() } else { it.to_string() };
                [
                    shard.shard.to_string(),
                    leader,
                    shard.term.to_string(),
                    index(shard.commit_index),
                    index(shard.applied_index),
                    shard.problem.clone(),
                ]
            };
            let header = ["SHARD", "LEADER", "TERM", "COMMITTED", "APPLIED", "PROBLEM"];
            table(out, header, shards.map(row))?;
        }

        let mut unreachable = self.unreachable.clone();
        // The problems name the nodes of this region.
        let is_down = |node: &&v1::Node| node.state() != v1::NodeState::Up;
        for node in self.nodes.iter().filter(is_down) {
            let name = format!("{region}-{}", node.node_id);
            unreachable.retain(|other| *other != name);
        }
        if !unreachable.is_empty() {
            writeln!(out, "\nincomplete: no response from {}", printable(&unreachable.join(", ")))?;
        }
        if !problems.is_empty() {
            writeln!(out)?;
            problems.iter().try_for_each(|problem| writeln!(out, "! {}", printable(problem)))?;
        }
        let warnings = self.warnings();
        if !warnings.is_empty() {
            writeln!(out)?;
            warnings
                .iter()
                .try_for_each(|warning| writeln!(out, "{}", Warning::Finding.of(warning)))?;
        }
        Ok(())
    }

    /// Prints one row per peer: the number of links in each phase, and the largest lag.
    fn print_links(&self, out: &mut dyn Write) -> std::io::Result<()> {
        let mut peers: BTreeMap<&str, Vec<&v1::Link>> = BTreeMap::new();
        for link in &self.links {
            peers.entry(&link.peer_region).or_default().push(link);
        }
        let row = |(peer, links): (&&str, &Vec<&v1::Link>)| {
            let mut phases: BTreeMap<String, u32> = BTreeMap::new();
            for link in links {
                *phases.entry(label(link.phase().as_str_name(), "LINK_PHASE_")).or_default() += 1;
            }
            let phases: Vec<_> =
                phases.iter().map(|(phase, count)| format!("{count} {phase}")).collect();
            let lag = links.iter().map(|it| it.lag_seconds).fold(0.0, f64::max);
            let behind: u64 = links.iter().map(|it| it.lag_events).sum();
            let unacked: u64 = links.iter().map(|it| it.unacknowledged_events).sum();
            let error = links.iter().map(|it| it.last_error.as_str()).find(|it| !it.is_empty());
            [
                (*peer).to_owned(),
                phases.join(", "),
                show_seconds(lag),
                behind.to_string(),
                unacked.to_string(),
                error.unwrap_or_default().to_owned(),
            ]
        };
        let header = ["LINKS WITH", "PHASES", "LAG", "BEHIND", "UNACKED", "LAST ERROR"];
        table(out, header, peers.iter().map(row))
    }

    fn json(&self) -> StatusJson {
        let node = |it: &v1::Node| {
            MessageJson::coarse(it).only(
                "nodeId clientAddress httpAddress state lastSeenSeconds version clock \
                 clockOffsetSeconds clockUncertaintySeconds certificateExpireTime zone encryption",
            )
        };
        let shard = |it: &v1::Shard| {
            MessageJson::new(it)
                .only("shard leaderNodeId term commitIndex appliedIndex problem remote")
        };
        let problems = self.problems();
        StatusJson {
            healthy: problems.is_empty(),
            cluster: MessageJson::new(&self.cluster).only("clusterId region version shardCount"),
            nodes: self.nodes.iter().map(node).collect(),
            shards: self.shards.iter().map(shard).collect(),
            regions: self.regions.iter().map(RegionJson::from).collect(),
            links: self.links.iter().map(LinkJson::from).collect(),
            backups: self.regions.iter().map(RegionBackupsJson::from).collect(),
            unreachable: self.unreachable.clone(),
            problems,
            warnings: self.warnings(),
        }
    }
}

/// How far the regions are, if any of them is splitting its shards.
fn show_split(overview: &v1::GetOverviewResponse) -> Option<String> {
    let current = overview.regions.iter().filter(|it| !it.report_outdated);
    let regions = current
        .filter_map(|it| Some((&*it.region.as_ref()?.name, it.report.as_ref()?.split.as_ref()?)));
    regions.clone().any(|(_, it)| !it.finished).then(|| shards::counts(regions))
}

/// A region with few enough addresses for one line. `ctl region list` has all.
fn abridged(region: &v1::Region) -> v1::Region {
    let mut region = region.clone();
    if region.link_addresses.len() > 5 {
        region.link_addresses.truncate(3);
        region.link_addresses.push("…".to_owned());
    }
    region
}

fn show_clock(node: &v1::Node) -> String {
    let offset = show_offset(node.clock_offset_seconds);
    match node.clock() {
        v1::ClockState::Unspecified => "unknown".to_owned(),
        v1::ClockState::Alone => "alone".to_owned(),
        v1::ClockState::Inside => offset,
        v1::ClockState::Undecided => format!("undecided, {offset}"),
        v1::ClockState::Outside => format!("outside, {offset}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, SystemTime};

    #[test]
    fn a_certificate_that_expires_soon_or_cannot_be_loaded_is_reported() {
        let hours = |hours: u64| SystemTime::now() + Duration::from_secs(hours * 3600);
        let expired = SystemTime::now() - Duration::from_secs(1);
        let times = [expired, hours(1), hours(7 * 24 - 1), hours(7 * 24 + 1), hours(30 * 24 + 1)];
        let node = |(number, time): (u64, SystemTime)| v1::Node {
            node_id: number,
            state: v1::NodeState::Up.into(),
            certificate_expire_time: Some(time.into()),
            ..v1::Node::default()
        };
        let outdated = v1::Node {
            node_id: 6,
            state: v1::NodeState::Up.into(),
            certificate_problem: "ca.crt contains no certificate".to_owned(),
            ..v1::Node::default()
        };
        let nodes = (1..).zip(times).map(node).chain([outdated]).collect();
        let status = Status {
            cluster: v1::GetClusterResponse::default(),
            nodes,
            shards: vec![],
            regions: vec![],
            links: vec![],
            ..Status::default()
        };
        let problems = [
            "node 6 uses its previous certificate, because it cannot load the changed files: \
             ca.crt contains no certificate",
            "the certificate of node 1 has expired; renew it",
            "the certificate of node 2 expires within a day; renew it",
            "the certificate of node 3 expires in 6 days; renew it",
        ];
        assert_eq!(status.problems(), problems);
        let json = status.json();
        assert_eq!(json.warnings, ["the certificate of node 4 expires in 7 days; renew it"]);
        let mut text = Vec::new();
        status.print_text(false, &mut text).unwrap();
        assert!(
            String::from_utf8(text)
                .unwrap()
                .ends_with(&format!("\nwarning: {}\n", json.warnings[0]))
        );
    }

    #[test]
    fn texts_of_users_and_nodes_are_escaped() {
        let text = || "a\x1b[2J\nb".to_owned();
        let failed = Some(v1::FailedBackup { problem: text(), ..Default::default() });
        let backups = Some(v1::RegionBackups { failed, ..Default::default() });
        let status = Status {
            cluster: v1::GetClusterResponse { cluster_id: text(), ..Default::default() },
            nodes: vec![v1::Node { certificate_problem: text(), ..Default::default() }],
            shards: vec![v1::Shard { problem: text(), ..Default::default() }],
            regions: vec![v1::Region { backups, ..Default::default() }],
            links: vec![v1::Link { last_error: text(), ..Default::default() }],
            overview: None,
            placement: None,
            unreachable: vec![text()],
        };
        let mut printed = Vec::new();
        status.print_text(true, &mut printed).unwrap();
        let printed = String::from_utf8(printed).unwrap();
        assert_eq!(printed.matches(r"a\x1b[2J\nb").count(), 7, "{printed}");
        assert!(!printed.contains('\x1b'), "{printed}");
    }

    #[test]
    fn only_the_list_of_the_server_is_shown_if_it_has_one() {
        let link = v1::Link {
            peer_region: "eu".to_owned(),
            send_stall_seconds: 12.0,
            ..Default::default()
        };
        let cluster = v1::GetClusterResponse { region: "us".to_owned(), ..Default::default() };
        let mut status = Status { cluster, links: vec![link], ..Status::default() };
        let stall = "replication from us to eu has a backlog, and has made no progress for 12.0s: see \
                     `tombolo ctl link list` in eu";
        assert_eq!(status.problems(), [stall]);

        let problem = |text: &str, severity: v1::Severity| v1::Problem {
            text: text.to_owned(),
            severity: severity.into(),
            reporter_region: if text == "elsewhere" { "eu" } else { "us" }.to_owned(),
            ..Default::default()
        };
        let problems = vec![
            problem("paused", v1::Severity::Error),
            problem("soon", v1::Severity::Warning),
            problem("elsewhere", v1::Severity::Error),
        ];
        status.overview = Some(Ok(v1::GetOverviewResponse { problems, ..Default::default() }));
        assert_eq!(status.problems(), ["paused"]);
        assert_eq!(status.warnings(), ["soon", "elsewhere"]);
    }

    #[test]
    fn another_cluster_key_is_a_problem() {
        let (up, active) = (v1::NodeState::Up.into(), v1::RegionState::Up.into());
        let node = |node_id, other_cluster_key| v1::Node {
            node_id,
            state: up,
            other_cluster_key,
            ..v1::Node::default()
        };
        let region = |name: &str, other_cluster_key| v1::Region {
            name: name.to_owned(),
            state: active,
            other_cluster_key,
            ..v1::Region::default()
        };
        let cluster =
            v1::GetClusterResponse { node_id: 1, region: "us".to_owned(), ..Default::default() };
        let status = Status {
            cluster,
            nodes: vec![node(1, false), node(2, true), node(3, false)],
            shards: vec![],
            regions: vec![region("us", false), region("eu", true)],
            links: vec![],
            ..Status::default()
        };
        let effect = "so they reject each other's session tokens; configure the same \
                      `cluster_key_file` on all nodes of all regions";
        let problems = [
            format!("node 2 and nodes 1 and 3 have different cluster keys, {effect}"),
            format!("region eu has another cluster key than region us, {effect}"),
        ];
        assert_eq!(status.problems(), problems);
    }

    #[test]
    fn a_region_without_access_control_is_a_problem() {
        let region = v1::Region {
            name: "ap".to_owned(),
            state: v1::RegionState::Up.into(),
            membership: v1::Membership::Active.into(),
            lacks_access_control: true,
            ..v1::Region::default()
        };
        let status = Status {
            cluster: v1::GetClusterResponse::default(),
            nodes: vec![],
            shards: vec![],
            regions: vec![region],
            links: vec![],
            ..Status::default()
        };
        let problems = status.problems();
        let is_reported = |it: &String| it.starts_with("everyone who reaches region ap may");
        assert!(problems.iter().any(is_reported), "{problems:?}");
    }

    #[test]
    fn a_node_without_access_control_is_a_problem_if_others_have_it() {
        let problems = |access_control: [Option<bool>; 3]| {
            let node = |(node_id, access_control)| v1::Node {
                node_id,
                state: v1::NodeState::Up.into(),
                access_control,
                ..v1::Node::default()
            };
            let status = Status {
                cluster: v1::GetClusterResponse::default(),
                nodes: (1..).zip(access_control).map(node).collect(),
                shards: vec![],
                regions: vec![],
                links: vec![],
                ..Status::default()
            };
            status.problems()
        };
        let [on, off] = [true, false].map(Some);
        for harmless in [[on; 3], [off; 3], [off, None, None]] {
            assert!(problems(harmless).is_empty());
        }
        let one = problems([on, off, on]);
        assert!(one[0].starts_with("everyone who reaches node 2 may"), "{one:?}");
        let two = problems([off, off, on]);
        assert!(two[0].starts_with("everyone who reaches nodes 1 and 2 may"), "{two:?}");
    }

    #[test]
    fn a_clock_is_shown_with_its_offset_and_state() {
        let show = |clock: v1::ClockState, clock_offset_seconds| {
            let clock = clock.into();
            show_clock(&v1::Node { clock, clock_offset_seconds, ..v1::Node::default() })
        };
        assert_eq!(show(v1::ClockState::Inside, 0.000_42), "+0.4ms");
        assert_eq!(show(v1::ClockState::Inside, -0.0123), "-12.3ms");
        assert_eq!(show(v1::ClockState::Outside, 28_800.2), "outside, +8h");
        assert_eq!(show(v1::ClockState::Outside, -28_800.2), "outside, -8h");
        assert_eq!(show(v1::ClockState::Undecided, 2.5), "undecided, +2500.0ms");
        assert_eq!(show(v1::ClockState::Alone, 0.0), "alone");
        assert_eq!(show(v1::ClockState::Unspecified, 0.0), "unknown");
    }
}
