//! Carries the traces of sampled writes over a link, and records where they are applied.
//!
//! Not here: remembering the traces ([`tombolo_shard::WriteTraces`]).

use std::time::SystemTime;

use tombolo_core::{Actor, Change, Dot, catalog::Namespace};
use tombolo_proto::internal::v1 as pb;
use tombolo_shard::Shard;
use tombolo_trace::{TraceContext, Tracer};

/// Encodes traces, each given with the position of its change in the message.
pub(crate) fn encode(traces: Vec<(usize, TraceContext)>) -> Vec<pb::ChangeTrace> {
    let encode = |(position, trace): (usize, TraceContext)| pb::ChangeTrace {
        position: position as u64,
        traceparent: trace.to_string(),
    };
    traces.into_iter().map(encode).collect()
}

/// The trace of the change at a position of a message. A damaged one is ignored.
pub(crate) fn decode(traces: &[pb::ChangeTrace], position: usize) -> Option<TraceContext> {
    let found = traces.binary_search_by_key(&(position as u64), |trace| trace.position).ok()?;
    traces[found].traceparent.parse().ok()
}

/// The traced changes of a batch that is being applied.
pub(crate) struct TracedChanges {
    tracer: Tracer,
    start: SystemTime,
    /// The last dot of each, and its trace.
    changes: Vec<(Dot, TraceContext)>,
}

impl TracedChanges {
    /// `None` if there is nothing to record.
    pub(crate) fn of(
        tracer: &Tracer,
        shard: &Shard,
        namespace: &Namespace,
        batch: &[Change],
    ) -> Option<Self> {
        if !tracer.is_on() {
            return None;
        }
        let traces = shard.traces().find(namespace.id, batch).into_iter();
        let changes: Vec<_> = traces.map(|(at, trace)| (batch[at].last(), trace)).collect();
        (!changes.is_empty()).then(|| Self {
            tracer: tracer.clone(),
            start: SystemTime::now(),
            changes,
        })
    }

    /// Records a span for each change that is applied now. `source` has sent them.
    pub(crate) fn finish(self, shard: &Shard, namespace: &Namespace, source: Actor) {
        let (applied, topology) = (shard.frontier(namespace.id), shard.topology());
        let time = self.start..SystemTime::now().max(self.start);
        for (dot, origin) in self.changes.into_iter().filter(|(dot, _)| applied.covers(*dot)) {
            let attributes = vec![
                ("tombolo.namespace", namespace.name.clone().into()),
                ("tombolo.shard", shard.id().0.into()),
                ("tombolo.origin_region", topology.region_name(dot.actor.region).into()),
                ("tombolo.source_region", topology.region_name(source.region).into()),
            ];
            self.tracer.record_consumer("apply_change", origin, time.clone(), attributes);
        }
    }
}
