//! Which statuses in a background task need an operator.

use tombolo_tasks::Failure;
use tonic::Status;

use crate::reason::Reason;

/// Other statuses are expected: they concern elections, or nodes and regions that are silent, old or
/// not active, which have problems of their own.
pub fn failure_of(status: Status) -> Failure {
    let is_fault = matches!(
        Reason::of(&status),
        Some(Reason::Internal | Reason::StorageFailed | Reason::NodeRefused)
    );
    Failure::new(status.message()).expected_if(!is_fault)
}
