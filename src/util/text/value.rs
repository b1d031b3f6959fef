//! The values that people type and read. The errors of the parsers say what is expected.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bytesize::ByteSize;
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime};

/// The longest duration that [`parse_duration`] accepts: 1,000 years. Adding it to a time cannot overflow.
pub const DURATION_MAX: Duration = Duration::from_secs(1000 * 31_557_600);
/// The last second that RFC 3339 can express, at the end of the year 9999. The servers' clocks reach the year 10889.
pub const TIME_MAX_SECONDS: u64 = 253_402_300_799;

/// Parses a number of bytes, such as `4096`, `256MiB` or `1.5 GB`. `MB` and `M` are 1,000,000 bytes.
pub fn parse_size(text: &str) -> Result<u64, String> {
    match text.trim().parse::<ByteSize>() {
        // The parser saturates.
        Ok(ByteSize(bytes)) if bytes < u64::MAX => Ok(bytes),
        _ => Err("expected a size such as 4096, 256MiB or 1.5GB".to_owned()),
    }
}

/// Parses a duration such as `30s` or `1h 30m`, of at most [`DURATION_MAX`].
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if text.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M") {
        return Err("the unit `M` is ambiguous: write min or months".to_owned());
    }
    match humantime::parse_duration(text.trim()) {
        Ok(duration) if duration <= DURATION_MAX => Ok(duration),
        Ok(_) | Err(humantime::DurationError::NumberOverflow) => {
            Err("a duration can be at most 1000 years".to_owned())
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Parses a time in RFC 3339 with any offset, or a date, which means its start. Without an offset,
/// the time is in UTC.
pub fn parse_time(text: &str) -> Result<SystemTime, String> {
    let text = text.trim();
    let with_offset = |format| DateTime::parse_from_str(text, format).ok();
    let in_utc = |format| NaiveDateTime::parse_from_str(text, format).ok();
    let date = || NaiveDate::parse_from_str(text, "%F").ok();
    let time = DateTime::parse_from_rfc3339(text)
        .ok()
        .or_else(|| ["%FT%T%.f%#z", "%F %T%.f%#z", "%FT%R%#z"].into_iter().find_map(with_offset))
        .map(|time| time.naive_utc())
        .or_else(|| ["%FT%T%.f", "%F %T%.f", "%FT%R", "%F %R"].into_iter().find_map(in_utc))
        .or_else(|| Some(date()?.and_time(NaiveTime::MIN)))
        // The parser also takes shorter years, and would read 01-02-03 as a day in the year 1.
        .filter(|_| text.bytes().take_while(u8::is_ascii_digit).count() == 4);
    let expected =
        "expected a time such as 2026-03-01T12:00:00+01:00, or a date such as 2026-03-01";
    time.map(|time| time.and_utc().into()).ok_or_else(|| expected.to_owned())
}

/// The nearest time that `humantime` can show: from 1970 to the end of the year 9999.
pub fn clamp_time(time: SystemTime) -> SystemTime {
    let last = SystemTime::UNIX_EPOCH + Duration::new(TIME_MAX_SECONDS, 999_999_999);
    time.clamp(SystemTime::UNIX_EPOCH, last)
}

/// Replaces `~` at the start of `path` with the directory `home`, if that is known.
pub fn expand_home(path: &Path, home: Option<&Path>) -> PathBuf {
    match (path.strip_prefix("~"), home) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_or_decimal_units() {
        assert_eq!(parse_size("4096"), Ok(4096));
        assert_eq!(parse_size(" 256 mib "), Ok(256 << 20));
        assert_eq!(parse_size("1.5GB"), Ok(1_500_000_000));
        for text in ["", "MiB", "-1", "1,5GB", "12 parsecs", "99999999999999999999999PB"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_time_keeps_its_offset() {
        let ten = humantime::parse_rfc3339("2026-03-01T10:00:00Z").unwrap();
        for text in [
            "2026-03-01T12:00:00.000+02:00",
            "2026-03-01T12:00:00+02:00",
            "2026-03-01T05:00:00-05:00",
            "2026-03-01 12:00:00+02",
            "2026-03-01T12:00:00+0200",
            "2026-03-01t10:00:00z",
            "2026-03-01T10:00Z",
            "2026-03-01 10:00:00",
            "2026-03-01T10:00",
        ] {
            assert_eq!(parse_time(text), Ok(ten), "{text}");
        }
        assert_eq!(parse_time("2026-03-01"), Ok(ten - Duration::from_secs(36_000)));
        for text in ["01/03/2026", "01-02-03", "2026-02-30", "2026-03-01T10:00:00 CET", "1h"] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_duration_has_a_limit() {
        assert_eq!(parse_duration("1h 30m"), Ok(Duration::from_secs(5400)));
        for text in ["1001years", "18446744073709551615s", "99999999999999999999999s"] {
            assert_eq!(parse_duration(text).unwrap_err(), "a duration can be at most 1000 years");
        }
    }

    #[test]
    fn minutes_are_not_taken_for_months() {
        assert!(parse_duration("1h 30M").unwrap_err().contains("min or months"));
        assert!(parse_duration("30m").unwrap() < parse_duration("1months").unwrap());
    }

    #[test]
    fn a_clamped_time_can_be_shown() {
        let show = |time| humantime::format_rfc3339_millis(clamp_time(time)).to_string();
        let epoch = SystemTime::UNIX_EPOCH;
        assert_eq!(show(epoch - Duration::from_secs(1)), "1970-01-01T00:00:00.000Z");
        assert_eq!(show(epoch + Duration::from_millis(1500)), "1970-01-01T00:00:01.500Z");
        assert_eq!(show(epoch + 9 * DURATION_MAX), "9999-12-31T23:59:59.999Z");
    }

    #[test]
    fn only_a_leading_tilde_is_the_home_directory() {
        let expand = |path| expand_home(Path::new(path), Some(Path::new("/home/ada")));
        assert_eq!(expand("~/ca.pem"), Path::new("/home/ada/ca.pem"));
        assert_eq!(expand("~ca.pem"), Path::new("~ca.pem"));
        assert_eq!(expand("a/~/b"), Path::new("a/~/b"));
    }
}
