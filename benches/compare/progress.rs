//! Progress and problems, on standard error. On a terminal, the current measurement is shown in the
//! last line; elsewhere, each has its own line.

use std::io::{IsTerminal as _, Write as _, stderr};

/// On a terminal, replaces the last line, and an empty text removes it.
pub(crate) fn show(text: &str) {
    // Nothing is lost if standard error is closed.
    if stderr().is_terminal() {
        write!(stderr(), "\r\x1b[K{text}").ok();
    } else if !text.is_empty() {
        writeln!(stderr(), "{text}").ok();
    }
}

/// Adds a line that stays.
pub(crate) fn note(text: &str) {
    show("");
    writeln!(stderr(), "{text}").ok();
}
