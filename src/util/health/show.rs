//! Figures and states in words, for the texts of problems and for the tables beside them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    time::{Duration, SystemTime},
};

use prost_types::Timestamp;
use tombolo_proto::v1;

/// The name of an enum value without its prefix, in lower case.
pub fn label(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase().replace('_', " ")
}

/// "1 record" or "2 records".
pub fn counted(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
}

/// "node 2", "nodes 1 and 3", or the first of many: "nodes 1, 2, … and 30 more".
pub fn list(noun: &str, items: impl IntoIterator<Item: ToString>) -> String {
    const SHOWN_MAX: usize = 10;
    let mut names = Vec::from_iter(items.into_iter().map(|it| it.to_string()));
    if names.len() > SHOWN_MAX {
        let others = names.drain(SHOWN_MAX - 1..).count();
        names.push(format!("{others} more"));
    }
    match &names[..] {
        [one] => format!("{noun} {one}"),
        [first @ .., last] => format!("{noun}s {} and {last}", first.join(", ")),
        [] => format!("no {noun}"),
    }
}

/// Lists the shards that have the same reason, as in "shards 1 and 3: REASON".
pub fn by_reason<R: Ord + Display>(shards: impl IntoIterator<Item = (u32, R)>) -> Vec<String> {
    let mut reasons = BTreeMap::<R, BTreeSet<u32>>::new();
    for (shard, reason) in shards {
        reasons.entry(reason).or_default().insert(shard);
    }
    reasons.iter().map(|(reason, shards)| format!("{}: {reason}", list("shard", shards))).collect()
}

/// Formats a duration with a precision that suits its size.
pub fn show_seconds(seconds: f64) -> String {
    if !seconds.is_finite() || seconds <= 0.0 {
        return "0s".into();
    }
    if seconds < 1.0 {
        return format!("{:.0}ms", seconds * 1000.0);
    }
    if seconds < 60.0 {
        return format!("{seconds:.1}s");
    }
    let whole = Duration::from_secs_f64(seconds.min(1e12));
    humantime::format_duration(Duration::from_secs(whole.as_secs())).to_string()
}

/// Formats a clock offset, positive if the clock is ahead.
pub fn show_offset(seconds: f64) -> String {
    let sign = if seconds < 0.0 { '-' } else { '+' };
    let size = Duration::try_from_secs_f64(seconds.abs()).unwrap_or(Duration::MAX);
    let size = if size < Duration::from_secs(10) {
        format!("{:.1}ms", size.as_secs_f64() * 1000.0)
    } else {
        let whole = Duration::from_secs(size.as_secs());
        humantime::format_duration(whole).to_string()
    };
    format!("{sign}{size}")
}

/// The time since `time`, in its largest unit.
pub fn show_age(time: Option<Timestamp>) -> String {
    let time = time.and_then(|time| SystemTime::try_from(time).ok());
    let age = time.and_then(|time| time.elapsed().ok()).unwrap_or_default().as_secs();
    match age {
        0..60 => format!("{age} s ago"),
        60..3_600 => format!("{} min ago", age / 60),
        // Of daily backups, one from 26 hours ago is late.
        3_600..172_800 => format!("{} h ago", age / 3_600),
        _ => format!("{} days ago", age / 86_400),
    }
}

/// The whole days until `time`; negative if it has passed.
pub fn days_until(time: SystemTime) -> i64 {
    const DAY: u64 = 24 * 60 * 60;
    let days = |duration: Duration| i64::try_from(duration.as_secs() / DAY).unwrap_or(i64::MAX);
    match time.duration_since(SystemTime::now()) {
        Ok(remaining) => days(remaining),
        Err(passed) => -1 - days(passed.duration()),
    }
}

/// The state of an active region, and the membership of any other.
pub fn show_state(region: &v1::Region) -> String {
    let membership = region.membership();
    match membership {
        v1::Membership::Active | v1::Membership::Unspecified => {
            label(region.state().as_str_name(), "REGION_STATE_")
        }
        v1::Membership::Joining | v1::Membership::Recovering if region.local => {
            let state = label(membership.as_str_name(), "MEMBERSHIP_");
            format!("{state}, {} shards done", region.shards_active)
        }
        _ => label(membership.as_str_name(), "MEMBERSHIP_"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        let texts = [0, 1, 11].map(|number| counted(number, "record"));
        assert_eq!(texts, ["0 records", "1 record", "11 records"]);
    }
}
