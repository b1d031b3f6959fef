//! Restocks that several regions execute. The simulation has the random histories.

use super::*;
use crate::{
    bounded::restock::{Clearance, Mark, PENDING_MAX, Restock},
    command::Collect,
};

impl World {
    /// With the reports that the other holders would send now.
    fn clearance(&self, at: usize) -> Clearance {
        let local = self.shards[at].frontier(NS);
        let seen = |other: usize| {
            let (actor, theirs) = (self.actor(other), self.shards[other].frontier(NS));
            (
                actor,
                if theirs.get(actor) <= local.get(actor) { theirs.get(self.actor(at)) } else { 0 },
            )
        };
        let others = [US, EU, AP]
            .into_iter()
            .filter(|&it| it != at && self.recorded(it).stage != Stage::Absent);
        Clearance::new(self.recorded(at), &self.shards[at].members, false, others.map(seen)).0
    }

    fn restock(&mut self, at: usize, request: u64) -> Reply {
        let restock = Restock { amount: 10, increase: 10, clearance: self.clearance(at) };
        self.write(at, Some(request), vec![Action::Restock(Box::new(restock))])
    }

    fn confirm(&mut self, at: usize) -> bool {
        self.write(at, None, vec![Action::Confirm(Box::new(self.clearance(at)))]) == Reply::Written
    }

    /// Returns the number of tombstones that remain.
    fn collect(&mut self, at: usize) -> usize {
        let state = &self.shards[at];
        let keys = state.records_in(NS).map(|(key, _)| key.clone()).collect();
        let (stable, members) = (state.frontier(NS), state.members.clone());
        self.run(at, &Command::Collect(Collect { namespace: NS, stable, members, keys }));
        self.shards[at].records_in(NS).filter(|(_, it)| it.is_dead()).count()
    }
}

#[test]
fn a_restock_in_three_regions_gives_rights_once_without_stored_results() {
    let mut world = World::new();
    for at in [US, EU, AP] {
        world.restock(at, 1);
        world.shards[at].requests.clear();
        assert!(!world.confirm(at));
    }
    assert_eq!(world.rights(), [10, 0, 0]);
    world.settle();
    assert_eq!(world.collect(EU), 2, "the receipt and the reminder");
    assert!(world.confirm(EU) && world.confirm(AP));
    world.settle();
    world.shards[EU].requests.clear();
    assert_eq!(world.restock(EU, 1), Reply::Written);
    assert_eq!((world.rights(), world.counter(EU).sum()), ([10, 0, 0], 10));
    assert_eq!(world.collect(EU), 0);
}

#[test]
fn readers_count_a_restock_once_before_its_duplicates_are_subtracted() {
    let mut world = World::new();
    for (at, request) in [(US, 1), (EU, 1), (AP, 1), (EU, 2), (AP, 2), (AP, 3)] {
        world.restock(at, request);
    }
    world.settle();
    assert_eq!(world.counter(US).sum(), 60);
    for confirming in [AP, EU, AP] {
        assert_eq!([US, EU, AP].map(|at| world.shards[at].shown_sum(NS)), [30; 3]);
        world.confirm(confirming);
        world.settle();
    }
    assert_eq!((world.counter(US).sum(), world.shards[US].shown_sum(NS)), (30, 30));
}

#[test]
fn a_junior_region_waits_for_a_pending_duplicate_of_a_senior_one() {
    let mut world = World::new();
    world.restock(EU, 1);
    world.restock(AP, 1);
    world.settle();
    assert!(!world.confirm(AP) && world.confirm(EU));
    world.settle();
    assert!(world.confirm(AP));
    assert_eq!((world.rights(), world.counter(AP).sum()), ([0, 10, 0], 10));
}

#[test]
fn an_heir_gets_the_pending_restocks_of_leavers_once() {
    let mut world = World::new();
    for (at, request) in [(US, 1), (EU, 1), (EU, 2), (AP, 2)] {
        world.restock(at, request);
    }
    assert!(world.hold_in(&[US]));
    world.settle();
    assert_eq!(world.rights(), [10, 0, 0]);
    assert_eq!(world.shards[US].shown_sum(NS), 20);
    assert!(world.confirm(US) && !world.confirm(US));
    assert_eq!(world.shards[US].shown_sum(NS), 20);
    assert_eq!((world.rights(), world.counter(US).sum()), ([20, 0, 0], 20));
}

#[test]
fn too_many_pending_restocks_wait_for_the_earlier_ones() {
    let mut world = World::new();
    for request in 1..=PENDING_MAX as u64 {
        assert_eq!(world.restock(EU, request), Reply::Written);
    }
    assert_eq!(world.restock(EU, 0), Reply::Lacks(0));
    world.pull(US, EU);
    assert!(world.confirm(EU));
    assert_eq!(world.restock(EU, 0), Reply::Written);
    assert_eq!(world.rights()[EU], 10 * PENDING_MAX as i128);
}

#[test]
fn the_keys_of_marks_never_change() {
    let receipt = Mark { key: KEY, tag: Some(crate::request::RequestTag(7)) };
    assert_eq!(receipt.to_key(), b"stock\0\x01\x30\xffrestock\0\0\0\0\0\0\0\x07"[..]);
    assert_eq!(Mark::from_key(&receipt.to_key()), Some(receipt));
}

#[test]
fn a_backup_with_pending_duplicates_restores_each_restock_once() {
    let mut world = World::new();
    for (at, request) in [(US, 1), (EU, 1), (EU, 2), (AP, 2), (AP, 3)] {
        world.restock(at, request);
    }
    world.settle();
    // The second restore is that of a backup of the restored cluster.
    for incarnation in [1024, 4096] {
        world.decide(US, incarnation, MemberState::Active);
        let recorded = Recorded::new(world.policy.clone(), world.actor(US), Stage::Holding);
        world.shards[US].set_policy(NS, Some(recorded));
        // A new region with the number of a former one writes its share.
        world.add(EU, 0);
        world.settle();
        assert_eq!(world.reclaim(US, None), Ok(true));
        world.close(US, US);
        world.settle();
        assert!(world.rights()[US] <= 30);
        for _ in 0..2 {
            assert_eq!(world.shards[AP].shown_sum(NS), 30);
            world.confirm(US);
            world.settle();
        }
        assert_eq!((world.rights(), world.counter(AP).sum()), ([30, 0, 0], 30));
    }
}
