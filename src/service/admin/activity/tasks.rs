//! `ListTasks`: the background tasks of each node.

use std::time::Duration;

use tombolo_proto::v1 as pb;
use tombolo_shard::Shards;
use tombolo_tasks::TaskReport;

/// The tasks of this node.
pub(super) fn part(shards: &Shards) -> pb::ListTasksResponse {
    let seconds = |time: Option<Duration>| time.map(|it| it.as_secs_f64());
    let encode = |report: TaskReport| {
        let (last_error, error_age) = report.last_error.unzip();
        pb::BackgroundTask {
            node_id: shards.topology().node.0,
            name: report.name.to_owned(),
            last_pass_age_seconds: seconds(report.last_pass),
            running_seconds: seconds(report.running),
            failing_seconds: seconds(report.failing),
            last_error: last_error.unwrap_or_default(),
            last_error_age_seconds: seconds(error_age),
        }
    };
    pb::ListTasksResponse {
        region: shards.topology().local_name(),
        tasks: shards.tasks().reports().into_iter().map(encode).collect(),
        missing_nodes: Vec::new(),
    }
}

pub(super) fn merge(
    mut own: pb::ListTasksResponse,
    others: Vec<pb::ListTasksResponse>,
    missing_nodes: Vec<pb::MissingNode>,
) -> pb::ListTasksResponse {
    own.tasks.extend(others.into_iter().flat_map(|it| it.tasks));
    own.tasks.sort_by_key(|it| it.node_id);
    pb::ListTasksResponse { missing_nodes, ..own }
}
