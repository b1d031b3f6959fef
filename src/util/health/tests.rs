//! Codes, severities and subjects. The tests of `ctl status` check the texts.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use tombolo_proto::v1::{self, Severity};

use crate::{Code, Facts};

#[test]
fn every_code_is_documented_and_has_a_page() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let protocol = std::fs::read_to_string(root.join("proto/tombolo/v1/overview.proto")).unwrap();
    for code in Code::ALL {
        assert!(protocol.contains(code.as_str()), "{code:?}");
        assert!(root.join(code.runbook()).is_file(), "{}", code.runbook());
    }
}

#[test]
fn a_problem_has_a_code_a_severity_and_a_subject() {
    let in_days = |days: u64| Some((SystemTime::now() + Duration::from_secs(days * 86_400)).into());
    let node = |node_id, state: v1::NodeState| v1::Node {
        node_id,
        state: state.into(),
        ..v1::Node::default()
    };
    let nodes = [
        v1::Node { certificate_expire_time: in_days(20), ..node(1, v1::NodeState::Up) },
        v1::Node { drained: true, ..node(2, v1::NodeState::NotReady) },
        v1::Node { drained: true, ..node(3, v1::NodeState::Unreachable) },
    ];
    let region = |name: &str, membership: v1::Membership| v1::Region {
        name: name.to_owned(),
        state: v1::RegionState::Unreachable.into(),
        membership: membership.into(),
        ..v1::Region::default()
    };
    let regions = [
        region("eu", v1::Membership::Active),
        region("ap", v1::Membership::Fenced),
        region("sa", v1::Membership::Removed),
    ];
    let link = v1::Link {
        peer_region: "eu".to_owned(),
        receive_stall_seconds: 12.0,
        ..Default::default()
    };
    let facts = Facts {
        region: "us",
        nodes: &nodes,
        shards: &[v1::Shard::default()],
        regions: &regions,
        links: &[link],
    };

    let problems = facts.problems();
    let found = problems.iter().map(|it| {
        let v1::ProblemSubject { region, node_id, shard, peer_region, .. } =
            it.subject.as_ref().unwrap();
        (&*it.code, it.severity(), &**region, *node_id, *shard, &**peer_region)
    });
    let expected = [
        ("NODE_DRAINED", Severity::Error, "us", 2, None, ""),
        ("NODE_UNREACHABLE", Severity::Error, "us", 3, None, ""),
        ("SHARD_NO_LEADER", Severity::Critical, "us", 0, Some(0), ""),
        ("REGION_UNREACHABLE", Severity::Critical, "eu", 0, None, ""),
        ("REGION_FENCED", Severity::Error, "ap", 0, None, ""),
        ("LINK_STALLED", Severity::Error, "eu", 0, None, "us"),
        ("CERTIFICATE_EXPIRING", Severity::Warning, "us", 1, None, ""),
    ];
    assert_eq!(found.collect::<Vec<_>>(), expected);
    assert!(problems.iter().all(|it| it.reporter_region == "us"));
}

#[test]
fn failing_tasks_are_one_problem_unless_the_disk_is_full() {
    let problems = |low_disk_free_bytes| {
        let node = v1::Node {
            node_id: 2,
            state: v1::NodeState::Up.into(),
            failing_tasks: vec!["cleanup".to_owned(), "disk".to_owned()],
            low_disk_free_bytes,
            ..v1::Node::default()
        };
        Facts { nodes: &[node], ..Facts::default() }.problems()
    };
    let text =
        "the background tasks `cleanup` and `disk` of node 2 keep failing; see `tombolo ctl tasks`";
    assert!(problems(None).iter().map(|it| (&*it.code, &*it.text)).eq([("TASK_FAILING", text)]));
    assert!(problems(Some(0)).iter().map(|it| &it.code).eq(["DISK_LOW"]));
}
