//! The planner: what it refuses, how it splits a change, and when a change must wait.

use super::*;
use crate::{
    catalog::Region,
    members::{Member, MemberState},
    record::Rule,
};

const YES: Consent = Consent { erase: true, move_home: true, drop_indexes: true };
const ALL: [RegionId; 4] = [US, EU, AP, SA];

/// The catalog of four regions with two shards.
struct Cluster {
    namespace: Namespace,
    present: NamespacePolicy,
    regions: Vec<Region>,
    labels: BTreeMap<RegionId, Labels>,
    progress: BTreeMap<RegionId, Progress>,
}

impl Cluster {
    /// A namespace whose first version every region has published.
    fn new(first: &Wanted) -> Self {
        let region = |(id, name): (_, &str)| Region::new(id, name.to_owned(), Vec::new());
        let mut cluster = Self {
            namespace: namespace(),
            present: NamespacePolicy::initial(&namespace()),
            regions: ALL.into_iter().zip(["us", "eu", "ap", "sa"]).map(region).collect(),
            labels: BTreeMap::new(),
            progress: BTreeMap::new(),
        };
        let version = cluster.planner().first_version(first, author(US)).unwrap();
        cluster.present = NamespacePolicy::new(version, None);
        cluster.finish(&ALL);
        cluster
    }

    fn planner(&self) -> Planner<'_> {
        let Self { namespace, present, regions, labels, progress } = self;
        Planner { namespace, present, regions, labels, progress, tree: ShardTree::new(2) }
    }

    /// These regions have carried out the present policy.
    fn finish(&mut self, regions: &[RegionId]) {
        for &region in regions {
            let holds = self.present.version.holds(region);
            let shard =
                published(self.present.stamp(), if holds { Stage::Holding } else { Stage::Absent });
            self.progress.insert(region, progress(region, &[shard.clone(), shard]));
        }
    }

    /// The second shard of a region.
    fn shard(&mut self, region: RegionId) -> &mut ShardProgress {
        self.progress.get_mut(&region).unwrap().shards.get_mut(&ShardId(1)).unwrap()
    }

    fn decide(&mut self, region: RegionId, state: MemberState) {
        self.regions[usize::from(region.0) - 1].decided = Some(Member { incarnation: 1, state });
    }

    /// Takes the first step towards a policy.
    fn apply(&mut self, wanted: &Wanted) -> Result<(), PolicyError> {
        let steps = self.planner().steps(wanted, YES)?;
        let version = self.planner().next_version(&steps[0], author(US))?;
        self.present = NamespacePolicy::new(version, None);
        Ok(())
    }

    fn fail_over(&mut self, kind: EpochKind, to: RegionId) {
        let failover = self.planner().fail_over(None, kind, author(to)).unwrap().unwrap();
        self.present = NamespacePolicy::new(self.present.version.clone(), Some(&failover));
    }

    #[track_caller]
    fn assert_busy(&mut self, wanted: &Wanted, awaited: &[RegionId], until: &str) {
        let Err(PolicyError::Busy { text, regions }) = self.apply(wanted) else {
            panic!("not busy")
        };
        assert!(regions.iter().eq(awaited) && text.contains(until), "{text}");
    }
}

#[track_caller]
fn assert_invalid<T: std::fmt::Debug>(result: Result<T, PolicyError>, part: &str) {
    assert!(
        matches!(&result, Err(PolicyError::Invalid(text)) if text.contains(part)),
        "{result:?}"
    );
}

fn held(holders: &[RegionId]) -> Wanted {
    let regions = Some(holders.iter().copied().collect());
    Wanted { settings: Settings { regions, ..Settings::default() }, homes: Homes::default() }
}

fn homed(holders: &[RegionId], home: RegionId) -> Wanted {
    Wanted { homes: Homes::one(home), ..held(holders) }
}

fn with(mut wanted: Wanted, edit: impl FnOnce(&mut Settings)) -> Wanted {
    edit(&mut wanted.settings);
    wanted
}

fn leased(holders: &[RegionId], home: RegionId) -> Wanted {
    with(homed(holders, home), |it| it.on_isolation = OnIsolation::ReadOnly)
}

fn auto(holders: &[RegionId], home: RegionId) -> Wanted {
    with(leased(holders, home), |it| it.failover = FailoverMode::Auto)
}

fn label(name: &str, value: &str) -> Labels {
    [(name.to_owned(), value.to_owned())].into()
}

#[test]
fn an_invalid_policy_is_refused_with_its_cause() {
    let mut cluster = Cluster::new(&held(&[US, EU]));
    cluster.labels.insert(US, label("law", "america"));
    cluster.decide(AP, MemberState::Fenced);
    cluster.decide(SA, MemberState::Removed);
    let set = |edit: fn(&mut Settings)| with(held(&[US]), edit);
    let by_prefix = |prefixes: Vec<Vec<u8>>| {
        let homes = Homes(prefixes.into_iter().map(|prefix| (prefix.into(), US)).collect());
        Wanted { homes, ..held(&[US]) }
    };
    let cases = [
        (held(&[]), "`regions` is empty"),
        (held(&[US, RegionId(9)]), "region `9` is not in the cluster"),
        (held(&[US, SA]), "region `sa` is not in the cluster"),
        (set(|it| it.require = label("law", "europe")), "`us` lacks the required label law=europe"),
        (with(Wanted::default(), |it| it.require = label("a", "b")), "`require` needs a list"),
        (set(|it| it.require = label("a b", "c")), "`require`: invalid label `a b`"),
        (set(|it| it.labels = label("a", "")), "`labels`: invalid label ``"),
        (set(|it| it.labels = label(&"a".repeat(64), "b")), "1 to 63 letters"),
        (
            set(|it| it.labels = (0..33).map(|it| (it.to_string(), "b".into())).collect()),
            "33 labels",
        ),
        (set(|it| it.isolation_after_ms = 4_999), "`isolation_after` must be between"),
        (set(|it| it.isolation_after_ms = u64::MAX), "`isolation_after` must be between"),
        (set(|it| it.max_lag_ms = Some(999)), "`replication.max_lag` must be between"),
        (
            set(|it| (it.max_lag_ms, it.schedule.interval_ms) = (Some(5000), 5000)),
            "must be longer than",
        ),
        (set(|it| it.schedule.interval_ms = 999), "`replication.interval` must be between"),
        (set(|it| it.schedule.bytes_per_second = 1023), "at least 1 KiB"),
        (homed(&[US], EU), "the home `eu` is not in `regions`"),
        (homed(&[US, AP], AP), "`ap` is fenced, and cannot become a home"),
        (by_prefix(vec![b"a".to_vec()]), "needs the empty prefix"),
        (by_prefix(vec![Vec::new(), vec![0; 257]]), "exceeds 256 bytes"),
        (by_prefix((0..65).map(|length| vec![0; length]).collect()), "65 homes exceed"),
        (auto(&[US, EU], US), "at least three"),
        (with(auto(&[US, EU, AP], US), |it| it.on_isolation = OnIsolation::Continue), "read_only"),
        (Wanted { homes: Homes::default(), ..auto(&[US, EU, AP], US) }, "needs one home"),
    ];
    for (wanted, part) in cases {
        assert_invalid(cluster.planner().steps(&wanted, YES), part);
        assert_invalid(cluster.planner().first_version(&wanted, author(US)), part);
    }
    cluster.namespace.rule = Rule::Bounded;
    assert_invalid(cluster.apply(&homed(&[US], US)), "a bounded counter has no home");
    assert_invalid(
        cluster.apply(&set(|it| it.hold_ms = Some(1))),
        "`hold` requires rule `siblings`",
    );
}

#[test]
fn erasing_and_moving_a_home_need_consent() {
    let cluster = Cluster::new(&homed(&[US, EU], US));
    let steps = |wanted| cluster.planner().steps(&wanted, Consent::default());
    assert_invalid(steps(homed(&[US], US)), "erases the namespace in `eu`; confirm with --erase");
    assert_invalid(steps(homed(&[US, EU], EU)), "now `us`; confirm with --move-home");
    assert_invalid(steps(held(&[US, EU])), "--move-home");
    assert_eq!(steps(homed(&[US, EU], US)), Ok(Vec::new()), "it is in force");
}

#[test]
fn a_change_adds_then_moves_then_removes() {
    let mut cluster = Cluster::new(&homed(&[US, EU], US));
    let wanted = with(homed(&[EU, AP], AP), |it| it.labels = label("class", "personal"));
    let steps = [homed(&[US, EU, AP], US), homed(&[US, EU, AP], AP), wanted.clone()];
    assert_eq!(cluster.planner().steps(&wanted, YES), Ok(steps.to_vec()));
    for step in steps {
        cluster.apply(&wanted).unwrap();
        assert_eq!(Wanted::of(&cluster.present), step);
        cluster.finish(&ALL);
    }
    let Version { added, leavers, writers, .. } = cluster.present.version;
    assert_eq!((added, leavers), ([(AP, 2)].into(), [(US, 4)].into()));
    assert_eq!((writers.epoch.count(), writers.previous), (2, [US].into()));
}

#[test]
fn automatic_failover_is_switched_off_first_and_on_last() {
    let three = [US, EU, AP];
    let steps = |from: Wanted, to: Wanted| Cluster::new(&from).planner().steps(&to, YES);
    let off = vec![leased(&three, US), homed(&three, US)];
    assert_eq!(steps(auto(&three, US), homed(&three, US)), Ok(off));
    let shrunk = vec![leased(&three, US), homed(&[US], US)];
    assert_eq!(steps(auto(&three, US), homed(&[US], US)), Ok(shrunk));
    let grown = vec![leased(&three, US), auto(&three, US)];
    assert_eq!(steps(homed(&[US], US), auto(&three, US)), Ok(grown));
    let paused = vec![leased(&three, US), leased(&ALL, US), auto(&ALL, US)];
    assert_eq!(steps(auto(&three, US), auto(&ALL, US)), Ok(paused));
    let longer = with(auto(&three, US), |it| it.isolation_after_ms += 1);
    assert_eq!(steps(auto(&three, US), longer.clone()), Ok(vec![leased(&three, US), longer]));
}

#[test]
fn automatic_failover_is_not_paused_if_it_could_not_resume() {
    let mut cluster = Cluster::new(&auto(&[US, EU, AP], US));
    cluster.decide(AP, MemberState::Fenced);
    cluster.assert_busy(&auto(&ALL, US), &[AP], "are active");
    assert_eq!(cluster.planner().steps(&auto(&[US, EU, SA], US), YES).map(|it| it.len()), Ok(4));
}

#[test]
fn an_addition_waits_for_every_shard_of_a_leaver_that_is_not_fenced() {
    let mut cluster = Cluster::new(&held(&[US, EU, AP]));
    cluster.apply(&held(&[US, EU])).unwrap();
    cluster.apply(&held(&[US])).unwrap();
    cluster.assert_busy(&held(&[US, SA]), &[EU, AP], "handed over");
    cluster.finish(&[EU]);
    cluster.decide(AP, MemberState::Fenced);
    cluster.shard(EU).stage = Stage::Leaving;
    cluster.assert_busy(&held(&[US, SA]), &[EU], "handed over");
    cluster.shard(EU).stage = Stage::Absent;
    cluster.shard(EU).stamp.version = 2;
    cluster.assert_busy(&held(&[US, SA]), &[EU], "handed over");
    cluster.finish(&[EU]);
    cluster.apply(&held(&[US, EU])).unwrap();
    assert_eq!(cluster.present.version.leavers, [(AP, 2)].into());
}

#[test]
fn a_newcomer_becomes_the_home_or_the_last_holder_only_with_all_data() {
    let mut cluster = Cluster::new(&held(&[US]));
    cluster.apply(&held(&[US, EU])).unwrap();
    cluster.assert_busy(&held(&[EU]), &[EU], "have all data");
    cluster.assert_busy(&homed(&[US, EU], EU), &[EU], "have all data");
    cluster.finish(&[EU]);
    cluster.shard(EU).incarnation = 3;
    cluster.assert_busy(&held(&[EU]), &[EU], "have all data");
    cluster.finish(&[EU]);
    cluster.apply(&held(&[EU])).unwrap();
}

#[test]
fn a_first_policy_does_not_leave_the_data_to_a_region_that_waits_for_it() {
    let mut cluster = Cluster::new(&held(&ALL));
    cluster.present = NamespacePolicy::initial(&namespace());
    cluster.progress = [(EU, progress(EU, &[published(Stamp::ZERO, Stage::Seeding)]))].into();
    cluster.assert_busy(&held(&[EU]), &[EU], "have all data");
    // The second shard has never had to publish.
    cluster.progress = [(EU, progress(EU, &[published(Stamp::ZERO, Stage::Holding)]))].into();
    cluster.apply(&held(&[EU])).unwrap();
}

#[test]
fn a_move_waits_for_the_last_one_and_for_every_earlier_writer() {
    let mut cluster = Cluster::new(&held(&[US, EU, AP]));
    cluster.apply(&held(&[US, EU])).unwrap();
    cluster.apply(&homed(&[US, EU], EU)).unwrap();
    assert_eq!(cluster.present.writers.previous, [US, EU, AP].into(), "the leaver may still write");
    cluster.finish(&ALL);
    cluster.shard(EU).is_open = false;
    cluster.assert_busy(&homed(&[US, EU], US), &[EU], "finished the last move");
    cluster.decide(EU, MemberState::Fenced);
    cluster.apply(&homed(&[US, EU], US)).unwrap();
}

#[test]
fn a_switch_of_automatic_failover_must_reach_every_holder() {
    let three = [US, EU, AP];
    let mut cluster = Cluster::new(&homed(&three, US));
    cluster.shard(AP).stage = Stage::Seeding;
    cluster.assert_busy(&auto(&three, US), &[AP], "have all data");
    cluster.finish(&ALL);
    cluster.apply(&auto(&three, US)).unwrap();
    cluster.finish(&[US, EU]);
    cluster.decide(AP, MemberState::Fenced);
    cluster.assert_busy(&auto(&three, EU), &[AP], "switched automatic failover on");
    cluster.apply(&leased(&three, US)).unwrap();
    cluster.finish(&[US]);
    for wanted in [leased(&three, EU), leased(&ALL, US), leased(&[US], US), homed(&three, US)] {
        cluster.assert_busy(&wanted, &[EU], "switched automatic failover off");
    }
}

#[test]
fn the_quorum_stays_until_a_home_that_needs_a_majority_is_open() {
    let three = [US, EU, AP];
    let mut cluster = Cluster::new(&auto(&three, US));
    cluster.fail_over(EpochKind::Automatic, EU);
    cluster.apply(&leased(&three, EU)).unwrap();
    cluster.finish(&ALL);
    cluster.shard(EU).is_open = false;
    for wanted in [leased(&ALL, EU), leased(&[US, EU], EU), homed(&three, EU)] {
        cluster.assert_busy(&wanted, &[EU], "finished the last move");
    }
    cluster.finish(&ALL);
    cluster.apply(&leased(&ALL, EU)).unwrap();
}

#[test]
fn under_auto_an_operator_needs_a_majority_unless_it_is_fenced() {
    let writers = |it: &Cluster, to| {
        it.planner().take_over(None, author(to)).map(|failover| failover.map(|it| it.writers))
    };
    let mut cluster = Cluster::new(&auto(&ALL, US));
    assert_eq!(writers(&cluster, US), Ok(None));
    cluster.decide(SA, MemberState::Fenced);
    assert!(writers(&cluster, EU).unwrap().unwrap().needs_majority);
    cluster.decide(AP, MemberState::Fenced);
    for (to, other) in [(EU, US), (US, EU)] {
        let forced = writers(&cluster, to).unwrap().unwrap();
        assert_eq!((forced.epoch.kind(), forced.previous), (EpochKind::Forced, [other].into()));
    }

    // The home may not know that it needs a lease.
    let mut cluster = Cluster::new(&homed(&ALL, US));
    cluster.apply(&auto(&ALL, US)).unwrap();
    cluster.finish(&[EU, AP, SA]);
    assert!(matches!(writers(&cluster, EU), Err(PolicyError::Busy { .. })));
    assert_eq!(cluster.planner().replace_silent_home(author(EU)), None);
    cluster.decide(US, MemberState::Fenced);
    assert_eq!(writers(&cluster, EU).unwrap().unwrap().previous, [AP, SA].into());
}

#[test]
fn a_failover_takes_the_keys_of_one_home() {
    let homes = homes(&[("", US), ("eu/", EU)]);
    let cluster = Cluster::new(&Wanted { homes, ..held(&[US, EU, AP]) });
    let force =
        |it: &Cluster, from, to| it.planner().fail_over(from, EpochKind::Forced, author(to));
    assert_invalid(force(&cluster, Some(US), SA), "`sa` does not hold the namespace");
    assert_invalid(force(&cluster, None, AP), "the homes are `us`, `eu`; name the one");
    assert_invalid(force(&cluster, Some(AP), EU), "`ap` is no home");
    assert_invalid(force(&Cluster::new(&held(&[US])), None, US), "has no home");
    let writers = force(&cluster, Some(EU), AP).unwrap().unwrap().writers;
    assert!(writers.open_at_once());
    assert_eq!(writers.homes, super::homes(&[("", US), ("eu/", AP)]));
    let mut cluster = Cluster::new(&homed(&[US, EU], US));
    assert_eq!(force(&cluster, Some(EU), US), Ok(None), "a repeated command");
    cluster.shard(US).is_open = false;
    assert!(force(&cluster, None, US).unwrap().is_some(), "it stops waiting");
}

#[test]
fn a_version_that_leaves_the_homes_alone_does_not_undo_a_failover() {
    let mut cluster = Cluster::new(&homed(&[US, EU], US));
    cluster.fail_over(EpochKind::Forced, EU);
    let writers = cluster.present.writers.clone();
    assert_invalid(
        cluster.planner().steps(&homed(&[US, EU], US), Consent::default()),
        "--move-home",
    );
    cluster.apply(&homed(&[US, EU, AP], EU)).unwrap();
    assert_eq!(cluster.present.writers, writers);
}

#[test]
fn no_step_requires_encryption_of_a_holder_that_may_lack_it() {
    let encrypted = |wanted| with(wanted, |it| it.require_encryption = true);
    let required = |from: Wanted, to: Wanted| {
        let steps = Cluster::new(&from).planner().steps(&to, YES).unwrap();
        Vec::from_iter(steps.iter().map(|it| it.settings.require_encryption))
    };
    assert_eq!(required(held(&[US]), encrypted(held(&[EU]))), [false, true]);
    assert_eq!(required(encrypted(held(&[US])), held(&[EU])), [false, false]);
    assert_eq!(required(encrypted(held(&[US])), encrypted(held(&[EU]))), [true, true]);
    let everywhere = Cluster::new(&held(&[US])).apply(&encrypted(Wanted::default()));
    assert_invalid(everywhere, "`require_encryption` needs a list");
}
