//! Refuses requests that some region would not understand.

use tokio::time::Instant;
use tombolo_core::level::of_region;
use tonic::Status;

use crate::{gateway::Gateway, reason::Reason};

impl Gateway {
    /// Fails unless all regions have the release level with this code. `what` names the feature that
    /// needs it, in the singular.
    pub async fn require_level(
        &self,
        level: u32,
        what: &str,
        deadline: Instant,
    ) -> Result<(), Status> {
        let behind = self.shards().await_written_level(level, deadline).await;
        if behind.is_empty() {
            return Ok(());
        }
        let names: Vec<_> = behind.into_iter().map(|it| self.topology().region_name(it)).collect();
        let text = format!(
            "{what} needs release level {} in all regions, but these are not known to have it: `{}`; \
             upgrade them, and run `tombolo ctl upgrade finish` there",
            of_region(level),
            names.join("`, `")
        );
        Err(Reason::UpgradeNeeded.status(text, &[("regions", names.join(","))]))
    }
}
