//! Scans in both directions and with limits.

use super::*;
use crate::testing::*;
use proptest::prelude::*;
use tombolo_core::{Command, command::Write};

fn keys_of(page: &ScanPage) -> Vec<String> {
    page.records.iter().map(|(key, _)| String::from_utf8(key.to_vec()).unwrap()).collect()
}

fn range(start: &'static str, end: Option<&'static str>, reverse: bool) -> ScanRange {
    ScanRange { start: Bytes::from(start), end: end.map(Bytes::from), reverse }
}

/// Returns all keys of a scan, and the number of calls.
fn scan_all(shard: &ShardStore, range: &ScanRange, max_keys: usize) -> (Vec<Bytes>, usize) {
    let (mut range, mut keys, mut calls) = (range.clone(), Vec::new(), 0);
    loop {
        let page = shard.scan(LWW, &range, max_keys, usize::MAX).unwrap();
        assert!(page.records.len() <= max_keys);
        calls += 1;
        keys.extend(page.records.into_iter().map(|(key, _)| key));
        match page.next {
            Some(next) if range.reverse => range.end = Some(next),
            Some(next) => range.start = next,
            None => return (keys, calls),
        }
    }
}

#[test]
fn scans_in_both_directions_are_ordered_limited_and_resumable() {
    let (_dir, _store, shard) = fresh();
    for key in ["d", "a", "c", "b", "e"] {
        run_write(&shard, write(1, vec![put(key, "value")]));
    }
    run_write(&shard, write(2, vec![delete("c")]));
    let other = Write { namespace: SIBLINGS, ..write(3, vec![put("b2", "other")]) };
    run_write(&shard, other);

    let page = shard.scan(LWW, &range("a", None, false), 2, usize::MAX).unwrap();
    assert_eq!((keys_of(&page), page.next), (vec!["a".into(), "b".into()], Some("d".into())));
    let page = shard.scan(LWW, &range("", None, true), 2, usize::MAX).unwrap();
    assert_eq!((keys_of(&page), page.next), (vec!["e".into(), "d".into()], Some("d".into())));
    let page = shard.scan(LWW, &range("", Some("d"), true), 9, usize::MAX).unwrap();
    assert_eq!((keys_of(&page), page.next), (vec!["b".into(), "a".into()], None));
    let page = shard.scan(LWW, &range("b", Some("e"), false), 9, usize::MAX).unwrap();
    assert_eq!((keys_of(&page), page.next), (vec!["b".into(), "d".into()], None));
    let page = shard.scan(LWW, &range("e", Some("b"), false), 9, usize::MAX).unwrap();
    assert_eq!(page, ScanPage::default());
    let page = shard.scan(LWW, &range("", None, false), 9, 1).unwrap();
    assert_eq!((keys_of(&page), page.next), (vec!["a".into()], Some("b".into())));
}

#[test]
fn a_scan_does_not_read_tombstones() {
    let (_dir, _store, shard) = fresh();
    let count = 5000;
    let names: Vec<String> = (0..count).map(|at| format!("k{at:06}")).collect();
    let deletions: Vec<Command> = names
        .chunks(100)
        .map(|names| Command::Write(write(1, names.iter().map(|name| delete(name)).collect())))
        .collect();
    run(&shard, &deletions);
    run_write(&shard, write(2, vec![put("a", "first"), put("z", "last")]));

    for reverse in [false, true] {
        let (keys, calls) = scan_all(&shard, &range("", None, reverse), 100);
        let mut expected = vec!["a", "z"];
        if reverse {
            expected.reverse();
        }
        assert_eq!(keys, expected);
        assert_eq!(calls, 1);
    }
}

fn any_key(length: Range<usize>) -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(any::<u8>(), length)
}

proptest! {
    #![proptest_config(cases(24))]

    #[test]
    fn pages_of_any_size_cover_the_whole_range(
        keys in prop::collection::btree_map(any_key(1..3), any::<bool>(), 0..40),
        bounds in (any_key(0..2), prop::option::of(any_key(0..2))),
        max_keys in 1usize..5,
        reverse: bool,
    ) {
        let (_dir, _store, shard) = fresh();
        let operations = keys.iter().map(|(key, is_live)| {
            let template = if *is_live { put("", "v") } else { delete("") };
            tombolo_core::command::Operation { key: Bytes::from(key.clone()), ..template }
        });
        run_write(&shard, write(1, operations.collect()));
        let (start, end) = bounds;
        let inside = |key: &&Vec<u8>| start <= **key && end.as_ref().is_none_or(|end| *key < end);
        let mut expected: Vec<Bytes> = keys
            .iter()
            .filter(|(_, is_live)| **is_live)
            .map(|(key, _)| key)
            .filter(inside)
            .map(|key| Bytes::from(key.clone()))
            .collect();
        if reverse {
            expected.reverse();
        }
        let (start, end) = (Bytes::from(start.clone()), end.clone().map(Bytes::from));
        let range = ScanRange { start, end, reverse };
        prop_assert_eq!(scan_all(&shard, &range, max_keys).0, expected);
    }
}

#[test]
fn records_of_several_keys_are_returned_in_order() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1"), put("b", "2")]));
    let keys = ["b", "x", "a"].map(Bytes::from);
    let records: Vec<_> = shard.records(LWW, &keys, false).unwrap().map(Result::unwrap).collect();
    let values: Vec<bool> = records.iter().map(Option::is_some).collect();
    assert_eq!(values, [true, false, true]);
    assert_eq!(records[2], shard.record(LWW, b"a").unwrap());
}

#[test]
fn a_page_includes_tombstones_and_its_frontier() {
    let (_dir, _store, shard) = fresh();
    run_write(&shard, write(1, vec![put("a", "1"), put("b", "1"), put("c", "1"), put("d", "1")]));
    run_write(&shard, write(2, vec![delete("b"), delete("d")]));
    let page_of = |start: &str, end: Option<&str>, keys, bytes| {
        let end = end.map(str::as_bytes);
        shard.page(LWW, start.as_bytes(), end, keys, bytes).unwrap()
    };
    let keys_of = |page: &Page| -> Vec<(Bytes, bool)> {
        page.records.iter().map(|(key, record)| (key.clone(), record.is_dead())).collect()
    };
    let all = [("a", false), ("b", true), ("c", false), ("d", true)];
    let all = all.map(|(key, is_dead)| (Bytes::from(key), is_dead));
    let page = page_of("", None, 9, usize::MAX);
    assert_eq!((keys_of(&page), page.next.as_deref()), (all.to_vec(), None));
    let extent = shard.extent(LWW);
    assert!(page.is_exact && extent.is_exact && page.frontier == extent.frontier);
    assert!(shard.is_at(LWW, &page.frontier) && !shard.is_at(SIBLINGS, &page.frontier));

    let page = page_of("", None, 2, usize::MAX);
    assert_eq!((keys_of(&page), page.next.as_deref()), (all[..2].to_vec(), Some(&b"c"[..])));
    let page = page_of("b", Some("d"), 9, usize::MAX);
    assert_eq!((keys_of(&page), page.next), (all[1..3].to_vec(), None));
    let page = page_of("", None, 9, 1);
    assert_eq!((keys_of(&page), page.next.as_deref()), (all[..1].to_vec(), Some(&b"b"[..])));
    assert!(page_of("x", Some("b"), 9, 9).records.is_empty());
}
