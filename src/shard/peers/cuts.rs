//! The cuts of other regions at which backups want to pin this shard. Links hold back the parts of later commits.
//!
//! A hold only lets a backup succeed under load. It ends by itself, and the backup checks its pins afterwards.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{sync::watch, time::Instant};
use tombolo_core::{Actor, Change, NamespaceId, pending::OriginCut};

/// How long a backup can delay a change, while other shards catch up and are pinned.
const DELAY_MAX: Duration = Duration::from_secs(15);

/// By the id of their backup.
#[derive(Debug, Default)]
pub struct PeerCuts(watch::Sender<BTreeMap<u64, Hold>>);

#[derive(Debug)]
pub struct Hold {
    cuts: BTreeMap<Actor, Arc<OriginCut>>,
    until: Instant,
    first_delay: OnceLock<Instant>,
}

impl PeerCuts {
    /// Replaces the cuts of a backup.
    pub fn hold(&self, id: u64, cuts: BTreeMap<Actor, Arc<OriginCut>>, until: Instant) {
        self.0.send_modify(|holds| {
            holds.retain(|_, hold| Instant::now() < hold.until);
            holds.insert(id, Hold { cuts, until, first_delay: OnceLock::new() });
        });
    }

    pub fn of(&self, id: u64) -> BTreeMap<Actor, Arc<OriginCut>> {
        self.0.borrow().get(&id).map(|hold| hold.cuts.clone()).unwrap_or_default()
    }

    pub fn release(&self, id: u64) {
        self.0.send_if_modified(|holds| holds.remove(&id).is_some());
    }

    /// Whether a change that could be applied must wait for a backup.
    pub fn holds_back(&self, namespace: NamespaceId, change: &Change) -> bool {
        let is_later = |cut: &Arc<OriginCut>| cut.last_write(namespace) < change.first_seq;
        let holds = |hold: &Hold| {
            hold.cuts.get(&change.actor).is_some_and(is_later)
                && Instant::now() < hold.until
                && hold.first_delay.get_or_init(Instant::now).elapsed() < DELAY_MAX
        };
        !change.commit.is_empty() && self.0.borrow().values().any(holds)
    }

    /// Changes when a hold is replaced or released.
    pub fn watch(&self) -> watch::Receiver<BTreeMap<u64, Hold>> {
        self.0.subscribe()
    }
}
