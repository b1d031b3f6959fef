//! Clusters whose regions are healthy themselves, with some cut pairs. The first region is contacted.

use tombolo_health::Facts;

use super::*;

type Cut<'a> = &'a dyn Fn(&str, &str) -> bool;

fn rows(names: &[&str], viewer: &str, is_cut: Cut<'_>) -> Vec<pb::Region> {
    let row = |name: &&str| {
        let is_cut = *name != viewer && (is_cut(viewer, name) || is_cut(name, viewer));
        let state = if is_cut { pb::RegionState::Unreachable } else { pb::RegionState::Up };
        let (name, local) = ((*name).to_owned(), *name == viewer);
        pb::Region { name, local, state: state.into(), ..Default::default() }
    };
    names.iter().map(row).collect()
}

fn summary(region: &str, regions: &[pb::Region]) -> Summary {
    let peer = |it: &pb::Region| {
        let is_silent = it.state() == pb::RegionState::Unreachable;
        let state = if is_silent { pb::LinkState::Down } else { pb::LinkState::Streaming };
        let (region, state) = (it.name.clone(), state.into());
        internal::PeerSummary { region, state, is_silent, ..Default::default() }
    };
    Summary {
        report: pb::RegionReport { node_count: 3, ..Default::default() },
        problems: Facts { region, regions, ..Facts::default() }.problems(),
        peers: regions.iter().filter(|it| !it.local).map(peer).collect(),
    }
}

fn sources(names: &[&str], is_cut: Cut<'_>) -> Vec<Source> {
    let reaches = |a: &str, b: &str| a == b || !(is_cut(a, b) || is_cut(b, a));
    let source = |region: pb::Region| {
        let name = region.name.as_str();
        let via = names.iter().find(|via| reaches(names[0], via) && reaches(via, name));
        let summary = via.map(|_| summary(name, &rows(names, name, is_cut)));
        let via = via.filter(|via| **via != names[0]).map(|via| (*via).to_owned());
        Source { summary, via: via.unwrap_or_default(), region, ..Source::default() }
    };
    rows(names, names[0], is_cut).into_iter().map(source).collect()
}

fn overview(names: &[&str], is_cut: Cut<'_>) -> pb::GetOverviewResponse {
    response(sources(names, is_cut), SystemTime::now())
}

fn texts(overview: &pb::GetOverviewResponse) -> Vec<&str> {
    overview.problems.iter().map(|it| it.text.as_str()).collect()
}

fn count_links(overview: &pb::GetOverviewResponse, state: pb::LinkState) -> usize {
    overview.links.iter().filter(|link| link.state() == state).count()
}

const THREE: &[&str] = &["us", "eu", "ap"];
const TEN: &[&str] = &["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];

#[test]
fn a_healthy_cluster_has_a_link_for_each_direction() {
    let overview = overview(TEN, &|_, _| false);
    assert_eq!(overview.summary, "All 10 regions and 30 nodes are healthy.");
    assert_eq!((overview.healthy, count_links(&overview, pb::LinkState::Streaming)), (true, 90));
}

#[test]
fn an_isolated_region_is_one_problem() {
    let overview = overview(TEN, &|a, _| a == "e");
    assert_eq!(overview.summary, "Region e is unreachable.");
    assert_eq!((overview.problems.len(), count_links(&overview, pb::LinkState::Down)), (1, 18));
}

#[test]
fn a_cut_pair_is_one_problem() {
    let others = overview(THREE, &|a, b| (a, b) == ("eu", "ap"));
    assert_eq!(texts(&others), ["the link between regions ap and eu is down"]);
    let own = overview(THREE, &|a, b| (a, b) == ("us", "eu"));
    assert_eq!(texts(&own), ["region eu is unreachable"]);
    assert_eq!(count_links(&own, pb::LinkState::Down), 2);
}

#[test]
fn a_pause_replaces_what_its_two_regions_see_of_it() {
    let mut sources = sources(THREE, &|_, _| false);
    let mut add = |source: usize, code: Code, region: &str, peer: &str| {
        let (region, peer_region) = (region.to_owned(), peer.to_owned());
        let subject = pb::ProblemSubject { region, peer_region, ..Default::default() };
        let problem = code.problem(subject, code.as_str().to_owned());
        let problem = pb::Problem { reporter_region: THREE[source].to_owned(), ..problem };
        sources[source].summary.as_mut().unwrap().problems.push(problem);
    };
    add(0, Code::RegionDegraded, "eu", "");
    add(0, Code::LinkStalled, "us", "eu");
    add(1, Code::RegionDegraded, "us", "");
    add(1, Code::LinkPaused, "us", "eu");
    assert_eq!(texts(&response(sources, SystemTime::now())), ["LINK_PAUSED"]);
}

#[test]
fn an_isolated_region_does_not_guess_the_links_of_others() {
    let overview = overview(THREE, &|a, _| a == "us");
    assert_eq!(overview.summary, "Region eu is unreachable (and 1 more problem).");
    assert_eq!(count_links(&overview, pb::LinkState::Unspecified), 2);
}

#[test]
fn problems_of_other_regions_name_their_region_until_the_report_is_outdated() {
    let with_age = |seconds| {
        let mut sources = sources(THREE, &|_, _| false);
        let nodes = &[pb::Node {
            node_id: 2,
            state: pb::NodeState::Unreachable.into(),
            ..Default::default()
        }];
        let facts = Facts { region: "eu", nodes, ..Facts::default() };
        sources[1].summary.as_mut().unwrap().problems = facts.problems();
        sources[1].age = Duration::from_secs(seconds);
        response(sources, SystemTime::now())
    };
    assert_eq!(with_age(1).summary, "In region eu, node 2 is unreachable.");
    let later = with_age(60);
    assert!(later.problems.is_empty() && later.regions[1].report_outdated);
    assert_eq!(later.summary, "No problem is known, but not all regions have reported.");
}
