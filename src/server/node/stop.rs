//! Stops a node.
//!
//! Order: not ready → leadership transferred → new requests refused → streams and links ended → ports
//! closed → groups stopped → remaining connections and tasks cut → audit log, store and Raft log
//! closed.

use std::{pin::pin, time::Duration};

use tokio::time::timeout;
use tombolo_audit::Event;
use tombolo_tasks::blocking;

use super::Node;
use crate::config::Config;

/// Time limit for each step of a stop after the drain.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What follows when a step exceeds its time limit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SlowStep {
    /// The next step. For a process that exits afterwards, which a hung disk must not prevent.
    Skip,
    /// More waiting. For a process that continues, and may start the node again.
    Wait,
}

impl SlowStep {
    /// Runs a step, and logs `warning` if it is slow.
    async fn run(self, warning: &str, step: impl Future<Output = ()>) {
        let mut step = pin!(step);
        if timeout(CLOSE_TIMEOUT, &mut step).await.is_err() {
            tombolo_log::warn!("{warning}");
            if self == Self::Wait {
                step.await;
            }
        }
    }
}

impl Node {
    pub(super) async fn stop_with(self, config: &Config, slow: SlowStep) {
        self.drain(config, slow).await;
        let Self { traces, audit_log, all_tasks, store, log, .. } = self;
        traces.close().await;
        all_tasks.abort();
        if let Some(log) = audit_log {
            log.record(Event::of_node("NodeStopped"));
            let warning = "the audit log did not close in time; its last lines may be missing";
            slow.run(warning, blocking(move || log.close())).await;
        }
        let store_closed = store.closed();
        drop((
            store,
            self.consensus,
            self.control,
            self.supervisor,
            self.checks,
            self.access,
            self.debug,
        ));
        // Each connection has the store, and so has a thread that reads for an abandoned request.
        let closed = async {
            all_tasks.wait().await;
            store_closed.await;
            crate::directory::note_clean_stop(config);
        };
        let warning = "the data store did not close in time; the Raft log restores what is missing";
        slow.run(warning, closed).await;
        let warning = "the Raft log did not close in time; it recovers at the next start";
        slow.run(warning, blocking(move || log.close())).await;
    }

    /// Hands over the leadership, and ends requests, links and Raft groups.
    async fn drain(&self, config: &Config, slow: SlowStep) {
        tombolo_log::info!(timeout = ?config.drain.timeout, "draining");
        self.checks.start_drain();
        tokio::time::sleep(config.drain.initial_wait).await;
        let shards = self.consensus.transfer_leadership(config.drain.timeout).await;
        if shards > 0 {
            tombolo_log::warn!(shards, "leadership was not transferred in time");
        }
        self.admission.start_drain();
        self.stop_streams.cancel();
        self.stop_ports.cancel();
        // Also ends the peers' append streams, which would keep the Raft port open.
        slow.run("the Raft groups did not stop in time", self.consensus.shutdown()).await;
        self.shards().end_waits_for_entries();
        if timeout(config.drain.timeout, self.tasks.wait()).await.is_err() {
            tombolo_log::warn!("some streams did not end in time");
        }
        self.cut_connections.cancel();
    }
}
