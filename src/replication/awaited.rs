//! The peers that lack changes for which a request waits. Their repairs ignore the namespace's rate.
//!
//! The region of the request says so in its heartbeats while the request waits. The receiver repeats it in
//! its acknowledgements to all peers, because any of them may be the source of its repair.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tombolo_core::{NamespaceId, RegionId, ShardId};

use crate::gate::Gate;

#[derive(Debug, Default)]
pub(crate) struct AwaitedPeers(Mutex<BTreeMap<(RegionId, ShardId, NamespaceId), Weak<Awaited>>>);

/// A peer is awaited in a namespace for as long as this exists.
#[derive(Debug)]
pub(crate) struct Awaited;

impl Awaited {
    pub(crate) fn begin(gate: &Gate, namespace: NamespaceId) -> Arc<Self> {
        let (mut peers, awaited) = (gate.statuses.awaited.0.lock(), Arc::new(Self));
        peers.retain(|_, it| it.strong_count() > 0);
        peers.insert((gate.peer, gate.shard.id(), namespace), Arc::downgrade(&awaited));
        awaited
    }

    pub(crate) fn exists(gate: &Gate, namespace: NamespaceId) -> bool {
        let peers = gate.statuses.awaited.0.lock();
        peers.get(&(gate.peer, gate.shard.id(), namespace)).is_some_and(|it| it.strong_count() > 0)
    }
}
