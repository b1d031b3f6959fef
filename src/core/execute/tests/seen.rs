//! Deletions with a context under `lww`.

use std::sync::Arc;

use super::*;
use crate::{
    catalog::Namespace,
    level,
    policy::{self, Epoch, EpochKind, NamespacePolicy, Recorded},
};

#[test]
fn a_deletion_that_finds_no_value_is_logged_and_hides_no_concurrent_write() {
    let lww = |region, wall, content, context| Write {
        rule: Rule::Lww,
        ..write(region, wall, vec![Operation { key: "a".into(), content, context }])
    };
    let expiring = Content::Value { data: "old".into(), expire: HybridTime::new(20, 0) };
    let nothing = VersionVector::new();
    for (first, has_new_homes) in [(expiring, false), (Content::Tombstone, true)] {
        let mut us = MemoryState { level: level::NEWEST, ..MemoryState::default() };
        let mut eu = us.clone();
        run(&mut us, lww(1, 10, first, None));
        ingest(&mut eu, 2, Rule::Lww, us.changes_above(NS, &nothing));
        // In place, as a touch is.
        run(&mut eu, lww(2, 0, Content::value("new"), None));
        if has_new_homes {
            let namespace = Namespace { id: NS, ..Namespace::default_namespace() };
            let mut listed = NamespacePolicy::initial(&namespace);
            listed.writers.epoch = Epoch::ZERO.next(EpochKind::Forced, RegionId(1));
            us.policies
                .insert(NS, Arc::new(Recorded::new(listed, actor(1), policy::Stage::Holding)));
        }

        for seq in 2..4 {
            let checks = vec![Check { key: "a".into(), condition: Condition::OnlySeen }];
            let deletion =
                Write { checks, ..lww(1, 30, Content::Tombstone, Some(nothing.clone())) };
            let result = written(run(&mut us, deletion)).remove(0);
            assert_eq!((result.dot.seq, result.conflict), (seq, false));
        }
        let changes = us.changes_above(NS, &eu.frontier(NS));
        ingest(&mut eu, 2, Rule::Lww, changes);
        assert_eq!(values(&eu, "a"), ["new"], "{has_new_homes}");
    }
}
