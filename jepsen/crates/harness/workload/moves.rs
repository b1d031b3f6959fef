//! Moves the home of the namespace from region to region, while the workload `home` or `lock` runs.

use super::NAMESPACE;
use crate::cluster::Cluster;
use crate::recorder::Recorder;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Time between two attempts.
const INTERVAL: Duration = Duration::from_secs(2);
/// The name of a move in the history.
pub(crate) const MOVE: &str = "move-home";
/// Minimum number of moves for a meaningful run.
pub(crate) const MOVES_MIN: usize = 3;

/// Runs until `stop` is cancelled. During a fault, the command may fail, or find an earlier move
/// unfinished; it is then tried on another node.
pub(crate) async fn run(cluster: Arc<Cluster>, recorder: Arc<Recorder>, stop: CancellationToken) {
    let regions = cluster.plan.holders();
    let moves = async {
        let mut homes = regions.iter().cycle().skip(1).peekable();
        for node in cluster.layout.nodes_of(&regions[0]).collect::<Vec<_>>().iter().cycle() {
            sleep(INTERVAL).await;
            let Some(home) = homes.peek() else { return };
            let command = ["ctl", "namespace", "move-home", NAMESPACE, "--to", home];
            if cluster.run(&node.name, &command).await.is_ok() {
                recorder.record_fault(MOVE, json!(homes.next()));
            }
        }
    };
    stop.run_until_cancelled(moves).await;
}
