//! The warnings that commands may print.
//!
//! Exit code 0 means that nothing was lost, changed, left out or exposed. So a warning needs a reason why it is no
//! error. If no [`Warning`] fits, fail, or ask for consent. `tests/warnings.rs` finds warnings that are made elsewhere.

use std::fmt::Display;

use crate::printable;

/// Why a command may warn.
#[derive(Clone, Copy, Debug)]
pub enum Warning {
    /// The user has asked for exactly this, with an option or at a question.
    Accepted,
    /// The command goes on, but ends with another exit code than 0.
    Failing,
    /// The command was asked to show a state or a plan, and this is a part of it.
    Finding,
    /// It concerns a setting, a certificate or the capacity, and the command's result is exact.
    Advice,
    /// The command waits, or does the work again, and loses nothing by that.
    Retry,
    /// Files remain or are missing, which costs only space or time.
    Housekeeping,
    /// A loss that the manual names as a limit of backups or sinks. It is not harmless, so the test permits no new use.
    KnownLoss,
}

impl Warning {
    /// The line to print.
    pub fn of(self, text: impl Display) -> String {
        format!("warning: {}", printable(&text.to_string()))
    }
}
