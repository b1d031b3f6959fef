//! Single records on their way from a backup to a region.

use std::time::Duration;

use tombolo_core::{
    Actor, Dot, RegionId, catalog::access_key, erasure::Selection, ledger::Cause, policy::Epoch,
    record::Count,
};
use tombolo_proto::v1::NamespaceCut;

use super::*;

const ACTOR: Actor = Actor { region: RegionId(1), incarnation: 1 };
/// The last write in the backup.
const LAST_SEQ: u64 = 10;

fn hybrid(ms: u64) -> HybridTime {
    HybridTime::new(ms, 0).unwrap()
}

fn instant(ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(ms)
}

/// A write whose time in milliseconds is also its number.
fn write(seq: u64, content: Content) -> Sibling {
    let dot = Dot { actor: ACTOR, seq };
    Sibling { dot, time: hybrid(seq), epoch: Epoch::ZERO, request: None, content }
}

fn record(key: impl Into<Bytes>, writes: Vec<Sibling>) -> Bytes {
    let context = writes.last().map(|last| (ACTOR, last.dot.seq)).into_iter().collect();
    let siblings = writes.into_iter().map(SiblingDiff::Whole).collect();
    RecordDiff { key: key.into(), context, siblings, is_dead: false }.to_bytes()
}

fn apply(amendments: &mut Amendments, namespace: NamespaceId, items: BackupItems) -> BackupItems {
    let cut = NamespaceCut {
        namespace_id: namespace.0,
        rule: Rule::Siblings.to_byte().into(),
        frontier: VersionVector::from_iter([(ACTOR, LAST_SEQ)]).to_bytes(),
        ..Default::default()
    };
    let mut messages = [Body::Cut(cut), Body::Items(items)]
        .map(|body| ExportShardResponse { body: Some(body), ..Default::default() });
    messages.iter_mut().for_each(|message| amendments.apply(message).unwrap());
    let Some(Body::Items(items)) = messages[1].body.take() else { panic!("it has no items") };
    items
}

fn records(records: Vec<Bytes>) -> BackupItems {
    BackupItems { records, ..Default::default() }
}

#[test]
fn an_erased_value_leaves_the_records_and_the_ledger_and_a_later_one_stays() {
    let mut erased = ErasureSet::new(NamespaceId::DEFAULT);
    erased.add(Selection::prefix(NamespaceId::DEFAULT, b"ada/"), hybrid(5));
    let mut amendments = Amendments::new(Removals::default());
    amendments.add_erasures(NamespaceId::DEFAULT.0, vec![erased], false);
    let value = |seq| write(seq, Content::value("v"));
    let conflict = |key: &'static str| {
        let entry = LedgerEntry {
            key: key.into(),
            loser: value(1),
            winner: value(2).dot,
            winner_time: hybrid(2),
            cause: Cause::Rule,
            recorded_at: hybrid(2),
        };
        entry.to_bytes()
    };
    let stored = BackupItems {
        ledger: vec![conflict("ada/city"), conflict("bob")],
        ..records(vec![
            record("ada/city", vec![value(2)]),
            record("ada/street", vec![value(3), value(6)]),
            record("bob", vec![value(4)]),
        ])
    };
    let expected = BackupItems {
        ledger: vec![conflict("bob")],
        ..records(vec![record("ada/street", vec![value(6)]), record("bob", vec![value(4)])])
    };
    assert_eq!(apply(&mut amendments, NamespaceId::DEFAULT, stored), expected);
    assert_eq!(amendments.amended.erased[&NamespaceId::DEFAULT.0], 2);
}

#[test]
fn a_backup_from_before_an_erasure_keeps_no_value_that_a_wrong_clock_has_dated_later() {
    let mut erased = ErasureSet::new(NamespaceId::DEFAULT);
    // Its own clock was behind, too.
    erased.add(Selection::prefix(NamespaceId::DEFAULT, b"ada/"), hybrid(1));
    let mut amendments = Amendments::new(Removals::default());
    amendments.add_erasures(NamespaceId::DEFAULT.0, vec![erased], true);
    let ahead = Sibling { time: hybrid(3_600_000), ..write(2, Content::value("v")) };
    let conflict = LedgerEntry {
        key: "ada/city".into(),
        loser: Sibling { dot: Dot { actor: ACTOR, seq: 1 }, ..ahead.clone() },
        winner: ahead.dot,
        winner_time: ahead.time,
        cause: Cause::Rule,
        recorded_at: ahead.time,
    };
    let stored = BackupItems {
        ledger: vec![conflict.to_bytes()],
        ..records(vec![record("ada/city", vec![ahead])])
    };
    assert_eq!(apply(&mut amendments, NamespaceId::DEFAULT, stored), BackupItems::default());
}

#[test]
fn a_value_stays_that_has_seen_an_erasure_from_a_clock_that_was_ahead() {
    let mut erased = ErasureSet::new(NamespaceId::DEFAULT);
    erased.add(Selection::prefix(NamespaceId::DEFAULT, b"ada/"), hybrid(3_600_000));
    let mut amendments = Amendments::new(Removals::default());
    amendments.add_erasures(NamespaceId::DEFAULT.0, vec![erased], true);
    let later = Sibling { time: hybrid(3_600_001).next(), ..write(2, Content::value("v")) };
    let stored = records(vec![record("ada/city", vec![later])]);
    assert_eq!(apply(&mut amendments, NamespaceId::DEFAULT, stored.clone()), stored);
}

#[test]
fn a_state_that_records_an_erasure_keeps_the_later_writes_of_a_clock_that_is_ahead() {
    let mut erased = ErasureSet::new(NamespaceId::DEFAULT);
    erased.add(Selection::prefix(NamespaceId::DEFAULT, b"ada/"), hybrid(3_600_000));
    let recorded =
        Removals { erasures: [(NamespaceId::DEFAULT, erased)].into(), ..Removals::default() };
    let mut amendments = Amendments::new(recorded.clone());
    amendments.heard = recorded.erasures;
    let at =
        |key, ms| record(key, vec![Sibling { time: hybrid(ms), ..write(2, Content::value("v")) }]);
    let stored = records(vec![at("ada/city", 3_599_000), at("ada/street", 3_660_000)]);
    let expected = records(vec![at("ada/street", 3_660_000)]);
    assert_eq!(apply(&mut amendments, NamespaceId::DEFAULT, stored), expected);
}

#[test]
fn only_what_has_expired_since_the_restored_time_gets_the_new_deadline() {
    let new = SystemTime::now() + Duration::from_secs(60);
    let future = millis(new) + 60_000;
    let lock = format!("job ({})", "0".repeat(32));
    let expiring = |data: &str, ms| {
        write(1, Content::Value { data: data.to_owned().into(), expire: Some(hybrid(ms)) })
    };
    let share = |ms| {
        let count = Count { since: 1, total: 1 };
        write(1, Content::Count { count, reversals: Vec::new(), expire: Some(hybrid(ms)) })
    };
    let root =
        |ms| write(1, Content::Root { data: "1".into(), expire: hybrid(ms), is_shortened: false });
    let with_deadline = |ms| {
        let changing = [expiring("v", ms), share(ms), root(ms)];
        let others = [expiring("v", LAST_SEQ), expiring("v", future), expiring(&lock, 20)];
        records(changing.into_iter().chain(others).map(|held| record("k", vec![held])).collect())
    };
    for (new_deadline, expected) in [(None, 20), (Some(new), millis(new))] {
        let mut amendments = Amendments::new(Removals::default());
        amendments.revive(instant(LAST_SEQ), new_deadline);
        let amended = apply(&mut amendments, NamespaceId::DEFAULT, with_deadline(20));
        assert_eq!(amended, with_deadline(expected));
        assert_eq!(amendments.amended.expired[&NamespaceId::DEFAULT.0], 3);
    }

    let mut erased = ErasureSet::new(NamespaceId::DEFAULT);
    erased.add(Selection::Expired, hybrid(30));
    let mut amendments = Amendments::new(Removals::default());
    amendments.add_erasures(NamespaceId::DEFAULT.0, vec![erased], true);
    amendments.revive(instant(LAST_SEQ), Some(new));
    assert_eq!(apply(&mut amendments, NamespaceId::DEFAULT, with_deadline(20)), with_deadline(20));
}

#[test]
fn a_user_loses_what_a_later_version_has_revoked_and_gains_nothing() {
    let user = |name: &str, seq, roles: &[&str], disabled| {
        let roles = roles.iter().map(|role| (*role).to_owned()).collect();
        let entry = User { name: name.to_owned(), roles, disabled };
        record(access_key::<User>(name), vec![write(seq, Content::value(access_bytes(&entry)))])
    };
    let mut removals = Removals::default();
    for known in [
        user("ada", LAST_SEQ + 1, &["reader", "admin"], true),
        user("bob", 1, &[], true),
        user("eve", LAST_SEQ + 2, &["reader", "admin"], false),
    ] {
        removals.add(NamespaceId::ACCESS, known).unwrap();
    }
    let with_ada = |ada| {
        records(vec![ada, user("bob", 3, &["reader"], false), user("eve", 4, &["reader"], false)])
    };
    let mut amendments = Amendments::new(removals);
    let stored = with_ada(user("ada", 2, &["reader", "writer"], false));
    let amended = apply(&mut amendments, NamespaceId::ACCESS, stored);
    assert_eq!(amended, with_ada(user("ada", 2, &["reader"], true)));
    assert_eq!(Vec::from_iter(amendments.amended.restricted), ["user ada"]);
}
