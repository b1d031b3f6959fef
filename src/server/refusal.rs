//! Tells the failures that only an operator can end from those that a restart may end.

use tombolo_consensus::StartError;
use tombolo_core::roster::RosterError;
use tombolo_raftlog::LogError;

use crate::KeyProblem;

/// This node must not run with its data directory and its configuration.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Refused(pub(crate) String);

/// Like [`anyhow::bail`], with a [`Refused`].
macro_rules! refuse {
    ($($text:tt)+) => {
        return Err($crate::refusal::Refused(format!($($text)+)).into())
    };
}
pub(crate) use refuse;

/// Whether every further start of the node would fail, too.
pub fn is_refusal(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause.is::<Refused>()
            || matches!(cause.downcast_ref(), Some(KeyProblem(problem)) if is_refusal(problem))
            || matches!(cause.downcast_ref(), Some(StartError::Retired(_)))
            || matches!(cause.downcast_ref(), Some(RosterError::UnsupportedLevel { .. }))
            || matches!(
                cause.downcast_ref(),
                Some(
                    LogError::Unsupported { .. }
                        | LogError::Corrupt { .. }
                        | LogError::MissingSegment { .. }
                        | LogError::BehindWatermark { .. }
                        | LogError::WatermarkUnreadable { .. }
                        | LogError::WatermarkMissing { .. }
                )
            )
    })
}
