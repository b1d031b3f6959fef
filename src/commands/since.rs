//! Flags that name a past time, such as `--since`.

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

/// The same for a time that decides which data a command writes. Without an offset, people mean the clock on their
/// wall, whose zone need not be this machine's.
pub(crate) fn parse_moment(text: &str) -> Result<SystemTime, String> {
    let after_date = text.trim().get("2026-03-01".len()..).unwrap_or_default();
    if tombolo_text::parse_time(text).is_ok() && !after_date.contains(['Z', 'z', '+', '-']) {
        return Err("the time zone is missing: write 2026-03-01T12:00:00Z for UTC, or give an offset, as in \
                    2026-03-01T12:00:00+01:00"
            .to_owned());
    }
    parse_since(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_needs_its_time_zone() {
        for text in
            ["2026-03-01", "2026-03-01 12:00:00", "2026-03-01T12:00", "2026-03-01T12:00:00.5"]
        {
            assert!(parse_moment(text).unwrap_err().contains("time zone"), "{text}");
        }
        for text in ["2026-03-01T12:00Z", "2026-03-01 07:00:00-05", "2026-03-01T13:00:00+01:00"] {
            assert_eq!(parse_moment(text), parse_since("2026-03-01T12:00:00Z"), "{text}");
        }
        assert!(parse_moment("2h").is_ok());
    }
}
