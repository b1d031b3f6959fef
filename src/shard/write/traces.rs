//! The traces of recent writes, which links send along with their changes.
//!
//! They are only in the memory of the leader, so an election, a restart or a long backlog loses them.
//!
//! A link may send a change before its writer learns the outcome. So a local write is remembered before
//! it is proposed, by its timestamp. If the write gets a later one, to follow the value that it
//! replaces, the link may be faster. A change of another region is remembered by its dot.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use tombolo_core::{Change, Content, Dot, HybridTime, NamespaceId, RegionId};
use tombolo_trace::TraceContext;

/// The number of traces that a shard remembers.
const TRACES_MAX: usize = 4096;

/// The traces of a shard's recent writes.
pub struct WriteTraces {
    region: RegionId,
    recent: Mutex<Recent>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Local(HybridTime),
    Received(NamespaceId, Dot),
}

#[derive(Default)]
struct Recent {
    traces: BTreeMap<Key, TraceContext>,
    /// The oldest first.
    order: VecDeque<Key>,
}

impl WriteTraces {
    pub(crate) fn new(region: RegionId) -> Self {
        Self { region, recent: Mutex::default() }
    }

    /// Remembers the trace of the current request, if it is sampled, for its write at `time`.
    pub(crate) fn add_local(&self, time: HybridTime) {
        if let Some(trace) = tombolo_trace::sampled() {
            self.add(Key::Local(time), trace);
        }
    }

    /// Remembers the trace that has arrived with a change.
    pub fn add_received(&self, namespace: NamespaceId, change: &Change, trace: TraceContext) {
        self.add(Key::Received(namespace, change.first()), trace);
    }

    /// The traces of those changes that have one, each with the position of its change.
    pub fn find<'a>(
        &self,
        namespace: NamespaceId,
        changes: impl IntoIterator<Item = &'a Change>,
    ) -> Vec<(usize, TraceContext)> {
        let recent = self.recent.lock();
        if recent.traces.is_empty() {
            return Vec::new();
        }
        let trace = |(position, change)| {
            Some((position, *recent.traces.get(&self.key(namespace, change)?)?))
        };
        changes.into_iter().enumerate().filter_map(trace).collect()
    }

    fn key(&self, namespace: NamespaceId, change: &Change) -> Option<Key> {
        if change.actor.region != self.region {
            return Some(Key::Received(namespace, change.first()));
        }
        let sibling = &change.deltas.first()?.sibling;
        // An expiry has the timestamp of its value.
        (!matches!(sibling.content, Content::Expired { .. })).then_some(Key::Local(sibling.time))
    }

    fn add(&self, key: Key, trace: TraceContext) {
        let mut recent = self.recent.lock();
        if recent.traces.insert(key, trace).is_none() {
            recent.order.push_back(key);
        }
        if recent.order.len() > TRACES_MAX
            && let Some(oldest) = recent.order.pop_front()
        {
            recent.traces.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_traces_are_forgotten() {
        let traces = WriteTraces::new(RegionId(1));
        let key = |number| Key::Local(HybridTime::from_bits(number));
        let trace = TraceContext::new([1; 16], [1; 8], true).unwrap();
        (0..=TRACES_MAX as u64).for_each(|number| traces.add(key(number), trace));
        let recent = traces.recent.lock();
        assert_eq!((recent.traces.len(), recent.order.len()), (TRACES_MAX, TRACES_MAX));
        assert!(!recent.traces.contains_key(&key(0)));
    }
}
