//! The flag `--since` of `audit`, `ctl conflict` and `ctl events`.

use std::time::SystemTime;

/// Parses `--since`: a point in time, or a duration before now.
pub(crate) fn parse_since(text: &str) -> Result<SystemTime, String> {
    let time = match (tombolo_text::parse_time(text), tombolo_text::parse_duration(text)) {
        (Ok(time), _) => Some(time),
        (_, Ok(ago)) => SystemTime::now().checked_sub(ago),
        (Err(expected), Err(_)) => return Err(format!("{expected}, or a duration such as 2h")),
    };
    // Nothing is older, and the protocol has no earlier times.
    Ok(time.map_or(SystemTime::UNIX_EPOCH, |time| time.max(SystemTime::UNIX_EPOCH)))
}
