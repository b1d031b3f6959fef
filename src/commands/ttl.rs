//! A time to live, as people type it.

use crate::io::Io;
use std::io::Write;
use std::str::FromStr;
use std::time::Duration;
use tombolo_text::{parse_duration, printable};

/// A time to live, such as `30s` or `1h 30m`. As the type of an argument, it needs no `value_parser`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ttl {
    duration: Duration,
    text: String,
}

impl FromStr for Ttl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(Self { duration: parse_duration(text)?, text: text.trim().to_owned() })
    }
}

impl Ttl {
    /// Returns the duration. Warns on standard error if it has the unit `M`, which means months.
    pub(crate) fn duration(&self, io: &mut Io) -> Duration {
        if self.has_short_months() {
            let (text, days) = (printable(&self.text), self.duration.as_secs() / 86_400);
            // A warning that cannot be printed does not stop the command.
            let _ = writeln!(
                io.err,
                "warning: `M` means months, so the time to live `{text}` is {days} days; write `m` \
                 for minutes, or `months` to avoid this warning"
            );
        }
        self.duration
    }

    fn has_short_months(&self) -> bool {
        self.text.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M")
    }
}
