//! Latencies between the regions of a demo, as given by `--latency`.
//!
//! All values are round-trip times, as `ping` would print them. The proxy delays each direction by
//! half of that.
//!
//! Not here: delaying data (`proxy`), changing latencies at run time (`network`).

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

/// Longer round trips would have the same effect as a partition.
pub const MAX_ROUND_TRIP: Duration = Duration::from_secs(60);

/// Round-trip times between regions: a default, and exceptions for pairs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Latencies {
    default: Duration,
    /// Keyed by the pair of names in ascending order.
    pairs: BTreeMap<(String, String), Duration>,
}

impl Latencies {
    /// The same round-trip time for all pairs.
    #[must_use]
    pub fn uniform(round_trip: Duration) -> Self {
        Self { default: round_trip, pairs: BTreeMap::new() }
    }

    /// Returns the round-trip time between two regions, given in any order.
    #[must_use]
    pub fn between(&self, a: &str, b: &str) -> Duration {
        self.pairs.get(&ordered(a, b)).copied().unwrap_or(self.default)
    }

    /// Checks that all pairs consist of the given regions.
    ///
    /// # Errors
    /// [`LatencyError::UnknownRegion`].
    pub fn check(&self, regions: &[String]) -> Result<(), LatencyError> {
        for (a, b) in self.pairs.keys() {
            for name in [a, b] {
                if !regions.contains(name) {
                    return Err(LatencyError::UnknownRegion {
                        name: name.clone(),
                        known: regions.join(", "),
                    });
                }
            }
        }
        Ok(())
    }
}

impl FromStr for Latencies {
    type Err = LatencyError;

    /// Parses `40ms`, `us-eu=80ms,us-ap=140ms`, or `40ms,us-eu=80ms`.
    fn from_str(text: &str) -> Result<Self, LatencyError> {
        let mut latencies = Self::default();
        let mut default = None;
        for part in text.split(',').map(str::trim) {
            match part.split_once('=') {
                None => {
                    if default.replace(parse_round_trip(part)?).is_some() {
                        return Err(LatencyError::TwoDefaults);
                    }
                }
                Some((pair, round_trip)) => {
                    let pair = pair.trim();
                    let (a, b) = pair
                        .split_once('-')
                        .filter(|(a, b)| !a.is_empty() && !b.is_empty() && a != b)
                        .ok_or_else(|| LatencyError::Pair { pair: pair.into() })?;
                    let round_trip = parse_round_trip(round_trip.trim())?;
                    if latencies.pairs.insert(ordered(a, b), round_trip).is_some() {
                        return Err(LatencyError::PairTwice { pair: pair.into() });
                    }
                }
            }
        }
        latencies.default = default.unwrap_or_default();
        Ok(latencies)
    }
}

/// Parses a round-trip time such as `80ms`.
///
/// # Errors
/// [`LatencyError::Duration`] if it is not a duration, [`LatencyError::TooLong`] above
/// [`MAX_ROUND_TRIP`].
pub fn parse_round_trip(text: &str) -> Result<Duration, LatencyError> {
    let round_trip = humantime::parse_duration(text)
        .map_err(|source| LatencyError::Duration { text: text.into(), source })?;
    if round_trip > MAX_ROUND_TRIP {
        return Err(LatencyError::TooLong { text: text.into() });
    }
    Ok(round_trip)
}

fn ordered(a: &str, b: &str) -> (String, String) {
    let (low, high) = if a <= b { (a, b) } else { (b, a) };
    (low.to_owned(), high.to_owned())
}

/// An invalid latency.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum LatencyError {
    #[error("`{text}` is not a duration such as 40ms: {source}")]
    Duration { text: String, source: humantime::DurationError },
    #[error("`{text}` exceeds the maximum round-trip time of 60 s")]
    TooLong { text: String },
    #[error("`{pair}` is not a pair of two regions such as us-eu")]
    Pair { pair: String },
    #[error("the pair `{pair}` is given twice")]
    PairTwice { pair: String },
    #[error("more than one latency is given for all pairs")]
    TwoDefaults,
    #[error("unknown region `{name}`; the regions are {known}")]
    UnknownRegion { name: String, known: String },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn a_single_duration_applies_to_all_pairs() {
        let latencies: Latencies = "40ms".parse().unwrap();

        assert_eq!(latencies.between("us", "eu"), millis(40));
        assert_eq!(latencies.between("ap", "us"), millis(40));
    }

    #[test]
    fn a_pair_overrides_the_default_in_either_order() {
        let latencies: Latencies = "us-eu=80ms, 10ms ,ap-us=1s".parse().unwrap();

        assert_eq!(latencies.between("eu", "us"), millis(80));
        assert_eq!(latencies.between("us", "ap"), millis(1000));
        assert_eq!(latencies.between("eu", "ap"), millis(10));
    }

    #[test]
    fn without_a_default_other_pairs_have_no_latency() {
        let latencies: Latencies = "us-eu=80ms".parse().unwrap();

        assert_eq!(latencies.between("us", "ap"), Duration::ZERO);
    }

    #[test]
    fn an_invalid_latency_is_rejected_with_the_invalid_part() {
        for (text, part) in [
            ("fast", "fast"),
            ("", "``"),
            ("us=80ms", "`us`"),
            ("us-us=80ms", "`us-us`"),
            ("us-eu=80", "`80`"),
            ("us-eu=10ms,eu-us=20ms", "eu-us"),
            ("10ms,20ms", "more than one"),
            ("2h", "60 s"),
        ] {
            let error = text.parse::<Latencies>().unwrap_err().to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn an_unknown_region_is_rejected_with_the_valid_names() {
        let latencies: Latencies = "us-mars=80ms".parse().unwrap();

        let error = latencies.check(&["us".into(), "eu".into()]).unwrap_err();

        assert_eq!(error.to_string(), "unknown region `mars`; the regions are us, eu");
    }
}
