//! Rewrites the files that have an older data key, and then destroys that key.
//!
//! A renewal runs for as long as the keyring has more than one data key. Its only state is that of the
//! files, so it continues after a restart.

use std::{
    collections::BTreeSet,
    io,
    time::{Duration, Instant},
};

use anyhow::Context;
use tombolo_encryption::{DataKeyId, SmallFiles};
use tombolo_raftlog::RaftLog;
use tombolo_storage::{Renewal as Progress, Store};
use tombolo_tasks::{Failure, Worker, blocking};

use super::NodeKeys;

/// Pauses after a pass that has found no older key, has to wait, or has failed.
const IDLE_PAUSE: Duration = Duration::from_secs(60);
const WAIT_PAUSE: Duration = Duration::from_millis(200);
const ERROR_PAUSE: Duration = Duration::from_secs(2);
/// While files are rewritten, they are counted this often. A count opens every file.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// Everything that has encrypted files.
#[derive(Clone)]
pub(crate) struct Renewal {
    pub(crate) keys: NodeKeys,
    pub(crate) files: SmallFiles,
    pub(crate) log: RaftLog,
    pub(crate) store: Store,
}

impl Renewal {
    pub(crate) async fn run(self, mut worker: Worker) {
        let mut next_count = Instant::now();
        while let Some(mut pass) = worker.next_pass_or(self.keys.key_added.notified()).await {
            let (start, renewal) = (Instant::now(), self.clone());
            let counts = next_count <= start;
            let result = blocking(move || renewal.pass(counts)).await;
            if counts {
                next_count = Instant::now() + COUNT_INTERVAL;
            }
            self.report(&result);
            // It is a problem of its own.
            let result = result.map_err(|error| Failure::of(&*error).expected_if(true));
            let pause = match pass.check("check or renew the data keys", result) {
                Some(Progress::Done) => IDLE_PAUSE,
                Some(Progress::More) => Duration::ZERO,
                Some(Progress::Waits(_)) => WAIT_PAUSE,
                None => ERROR_PAUSE,
            };
            // Leaves at least half of the disk's time to requests.
            pass.pause_for(pause.max(start.elapsed()));
        }
    }

    fn pass(&self, counts: bool) -> anyhow::Result<Progress> {
        let _lock = self.keys.hold_lock().map_err(anyhow::Error::msg)?;
        let progress = if self.keys.is_renewing() { self.rewrite() } else { Ok(Progress::Done) };
        if counts || matches!(progress, Ok(Progress::Done)) {
            // This also repairs a damaged copy of the keyring.
            for id in self.keys.keyring.remove_unused(|| self.count_files())? {
                tracing::info!(id, "destroyed a data key that no file has any more");
            }
        }
        Ok(match progress? {
            _ if !self.keys.is_renewing() => Progress::Done,
            Progress::Done => Progress::Waits("a file with an older key is still open"),
            progress => progress,
        })
    }

    /// Takes one step in each part, even if another one fails.
    fn rewrite(&self) -> anyhow::Result<Progress> {
        let check_space = |bytes| self.store.check_free_space(bytes).map_err(io::Error::other);
        let (files, log, store) =
            (self.files.renew(), self.log.renew(check_space), self.store.renew());
        files.context("cannot rewrite a file of the data directory")?;
        // Its text already includes the cause.
        let is_log_done = log.map_err(anyhow::Error::msg).context("cannot rewrite the Raft log")?;
        Ok(match store.context("cannot rewrite the data store")? {
            Progress::Done if !is_log_done => Progress::Waits("the Raft log is being copied"),
            progress => progress,
        })
    }

    /// Updates the status, and returns the data keys that files have.
    fn count_files(&self) -> anyhow::Result<BTreeSet<DataKeyId>> {
        let mut total = self.files.key_use().context("cannot read a file of the data directory")?;
        for (id, used) in self.log.key_use()?.into_iter().chain(self.store.key_use()?) {
            *total.entry(id).or_default() += used;
        }
        let ids = total.keys().copied().collect();
        self.keys.status.lock().key_use = total;
        Ok(ids)
    }

    fn report(&self, result: &anyhow::Result<Progress>) {
        let error = result.as_ref().err().map(|error| format!("{error:#}")).unwrap_or_default();
        let mut status = self.keys.status.lock();
        if !error.is_empty() && status.renewal_problem.is_empty() {
            tracing::warn!(error, "cannot check or renew the data keys; trying again");
        }
        status.renewal_problem = error;
        status.renewal_waits_for =
            if let Ok(Progress::Waits(reason)) = result { reason } else { "" };
    }
}
