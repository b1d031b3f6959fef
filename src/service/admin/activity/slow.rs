//! `ListSlowRequests`. The tracer keeps them.

use std::{
    cmp::Reverse,
    time::{Duration, SystemTime},
};

use tombolo_proto::v1 as pb;
use tombolo_shard::catalog::Topology;
use tombolo_trace::{SlowRequest, Tracer};

use super::order_of;
use crate::region::is_requested;

pub(super) fn part(
    tracer: &Tracer,
    topology: &Topology,
    namespace: &str,
    limit: usize,
) -> pb::ListSlowRequestsResponse {
    let all = tracer.slow_requests().into_iter().rev().map(|it| encode(it, topology.node.0));
    pb::ListSlowRequestsResponse {
        region: topology.local_name(),
        time: Some(SystemTime::now().into()),
        requests: all.filter(|it| is_requested(namespace, &it.namespace)).take(limit).collect(),
        threshold_seconds: tracer.slow_after().as_secs_f64(),
        total: tracer.counts().slow_requests,
        missing_nodes: Vec::new(),
    }
}

pub(super) fn merge(
    mut all: pb::ListSlowRequestsResponse,
    others: Vec<pb::ListSlowRequestsResponse>,
    limit: usize,
) -> pb::ListSlowRequestsResponse {
    for other in others {
        all.total += other.total;
        all.requests.extend(other.requests);
    }
    all.requests.sort_by_key(|it| Reverse(order_of(it.time)));
    all.requests.truncate(limit);
    all
}

fn encode(mut slow: SlowRequest, node_id: u64) -> pb::SlowCall {
    slow.stages.sort_by_key(|&(_, time)| Reverse(time));
    let stage = |(name, time): (&str, Duration)| pb::StageTime {
        stage: name.to_owned(),
        seconds: time.as_secs_f64(),
    };
    pb::SlowCall {
        time: Some(slow.end.into()),
        node_id,
        method: slow.request.method().to_owned(),
        namespace: slow.namespace.unwrap_or_default(),
        shard: slow.shard.map(Into::into),
        code: slow.outcome.code.to_owned(),
        reason: slow.outcome.reason.unwrap_or_default().to_owned(),
        seconds: slow.total.as_secs_f64(),
        stages: slow.stages.into_iter().map(stage).collect(),
        trace_id: slow.trace_id.unwrap_or_default(),
        forwarded: slow.request.is_forwarded,
    }
}
