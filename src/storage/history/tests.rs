//! Histories agree with the records, logs and ledgers of random shards, for pages of any size.

use std::collections::BTreeSet;

use proptest::prelude::*;
use tombolo_core::{Command, command::Trim, testing::MemoryState};

use super::*;
use crate::testing::*;

const NOW: HybridTime = HybridTime::from_bits(u64::MAX);

fn query(namespace: NamespaceId, key: &str, limit: usize, read_bytes_max: usize) -> Query {
    Query {
        namespace,
        rule: rule(namespace),
        key: Bytes::copy_from_slice(key.as_bytes()),
        position: None,
        limit,
        value_bytes_max: 1 << 20,
        read_bytes_max,
        now: NOW,
    }
}

fn pages(shard: &ShardStore, mut query: Query) -> Vec<Page> {
    let mut pages = Vec::new();
    for _ in 0..10_000 {
        let page = shard.history(&query).unwrap();
        query.position = page.next.as_ref().map(|it| Position::from_bytes(it.to_bytes()).unwrap());
        pages.push(page);
        if query.position.is_none() {
            return pages;
        }
    }
    panic!("the history does not end");
}

fn writes(pages: Vec<Page>) -> Vec<Write> {
    pages.into_iter().flat_map(|page| page.writes).collect()
}

fn check(shard: &ShardStore, state: &MemoryState, namespace: NamespaceId, key: &str) {
    let logged = state.changes.iter().filter(|((id, ..), _)| *id == namespace);
    let logged: Vec<&Delta> =
        logged.flat_map(|(_, change)| &change.deltas).filter(|it| it.key == key).collect();
    let ledger = state.ledger.iter().filter(|((id, _), it)| *id == namespace && it.key == key);
    let lost: BTreeSet<Dot> = ledger.map(|(_, entry)| entry.loser.dot).collect();
    let record = shard.record(namespace, key.as_bytes()).unwrap().unwrap_or_default();
    let current: BTreeSet<Dot> = record.siblings().iter().map(|it| it.dot).collect();
    let mut expected = &lost | &current;
    expected.extend(logged.iter().map(|delta| delta.sibling.dot));

    for (limit, read_bytes_max) in [(1000, READ_BYTES_MAX), (1, READ_BYTES_MAX), (2, 1)] {
        let writes = writes(pages(shard, query(namespace, key, limit, read_bytes_max)));
        let mut dots: Vec<Dot> = writes.iter().map(|write| write.sibling.dot).collect();
        dots.sort_unstable();
        assert_eq!(dots, Vec::from_iter(expected.clone()), "{limit}");
        for Write { sibling, fate, overwritten_by, .. } in writes {
            let dot = sibling.dot;
            let by = logged.iter().filter(|it| it.supersedes.contains(&dot));
            let by: Vec<Dot> = by.map(|it| it.sibling.dot).collect();
            if current.contains(&dot) {
                assert_eq!(fate, Fate::Current);
            } else if lost.contains(&dot) {
                assert!(matches!(fate, Fate::Lost(_, head) if head.loser == dot));
            } else if !by.is_empty() {
                assert_eq!(fate, Fate::Overwritten);
                assert!(by.contains(&overwritten_by.unwrap().0));
            } else if !sibling.content.is_deletion() {
                assert_eq!(fate, Fate::Gone);
            }
        }
    }
}

proptest! {
    #![proptest_config(cases(16))]

    #[test]
    fn each_known_write_is_listed_once_with_its_fate(events in events()) {
        let (history, (_dir, _store, shard)) = (history(&events), fresh());
        shard.apply(&history.entries).unwrap();
        let state = history.states.last().unwrap();
        // An unfinished repair has ledger entries of writes that are not applied yet.
        for namespace in [LWW, SIBLINGS].into_iter().filter(|&it| shard.staged_source(it).is_none()) {
            (0..6).for_each(|key| check(&shard, state, namespace, &format!("key-{key}")));
        }
    }
}

fn trim(shard: &ShardStore, seq: u64) {
    let upto = [(LOCAL, seq)].into_iter().collect();
    run(shard, &[Command::Trim(Trim { namespace: LWW, upto })]);
}

#[test]
fn a_page_reads_a_bounded_part_and_says_which() {
    let (_dir, _store, shard) = fresh();
    let key = |wall: u64| if wall.is_multiple_of(100) { "k" } else { "other" };
    let commands = (1..=500).map(|wall| Command::Write(write(wall, vec![put(key(wall), "v")])));
    run(&shard, &commands.collect::<Vec<_>>());

    let (all, mut listed) = (pages(&shard, query(LWW, "k", 1000, 2000)), BTreeSet::new());
    assert!(all.len() > 10 && all.iter().any(|page| page.writes.is_empty()));
    for page in &all {
        listed.extend(page.writes.iter().map(|write| write.sibling.time.physical_ms()));
        let since = page.complete_since.map_or(0, HybridTime::physical_ms);
        assert!((since + 1..=500).all(|wall| key(wall) != "k" || listed.contains(&wall)));
    }
    assert_eq!((all.last().unwrap().complete_since, listed.len()), (None, 5));

    // The log is trimmed between two pages.
    let mut query = query(LWW, "k", 2, READ_BYTES_MAX);
    query.position = shard.history(&query).unwrap().next;
    trim(&shard, 250);
    let last = shard.history(&query).unwrap();
    let times: Vec<_> = last.writes.iter().map(|write| write.sibling.time).collect();
    assert_eq!((times, last.next, last.complete_since), (vec![time(300)], None, Some(time(251))));

    trim(&shard, 500);
    let only = shard.history(&Query { position: None, ..query }).unwrap();
    assert_eq!((only.writes.len(), &only.writes[0].fate), (1, &Fate::Current));
    assert_eq!(only.complete_since, Some(NOW));
}

#[test]
fn a_write_in_place_does_not_make_the_history_look_older() {
    let (_dir, _store, shard) = fresh();
    for (wall, key) in [(10, "touched"), (50, "k"), (0, "touched"), (90, "k")] {
        run_write(&shard, write(wall, vec![put(key, "v")]));
    }
    trim(&shard, 2);
    let page = shard.history(&query(LWW, "k", 100, READ_BYTES_MAX)).unwrap();
    assert_eq!(page.complete_since, Some(time(90)), "the write at 50 is missing");
}
