//! Tests of single rules. `tests/sim` tests them together, in histories with faults.

mod plan;
mod stages;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::*;
use crate::{
    catalog::{Namespace, PolicyEntry, RegionLabels},
    id::{Actor, NamespaceId, RegionId, ShardId},
    split::ShardTree,
    token::TokenKey,
    vector::VersionVector,
};

const US: RegionId = RegionId(1);
const EU: RegionId = RegionId(2);
const AP: RegionId = RegionId(3);
const SA: RegionId = RegionId(4);
const NAMESPACE: NamespaceId = NamespaceId(7);

fn namespace() -> Namespace {
    Namespace { id: NAMESPACE, ..Namespace::default_namespace() }
}

fn author(region: RegionId) -> Author {
    Author { region, ..Author::NONE }
}

const fn actor(region: RegionId) -> Actor {
    Actor { region, incarnation: 1 }
}

/// A version with these holders, which the catalog's home has written.
fn policy(number: u64, holders: &[RegionId]) -> NamespacePolicy {
    let mut policy = NamespacePolicy::initial(&namespace());
    (policy.version.number, policy.version.author) = (number, author(US));
    policy.version.settings.regions = Some(holders.iter().copied().collect());
    policy
}

fn homes(homes: &[(&'static str, RegionId)]) -> Homes {
    Homes(homes.iter().map(|&(prefix, home)| (Bytes::from(prefix), home)).collect())
}

/// What an open shard in the first incarnation publishes.
fn published(stamp: Stamp, stage: Stage) -> ShardProgress {
    ShardProgress {
        incarnation: 1,
        index: 1,
        stamp,
        stage,
        cut: VersionVector::new(),
        is_open: true,
        takeover: None,
        erasures: 0,
        old_data: None,
        covered: BTreeMap::new(),
        waits_for: BTreeSet::new(),
    }
}

fn progress(region: RegionId, shards: &[ShardProgress]) -> Progress {
    let shards = (0..).map(ShardId).zip(shards.iter().cloned()).collect();
    Progress { shards, ..Progress::new(NAMESPACE, region) }
}

#[test]
fn epochs_are_ordered_by_count_then_kind_then_region() {
    use EpochKind::{Automatic, Forced, Planned};
    let last = RegionId(u16::MAX);
    let next = |kind, region| Epoch::ZERO.next(kind, region);
    let ascending = [
        Epoch::ZERO,
        next(Planned, US),
        next(Planned, last),
        next(Automatic, US),
        next(Automatic, last),
        next(Forced, US),
        next(Forced, last),
        next(Forced, last).next(Planned, RegionId(0)),
    ];
    assert!(ascending.is_sorted_by(|earlier, later| earlier < later));
    let epoch = next(Forced, last).next(Automatic, EU);
    assert_eq!((epoch.count(), epoch.kind(), epoch.region()), (2, Automatic, EU));
    assert_eq!((Epoch::from_bits(epoch.to_bits()), epoch.to_string()), (epoch, "2.1.2".to_owned()));
}

#[test]
fn the_longest_prefix_determines_the_home() {
    let homes = homes(&[("", US), ("a", EU), ("ab", AP), ("abc/x", SA)]);
    for (key, home) in [
        ("", US),
        ("0", US),
        ("a", EU),
        ("aa", EU),
        ("ac", EU),
        ("abd", AP),
        ("abc/xy", SA),
        ("b", US),
    ] {
        assert_eq!(homes.of(key.as_bytes()), Some(home), "{key}");
    }
    assert!(Homes::one(EU).include(EU) && !Homes::one(EU).include(US));
    let any = Homes::default();
    assert!(any.is_any() && any.include(US) && any.of(b"a").is_none());
}

#[test]
fn a_range_has_the_homes_of_all_its_keys() {
    let homes = homes(&[("", US), ("{r}/eu/", EU)]);
    let within = |start: &'static str, end: &'static str| {
        let range = crate::command::KeyLimit { start: start.into(), end: end.into(), count: 0 };
        Vec::from_iter(BTreeSet::from_iter(homes.within(&range)))
    };
    assert_eq!(within("{r}/", "{r}0"), [US, EU]);
    assert_eq!(within("{r}/eu/x", "{r}0"), [US, EU]);
    assert_eq!(within("{r}/", "{r}/eu/"), [US]);
    assert_eq!(within("{r}/eu/", "{r}/eu0"), [EU]);
}

#[test]
fn a_write_needs_an_open_home_of_all_its_keys() {
    let mut recorded = Recorded::new(policy(1, &[US, EU]), actor(US), Stage::Holding);
    recorded.policy.writers.homes = homes(&[("", US), ("eu/", EU)]);
    let check =
        |it: &Recorded, keys: &[&str]| it.check_write(keys.iter().map(|key| key.as_bytes()));
    assert_eq!(check(&recorded, &["a", "b"]), Ok(()));
    assert_eq!(check(&recorded, &["eu/a"]), Err(Refusal::NotHome(EU)));
    assert_eq!(check(&recorded, &["a", "eu/a"]), Err(Refusal::SeveralHomes));
    recorded.is_open = false;
    assert_eq!(check(&recorded, &["a"]), Err(Refusal::HomeMoving));
    recorded.stage = Stage::Seeding;
    assert_eq!(check(&recorded, &["a"]), Err(Refusal::Seeding));
    (recorded.local, recorded.stage) = (actor(AP), Stage::Leaving);
    assert_eq!(check(&recorded, &["a"]), Err(Refusal::NotHolder));
}

#[test]
fn versions_and_epochs_advance_independently() {
    let (mut failed_over, newer) = (policy(1, &[US, EU]), policy(2, &[EU]));
    failed_over.writers.epoch = Epoch::ZERO.next(EpochKind::Forced, EU);
    assert!(
        !newer.stamp().covers(failed_over.stamp()) && !failed_over.stamp().covers(newer.stamp())
    );
    let joined = newer.join(&failed_over);
    assert_eq!(joined, failed_over.join(&newer));
    assert_eq!((&joined.version, &joined.writers), (&newer.version, &failed_over.writers));
    let of_another_home = Stamp { author: EU, ..newer.stamp() };
    assert!(of_another_home.covers(newer.stamp()) && !newer.stamp().covers(of_another_home));
}

#[test]
fn a_shard_reads_its_nearest_ancestor_and_a_region_needs_entries_for_all_keys() {
    let (tree, mut progress) = (ShardTree::new(1), progress(EU, &[]));
    let entry = |index| ShardProgress { index, ..published(Stamp::ZERO, Stage::Holding) };
    let read =
        |it: &Progress| [0, 1, 2, 3].map(|id| it.shard(tree, ShardId(id)).map(|it| it.index));
    progress.update(ShardId(1), entry(7));
    assert_eq!(read(&progress), [None, Some(7), None, Some(7)]);
    assert!(!progress.all(tree, 1, |_| true));
    progress.update(ShardId(0), entry(5));
    assert_eq!(read(&progress), [5, 7, 5, 7].map(Some));
    assert!(progress.all(tree, 1, |_| true) && !progress.all(tree, 1, |it| it.index == 7));
    progress.update(ShardId(2), entry(7));
    assert!(progress.all(tree, 1, |it| it.index == 7));
    progress.update(ShardId(0), ShardProgress { incarnation: 3, ..entry(1) });
    assert_eq!(read(&progress), [Some(1); 4]);
}

#[test]
fn progress_takes_only_news() {
    let holding = ShardProgress { index: 5, ..published(Stamp::ZERO, Stage::Holding) };
    let after = |incarnation, index, stage| {
        let mut progress = progress(EU, std::slice::from_ref(&holding));
        progress.update(ShardId(0), ShardProgress { incarnation, index, stage, ..holding.clone() });
        progress.shards.pop_first().map(|(_, it)| (it.index, it.stage)).unwrap()
    };
    assert_eq!(after(1, 4, Stage::Seeding), (5, Stage::Holding), "a replica that lags");
    assert_eq!(after(1, 9, Stage::Holding), (5, Stage::Holding), "nothing to publish");
    assert_eq!(after(1, 9, Stage::Leaving), (9, Stage::Leaving));
    assert_eq!(after(3, 1, Stage::Returning), (1, Stage::Returning));
}

/// Checks the round trip of an entry, and that no damaged one is authenticated.
fn assert_signed<T: PolicyEntry + PartialEq + std::fmt::Debug>(entry: T) {
    let (key, other) = (TokenKey::new("prod", b"secret"), TokenKey::new("prod", b"other"));
    let (bytes, catalog_key) = (entry.to_entry(&key), entry.catalog_key());
    assert!(
        T::catalog_keys(NAMESPACE).contains(&catalog_key)
            && T::all_catalog_keys().contains(&catalog_key)
    );
    assert!(!T::catalog_keys(NamespaceId(70)).contains(&catalog_key));
    assert_eq!(T::namespace_in(&catalog_key), Some(NAMESPACE));
    assert_eq!(T::from_entry(&other, bytes.clone()).map(|it| it.1), Ok(false));
    assert_eq!(T::from_entry(&key, bytes.clone()), Ok((entry, true)));
    for at in 0..bytes.len() {
        assert!(T::from_entry(&key, bytes.slice(..at)).is_err(), "cut at {at}");
        let mut flipped = bytes.to_vec();
        flipped[at] ^= 1;
        assert!(!T::from_entry(&key, flipped.into()).is_ok_and(|it| it.1), "flipped at {at}");
    }
}

#[test]
fn entries_are_signed_and_survive_a_round_trip() {
    let epoch = Epoch::ZERO.next(EpochKind::Forced, EU);
    let writers = Writers { epoch, homes: Homes::one(EU), ..Writers::default() };
    assert_signed(policy(3, &[US, EU]).version);
    assert_signed(Failover { namespace: NAMESPACE, from: US, writers, author: author(EU) });
    assert_signed(progress(EU, &[published(Stamp::ZERO, Stage::Leaving)]));
    let labels = RegionLabels { region: EU, labels: [("law".into(), "europe".into())].into() };
    assert!(RegionLabels::from_bytes(labels.to_bytes().slice(..5)).is_err());
    assert_eq!(RegionLabels::from_bytes(labels.to_bytes()), Ok(labels));
}

#[test]
fn the_newest_version_has_the_last_key() {
    let key = |number| policy(number, &[US]).version.catalog_key();
    assert!(key(9) < key(10) && key(10) < key(u64::MAX));
}
