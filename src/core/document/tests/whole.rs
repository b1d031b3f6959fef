//! Puts that restate their documents, and deadlines.

use super::*;
use crate::command::Expire;

const ORIGINAL: &str = r#"{"a":{"x":1,"y":1},"b":1}"#;

/// An action as a leader proposes it from release level 3 on.
fn restating(mut action: Action) -> Action {
    if let Action::Document(edit) = &mut action {
        edit.restates = true;
    }
    action
}

/// Two regions with a document of release level 2.
fn pair() -> (Region, Region) {
    let (mut us, mut eu) = (Region::new(1), Region::new(2));
    us.write(put(ORIGINAL));
    sync(&mut us, &mut eu);
    (us, eu)
}

impl Region {
    fn write_until(&mut self, action: Action, ms: u64) {
        let options = Options { expire: HybridTime::new(ms, 0), ..Options::default() };
        self.try_write(restating(action), options).unwrap();
    }

    fn sweep(&mut self, ms: u64) {
        let root = node_key(&KEY, &[]);
        let values =
            vec![(root.clone(), self.state.record(NS, &root).unwrap().unwrap().siblings()[0].dot)];
        let (actor, time) = (self.actor, HybridTime::new(ms, 0).unwrap());
        let expire = Expire { namespace: NS, rule: Rule::Json, actor, time, values };
        execute(&mut self.state, &Command::Expire(expire)).unwrap();
    }
}

#[test]
fn a_put_yields_to_changes_of_other_fields_but_not_to_a_deletion() {
    let (same, delete) = (|| put(ORIGINAL), || Action::Clear);
    for (first, second, expected) in [
        (vec![delete()], vec![same()], ORIGINAL),
        (vec![put(r#"{"b":2}"#), delete()], vec![same()], ORIGINAL),
        (
            vec![delete()],
            vec![same(), same(), patch(r#"{"a":{"x":null}}"#)],
            r#"{"a":{"y":1},"b":1}"#,
        ),
        (vec![delete(), put(r#"{"a":5}"#)], vec![same()], r#"{"a":5,"b":1}"#),
        (vec![put(r#"{"b":2}"#)], vec![same()], r#"{"b":2}"#),
        (vec![patch(r#"{"a":5}"#)], vec![same()], r#"{"a":5,"b":1}"#),
        (vec![delete()], vec![patch(r#"{"a":{}}"#)], r#"{"a":{}}"#),
    ] {
        for (first, second) in [(&first, &second), (&second, &first)] {
            let (mut us, mut eu) = pair();
            first.iter().for_each(|it| drop(us.write(restating(it.clone()))));
            second.iter().for_each(|it| drop(eu.write(restating(it.clone()))));
            sync(&mut us, &mut eu);
            assert_eq!((us.get(), us.lost()), (expected.to_owned(), vec![]));

            // Further merges neither drop a field nor bring one back.
            us.write(restating(patch("{}")));
            eu.write(restating(patch("{}")));
            assert_eq!(eu.get(), expected);
            sync(&mut us, &mut eu);
            assert_eq!(us.get(), expected);
            us.write(delete());
            assert!(us.state.records_in(NS).all(|(_, record)| record.is_dead()));
        }
    }
}

#[test]
fn a_request_is_the_same_before_and_after_the_upgrade() {
    let (mut us, request) = (Region::new(1), Options { request: Some(1), ..Options::default() });
    let first = us.try_write(put(ORIGINAL), request.clone()).unwrap();
    assert_eq!(us.try_write(restating(put(ORIGINAL)), request), Ok(first));
}

#[test]
fn a_document_lasts_until_the_latest_of_concurrent_deadlines() {
    let (mut us, mut eu) = pair();
    us.write_until(patch(r#"{"b":2}"#), 9000);
    eu.write_until(patch(r#"{"a":2}"#), 5000);
    sync(&mut us, &mut eu);
    let root = us.state.record(NS, &node_key(&KEY, &[])).unwrap().unwrap();
    assert!(root.siblings().iter().all(|it| root.expiry_of(it) == HybridTime::new(9000, 0)));
    eu.sweep(8999);
    assert_eq!((eu.get(), eu.lost()), (r#"{"a":2,"b":2}"#.into(), vec![]));
    us.sweep(9000);
    eu.sweep(9000);
    sync(&mut us, &mut eu);
    assert!(us.state.records_in(NS).all(|(_, record)| record.is_dead()));
}

#[test]
fn an_expired_document_is_absent_for_writes_before_it_is_deleted() {
    let mut us = Region::new(1);
    let absent = us.read();
    us.write_until(put(ORIGINAL), 5000);
    let read = us.read();
    us.wall = 5000;
    assert!(us.holds(Condition::Absent) && !us.holds(Condition::DataEquals(ORIGINAL.into())));
    assert!(!us.holds(Condition::ContextCurrent(read.context.clone().unwrap())));
    assert_eq!(us.try_write(restating(put(ORIGINAL)), read), Err(Refusal::Moved));
    us.run_all([r#"{"c":1}"#, r#"{"b":1}"#].map(patch).map(restating).to_vec(), absent);
    us.sweep(9000);
    assert_eq!((us.get(), us.nodes().deadline()), (r#"{"b":1,"c":1}"#.into(), None));
}

#[test]
fn only_a_shortened_deadline_needs_the_fields_after_it() {
    let waits = |it: &Region, stable: &VersionVector| {
        may_be_extended(&it.state.record(NS, &node_key(&KEY, &[])).unwrap().unwrap(), stable)
    };
    let (mut us, mut eu, nothing) = (Region::new(1), Region::new(2), VersionVector::new());
    us.write_until(put(ORIGINAL), 5000);
    sync(&mut us, &mut eu);
    eu.write_until(patch("{}"), 9000);
    assert!(!waits(&us, &nothing) && !waits(&eu, &nothing));
    us.sweep(5000);
    assert_eq!(us.get(), "");
    sync(&mut us, &mut eu);
    assert_eq!(us.get(), ORIGINAL);

    for deadline in [7000, 8000] {
        us.write_until(patch("{}"), deadline);
        assert!(waits(&us, &nothing) && !waits(&us, &us.state.frontier(NS)));
    }
}
