//! The rate of a link, as given to `tombolo demo rate`.
//!
//! Not here: limiting data (`proxy`).

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Each unit, with its bits per second as a power of ten.
const UNITS: [(&str, u32); 3] = [("Gbit", 9), ("Mbit", 6), ("kbit", 3)];
/// Lower rates would have the same effect as a partition.
const BITS_PER_SECOND_MIN: u64 = 1000;

/// Bits per second; `None` for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate(pub Option<NonZeroU64>);

impl FromStr for Rate {
    type Err = RateError;

    /// Parses `500kbit`, `1.5Mbit/s` or `off`, in any case.
    fn from_str(text: &str) -> Result<Self, RateError> {
        let lower = text.to_ascii_lowercase();
        if lower == "off" {
            return Ok(Self(None));
        }
        let rate = lower.strip_suffix("/s").unwrap_or(&lower);
        let bits = UNITS.iter().find_map(|&(unit, exponent)| {
            let number = rate.strip_suffix(&unit.to_ascii_lowercase())?.trim_end();
            let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
            let exponent = exponent.checked_sub(fraction.len().try_into().ok()?)?;
            format!("{whole}{fraction}").parse::<u64>().ok()?.checked_mul(10_u64.pow(exponent))
        });
        match bits {
            None => Err(RateError::Invalid { text: text.into() }),
            Some(..BITS_PER_SECOND_MIN) => Err(RateError::TooLow { text: text.into() }),
            Some(bits) => Ok(Self(NonZeroU64::new(bits))),
        }
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(bits) = self.0.map(NonZeroU64::get) else { return f.write_str("unlimited") };
        let mut units = UNITS.iter().map(|&(unit, exponent)| (unit, 10_u64.pow(exponent)));
        let (unit, size) = units.find(|&(_, size)| bits.is_multiple_of(size)).unwrap_or(("bit", 1));
        write!(f, "{} {unit}/s", bits / size)
    }
}

/// An invalid rate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RateError {
    #[error("`{text}` is not a rate such as 500kbit, 4Mbit or 1Gbit; `off` removes the limit")]
    Invalid { text: String },
    #[error(
        "`{text}` is below the minimum of 1kbit; `off` removes the limit, and `demo partition` cuts a link"
    )]
    TooLow { text: String },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_parsed_and_shown() {
        for (text, bits, shown) in [
            ("500kbit", 500_000, "500 kbit/s"),
            ("4 mbit/s", 4_000_000, "4 Mbit/s"),
            ("1.5Mbit", 1_500_000, "1500 kbit/s"),
            ("9.6kbit", 9600, "9600 bit/s"),
            ("1Gbit", 1_000_000_000, "1 Gbit/s"),
            ("off", 0, "unlimited"),
        ] {
            let rate: Rate = text.parse().unwrap();
            assert_eq!((rate.0, &*rate.to_string()), (NonZeroU64::new(bits), shown));
        }
    }

    #[test]
    fn an_invalid_rate_is_rejected_with_advice() {
        for text in ["", "fast", "500", "4MB", "kbit", "-1kbit", "1.2.3Mbit", "99999999999Gbit"] {
            assert_eq!(text.parse::<Rate>(), Err(RateError::Invalid { text: text.into() }));
        }
        for text in ["0Mbit", "0.5kbit"] {
            assert_eq!(text.parse::<Rate>(), Err(RateError::TooLow { text: text.into() }));
        }
    }
}
