//! Lets tests suspend the splits of a node before a step.

use super::{Splits, wait::Wait};

/// The steps of a shard's split, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitStep {
    Prepare,
    Flush,
    Seal,
    BuildChildren,
    StartChildren,
    Replace,
    DropParent,
}

impl Splits {
    /// Makes this node's splits wait before a step, or lets them continue.
    #[cfg(feature = "testing")]
    pub fn suspend_before(&self, step: Option<SplitStep>) {
        *self.suspension.lock() = step.map(|step| (step, false));
    }

    /// Whether a split has reached that step.
    #[cfg(feature = "testing")]
    pub fn has_suspended(&self) -> bool {
        self.suspension.lock().is_some_and(|(_, is_reached)| is_reached)
    }

    pub(super) fn suspends(&self, step: SplitStep) -> bool {
        self.suspension.lock().is_some_and(|(suspended, _)| suspended == step)
    }

    /// Fails while a test suspends this step.
    pub(crate) fn begin(&self, step: SplitStep) -> Result<(), Wait> {
        match &mut *self.suspension.lock() {
            Some((suspended, is_reached)) if *suspended == step => {
                *is_reached = true;
                Err(Wait::Suspended)
            }
            Some(_) | None => Ok(()),
        }
    }
}
