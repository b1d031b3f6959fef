//! The states that are brief or rare in a cluster. `tests/policies` brings about the others.

use super::*;

fn regions(eu: RegionState, membership: Membership) -> [v1::Region; 2] {
    let region = |name: &str, state: RegionState, membership: Membership| v1::Region {
        name: name.to_owned(),
        local: name == "us",
        state: state.into(),
        membership: membership.into(),
        ..Default::default()
    };
    [region("us", RegionState::Up, Membership::Active), region("eu", eu, membership)]
}

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|&it| it.to_owned()).collect()
}

fn facts(regions: &[v1::Region]) -> NamespaceFacts<'_> {
    let holders = set(&["us", "eu"]);
    NamespaceFacts { name: "seats", regions, holders, is_authenticated: true, ..Default::default() }
}

#[track_caller]
fn only(facts: &NamespaceFacts<'_>, code: Code, remedy: &str) -> Problem {
    let [problem] = <[Problem; 1]>::try_from(facts.problems()).unwrap();
    let advice = problem.text.split_once("; ").unwrap().1;
    assert!(code.is_of(&problem) && advice.contains(remedy), "{problem:?}");
    problem
}

#[test]
fn a_missing_file_and_an_unreadable_policy_have_a_remedy() {
    let regions = regions(RegionState::Up, Membership::Active);
    assert_eq!(facts(&regions).problems(), []);
    for (lacks_schema, flag) in [(true, "--schema FILE"), (false, "--merge FILE")] {
        let fault = NamespaceFaults { lacks_schema, lacks_module: true, ..Default::default() };
        only(
            &NamespaceFacts { faults: vec![&fault], ..facts(&regions) },
            Code::AttachmentMissing,
            flag,
        );
    }
    let unreadable = NamespaceFacts { is_authenticated: false, ..facts(&regions) };
    only(&unreadable, Code::PolicyUnreadable, "cluster key");
}

#[test]
fn a_move_or_a_copy_is_a_warning_until_it_lasts() {
    let regions = regions(RegionState::Up, Membership::Active);
    let copy = NamespaceFaults { incomplete: true, ..Default::default() };
    let endless = NamespaceFaults { may_have_lost_own_writes: true, ..copy.clone() };
    for (fault, code, remedy) in [
        (NamespaceFaults { closed: true, ..Default::default() }, Code::HomeMoving, "wait"),
        (copy, Code::NamespaceSeeding, "use another holder"),
        (endless, Code::NamespaceSeeding, "region recover us"),
    ] {
        let mut problem =
            only(&NamespaceFacts { faults: vec![&fault], ..facts(&regions) }, code, remedy);
        for (age, severity) in [(PATIENCE / 2, Severity::Warning), (PATIENCE, Severity::Error)] {
            escalate(&mut problem, age);
            assert_eq!(problem.severity(), severity);
        }
    }
}

#[test]
fn the_remedy_for_a_home_depends_on_the_policy() {
    let slow = regions(RegionState::Degraded, Membership::Active);
    let homed = NamespaceFacts { homes: set(&["eu"]), ..facts(&slow) };
    assert_eq!(homed.problems(), []);
    let removed = regions(RegionState::Unreachable, Membership::Removed);
    let gone = NamespaceFacts { regions: &removed, ..homed.clone() };
    for (facts, remedy) in [
        (NamespaceFacts { holders: set(&["us"]), ..homed.clone() }, "failover seats`"),
        (NamespaceFacts { uninformed: set(&["eu"]), ..homed }, "restore eu"),
        (NamespaceFacts { homes: set(&["us", "eu"]), ..gone.clone() }, "seats --from eu`"),
        (NamespaceFacts { fails_over: true, ..gone.clone() }, "fence the lost holders"),
    ] {
        only(&facts, Code::HomeUnavailable, remedy);
    }
    for holders in [set(&["eu"]), set(&[])] {
        only(&NamespaceFacts { holders, ..gone.clone() }, Code::NamespaceNoHolder, "backup");
    }
}

#[test]
fn a_namespace_is_concerned_by_what_stops_its_holders() {
    let is_shown = |code: Code, region: &str, namespace: &str| {
        let (region, namespace) = (region.to_owned(), namespace.to_owned());
        let subject = ProblemSubject { region, namespace, ..Default::default() };
        concerns(&code.problem(subject, String::new()), "seats", |it| it == "eu")
    };
    assert!(is_shown(Code::DiskLow, "eu", "") && is_shown(Code::QuotaFull, "eu", "seats"));
    assert!(!is_shown(Code::DiskLow, "us", "") && !is_shown(Code::QuotaFull, "eu", "carts"));
    assert!(!is_shown(Code::BackupFailed, "eu", ""));
}

#[test]
fn a_fence_that_leaves_one_copy_is_a_problem_of_the_region_or_else_of_the_namespace() {
    let of_region = |regions: &[v1::Region]| {
        let problems = crate::Facts { regions, ..Default::default() }.problems();
        problems.iter().any(|problem| Code::SingleCopy.is_of(problem))
    };
    let two = regions(RegionState::Unreachable, Membership::Fenced);
    assert!(of_region(&two) && facts(&two).problems().is_empty());
    assert!(!of_region(&regions(RegionState::Unreachable, Membership::Removed)));

    let third = v1::Region { name: "ap".to_owned(), local: false, ..two[0].clone() };
    let three = [&two[..], &[third]].concat();
    assert!(!of_region(&three));
    only(&facts(&three), Code::SingleCopy, "back it up");
    assert_eq!(
        NamespaceFacts { holders: set(&["us", "eu", "ap"]), ..facts(&three) }.problems(),
        []
    );
}
