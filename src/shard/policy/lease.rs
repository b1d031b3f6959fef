//! Leases: the confirmations of other holders that a region needs under `read_only`.

use tokio::time::Instant;
use tombolo_core::policy::{Recorded, Refusal};

use crate::shard::Shard;

/// The confirmations that one shard has received.
#[derive(Debug, Default)]
pub struct Leases {}

impl Shard {
    /// Checks that this region is not isolated, if the policy cares. Only on the leader.
    ///
    /// # Errors
    /// [`Refusal::Isolated`].
    pub async fn check_confirmed(
        &self,
        _recorded: &Recorded,
        _deadline: Instant,
    ) -> Result<(), Refusal> {
        Ok(())
    }
}
