//! Why a module is refused, and why a call fails.

use wasmi::TrapCode;

use crate::{FUEL_MAX, MEMORY_BYTES_MAX, OUTPUT_BYTES_MAX};

/// The longest quotation from a module or from the compiler, in characters.
const QUOTE_CHARS_MAX: usize = 200;

/// Why a module cannot be used, as one line for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidModule(pub(crate) String);

impl InvalidModule {
    pub(crate) fn of_compiler(error: &wasmi::Error) -> Self {
        // A syntax error continues with its position and an excerpt of the source.
        let text = error.to_string();
        let mut lines = text.lines();
        let problem = quote(lines.next().unwrap_or_default());
        let position = lines.next().and_then(|line| line.trim().strip_prefix("--> <anon>:"));
        let position = position.map(|it| format!(" at {}", quote(it))).unwrap_or_default();
        Self(format!("not a valid WebAssembly module: {problem}{position}"))
    }
}

/// Shortens a text from a module, and replaces what could act on a terminal.
pub(crate) fn quote(text: &str) -> String {
    let plain = |it: char| if it == ' ' || it.is_ascii_graphic() { it } else { '?' };
    text.chars().take(QUOTE_CHARS_MAX).map(plain).collect()
}

/// Why a call has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MergeError {
    #[error("the function cannot merge these values")]
    Declined,
    #[error("the function has used all {FUEL_MAX} units of fuel")]
    OutOfFuel,
    #[error("the function needs more than {} MiB of memory, or too large a table", MEMORY_BYTES_MAX >> 20)]
    OutOfMemory,
    #[error("the function has trapped: {0}")]
    Trap(&'static str),
    #[error("`alloc` has returned no room for the key and the values")]
    NoRoom,
    #[error("the result is outside the function's memory")]
    ResultOutOfBounds,
    #[error("the result is larger than {} MiB", OUTPUT_BYTES_MAX >> 20)]
    ResultTooLarge,
}

impl From<wasmi::Error> for MergeError {
    fn from(error: wasmi::Error) -> Self {
        match error.as_trap_code() {
            Some(TrapCode::OutOfFuel) => Self::OutOfFuel,
            Some(TrapCode::GrowthOperationLimited) => Self::OutOfMemory,
            Some(TrapCode::IndirectCallToNull) => Self::Trap("call of a null function"),
            Some(code) => Self::Trap(code.trap_message()),
            None => Self::Trap("its instance cannot be created"),
        }
    }
}
