//! Changes the stored results of requests: it keeps those that a repair receives, and reverses duplicated additions.
//!
//! Not here: the rules ([`tombolo_core::command::Trail`]), and the search for such additions (`tombolo-upkeep`).

use std::{sync::atomic::Ordering, time::Duration};

use tokio::time::Instant;
use tombolo_core::{
    Command,
    catalog::Namespace,
    command::{ChangeResults, ResultsChange},
};

use crate::{error::ShardError, shard::Shard};

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);

impl Shard {
    /// # Errors
    /// See [`ShardError`]. Safe to repeat.
    pub async fn change_results(
        &self,
        namespace: &Namespace,
        change: ResultsChange,
    ) -> Result<(), ShardError> {
        let (&Namespace { id: namespace, rule, .. }, deadline) =
            (namespace, Instant::now() + PROPOSAL_TIMEOUT);
        let time = match change {
            ResultsChange::Keep(_) => {
                self.check_headroom()?;
                self.clock().now()
            }
            ResultsChange::Reverse(_) => {
                self.trust().require_trusted(deadline).await?;
                self.next_timestamp(deadline).await?
            }
        };
        let command = ChangeResults { namespace, rule, local: self.actor(), time, change };
        // After an erasure, not even the Raft log may have the command.
        if self.policies().stage_of(namespace).takes_repairs() {
            self.propose(&Command::ChangeResults(Box::new(command)), deadline).await?;
        }
        Ok(())
    }

    /// Makes the next cleanup search for additions to reverse.
    pub fn expect_duplicates(&self) {
        self.inner.state.expects_duplicates.store(true, Ordering::Release);
    }

    /// Whether that search is due. The caller makes it.
    pub fn take_expected_duplicates(&self) -> bool {
        self.inner.state.expects_duplicates.swap(false, Ordering::AcqRel)
    }
}
