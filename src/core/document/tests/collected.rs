//! Writes with an outdated context, after tombstones were collected.

use super::*;
use crate::{command::Collect, level};

const ORIGINAL: &str = r#"{"a":1,"b":{"x":1}}"#;

/// Two regions with a document, and the context of a read in the first.
fn read_pair() -> (Region, Region, Options) {
    let (mut us, mut eu) = (Region::new(1), Region::new(2));
    (us.state.level, eu.state.level) = (level::THIRD, level::THIRD);
    us.write(put(ORIGINAL));
    sync(&mut us, &mut eu);
    let read = us.read();
    (us, eu, read)
}

impl Region {
    fn collect(&mut self) {
        let count = self.state.records.len();
        let keys = self.state.records_in(NS).map(|(key, _)| key.clone()).collect();
        let (stable, members) = (self.state.frontier(NS), self.state.members());
        let collect = Collect { namespace: NS, stable, members, keys };
        execute(&mut self.state, &Command::Collect(collect)).unwrap();
        assert!(self.state.records.len() < count, "no tombstone was collected");
    }

    fn accepts(&self, action: Action, options: &Options) -> bool {
        let refusal = self.clone().try_write(action, options.clone()).err();
        assert!(matches!(refusal, None | Some(Refusal::Moved)), "{refusal:?}");
        refusal.is_none()
    }

    /// Writes another document of the shard.
    fn write_other(&mut self, text: &str) {
        let (key, action) = (Bytes::from_static(b"other"), put(text));
        let mutation = Mutation { key, path: Vec::new(), action, context: None, expire: None };
        assert!(matches!(self.run_mutations(vec![mutation], None, None), WriteOutcome::Written(_)));
    }
}

#[test]
fn a_removed_field_does_not_return_and_a_new_one_can_be_added() {
    for is_removed_here in [true, false] {
        let (mut us, mut eu, read) = read_pair();
        if is_removed_here { &mut us } else { &mut eu }.write(patch(r#"{"b":null}"#));
        sync(&mut us, &mut eu);
        us.write(patch(r#"{"c":1}"#));
        us.collect();
        assert!(!us.accepts(put(r#"{"a":2,"b":{"x":1},"c":1}"#), &read));
        assert!(!us.accepts(patch(r#"{"b":{"y":1}}"#), &read));
        assert!(us.accepts(patch(r#"{"a":2,"d":{"x":1}}"#), &read));
        assert!(us.accepts(patch(r#"{"b":1}"#), &us.read()));

        // Replicas of the release before must reach the same result.
        us.state.level = level::PACKED;
        assert!(us.accepts(patch(r#"{"b":1}"#), &read));
    }
}

#[test]
fn a_deleted_document_does_not_return() {
    let (mut us, mut eu, read) = read_pair();
    let deletion = eu.try_write(Action::Clear, Options::default()).unwrap();
    sync(&mut us, &mut eu);
    us.collect();
    assert!(!us.accepts(put(ORIGINAL), &read));
    assert!(!us.accepts(patch(r#"{"c":1}"#), &read));
    assert!(us.accepts(put(ORIGINAL), &us.read()));
    let after_deletion = Options { context: Some(deletion.context), ..Options::default() };
    assert!(us.accepts(put(ORIGINAL), &after_deletion));

    // Nor do its fields, in a new document whose records show nothing of the deletion.
    us.write(put(r#"{"c":1}"#));
    assert!(!us.accepts(patch(r#"{"a":1}"#), &read));
}

#[test]
fn a_field_does_not_return_in_a_document_that_a_region_has_created_over_its_tombstone() {
    let (mut us, mut eu, read) = read_pair();
    us.write(Action::Clear);
    sync(&mut us, &mut eu);
    us.collect();
    eu.write(put(r#"{"c":1}"#));
    sync(&mut us, &mut eu);
    assert!(!us.accepts(patch(r#"{"a":1}"#), &read));
}

#[test]
fn a_field_does_not_return_after_a_deletion_that_a_concurrent_patch_has_outlived() {
    let (mut us, mut eu, read) = read_pair();
    us.write(Action::Clear);
    eu.write(patch(r#"{"c":1}"#));
    sync(&mut us, &mut eu);
    us.write(patch(r#"{"d":1}"#));
    us.collect();
    assert!(!us.accepts(patch(r#"{"a":2}"#), &read));
    assert!(us.accepts(patch(r#"{"e":1}"#), &read));
}

#[test]
fn a_field_is_added_to_a_changed_document_only_if_a_short_search_of_the_log_shows_it_is_new() {
    let large = format!("\"{}\"", "x".repeat(800_000));
    let obstacles: [&dyn Fn(&mut Region); 3] = [
        &|us| (0..9).for_each(|value| us.write_other(&wide("f", 1000, &value.to_string()))),
        &|us| (0..3).for_each(|value| us.write_other(&format!("[{value},{large}]"))),
        &|us| {
            us.write_other("1");
            let frontier = us.state.frontier(NS);
            us.state.trim_changes(NS, &frontier);
        },
    ];
    for obstruct in obstacles {
        let (mut us, _, read) = read_pair();
        obstruct(&mut us);
        assert!(us.accepts(patch(r#"{"new":1}"#), &read), "the document is unchanged");
        us.write(patch(r#"{"a":2}"#));
        assert!(!us.accepts(patch(r#"{"new":1}"#), &read));
        assert!(us.accepts(patch(r#"{"b":{"x":2}}"#), &read), "this field has a record");
    }
}

#[test]
fn the_mutations_of_one_write_share_the_limit_of_the_search() {
    let (mut us, _, read) = read_pair();
    (0..5).for_each(|value| us.write_other(&wide("f", 1000, &value.to_string())));
    us.write(patch(r#"{"a":2}"#));
    let additions = [patch(r#"{"c":1}"#), patch(r#"{"d":1}"#)];
    assert!(additions.iter().all(|it| us.accepts(it.clone(), &read)));
    assert!(matches!(us.run_all(additions.into(), read), WriteOutcome::MutationRejected(_)));
}
