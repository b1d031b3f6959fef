//! The order of maxima and minima.

use std::cmp::Ordering;

use crate::level;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExtremeOrder {
    /// Byte by byte.
    Bytes,
    /// Two decimal numbers by their value, and all else byte by byte. For digits of one length, both orders agree, so
    /// every encoding with a fixed width keeps its order, or is [refused](Self::misjudges).
    Numbers,
}

impl ExtremeOrder {
    /// The order in which a write of this release level compares.
    pub(crate) fn at_level(code: u32) -> Self {
        if level::NUMERIC_EXTREMES <= code { Self::Numbers } else { Self::Bytes }
    }

    pub(crate) fn compare(self, left: &[u8], right: &[u8]) -> Ordering {
        match (self, whole_number(left), whole_number(right)) {
            (Self::Numbers, Some(first), Some(second)) => (first, left).cmp(&(second, right)),
            (Self::Numbers, ..) => by_value(left, right).then_with(|| left.cmp(right)),
            (Self::Bytes, ..) => left.cmp(right),
        }
    }

    /// Whether a write must not compare these values. Either a sign or a fraction contradicts their bytes; they may then be
    /// binary values that only look like numbers. Or only one is a whole number, and their lengths contradict their bytes,
    /// which allows cycles such as 9, 10, 1a, 9.
    pub(crate) fn misjudges(self, left: &[u8], right: &[u8]) -> bool {
        let contradicts = |other: Ordering| other.is_ne() && other != left.cmp(right);
        let wholes = [left, right].into_iter().filter_map(whole_number).count();
        self == Self::Numbers
            && wholes < 2
            && (contradicts(by_value(left, right))
                || (wholes == 1 && contradicts(left.len().cmp(&right.len()))))
    }
}

/// Equal unless both are decimal numbers.
fn by_value(left: &[u8], right: &[u8]) -> Ordering {
    let both = decimal(left).zip(decimal(right));
    both.and_then(|(first, second)| first.partial_cmp(&second)).unwrap_or(Ordering::Equal)
}

/// The length and the digits without leading zeros, if there are only digits.
fn whole_number(data: &[u8]) -> Option<(usize, &[u8])> {
    let digits = &data[data.iter().take_while(|&&byte| byte == b'0').count()..];
    (!data.is_empty() && digits.iter().all(u8::is_ascii_digit)).then_some((digits.len(), digits))
}

fn decimal(data: &[u8]) -> Option<f64> {
    let is_decimal = data.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'-' | b'.'));
    std::str::from_utf8(data).ok().filter(|_| is_decimal)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_numbers_of_different_lengths_leave_the_order_of_bytes() {
        let order = ExtremeOrder::Numbers;
        for (low, high) in
            [("9", "10"), ("007", "8"), ("07", "7"), ("", "0"), ("10", "9a"), ("09", "10")]
        {
            assert!(order.compare(low.as_bytes(), high.as_bytes()).is_lt(), "{low} < {high}");
            assert!(!order.misjudges(low.as_bytes(), high.as_bytes()), "{low}, {high}");
        }
        assert!(ExtremeOrder::at_level(level::FIFTH).compare(b"9", b"10").is_gt());
    }

    #[test]
    fn signs_and_fractions_are_misjudged_unless_their_bytes_agree() {
        let order = ExtremeOrder::Numbers;
        assert!(order.misjudges(b"-1", b"-2") && order.misjudges(b"9.5", b"10"));
        // Two regions can write them concurrently.
        assert!(order.compare(b"-2", b"-1").is_lt() && order.compare(b"9.5", b"10.2").is_lt());
        assert!(!order.misjudges(b"09.5", b"10.0"));
        assert!(order.misjudges(b"9", b"1a") && order.misjudges(b"1a", b"9"), "no cycle");
        assert!(!order.misjudges(b"2026-09-01", b"2026-10-01"));
    }
}
