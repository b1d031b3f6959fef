//! Encodes scalars so that their bytes have their order: null, false, true, numbers, and strings by their UTF-8.
//!
//! No encoding is the beginning of another, so fields can be joined, and inverting the bytes reverses the order. The high half
//! of the first byte is the type.
//!
//! A scalar that is too long is encoded as its beginning and a hash. It still equals only itself, and has its place among all
//! scalars within the limits. Only the order of long scalars with the same beginning is that of their hashes.

use std::borrow::Cow;

use super::{Excess, json::Number};
use crate::element::{lower_bound, put_part};

/// In place of the term of a value that is too large. It precedes all terms, in both directions.
pub(super) const OVERSIZED: u8 = 1;
const NULL: u8 = 0x10;
const FALSE: u8 = 0x20;
const NEGATIVE: u8 = 0x30;
const ZERO: u8 = 0x31;
const POSITIVE: u8 = 0x32;
const TEXT: u8 = 0x40;
pub(super) const EXPONENT_DIGITS_MAX: usize = 15;
/// Numbers with a longer exponent all get [`HUGE_EXPONENT`], and a hash in place of their digits.
const EXACT_EXPONENT_DIGITS_MAX: usize = 18;
const HUGE_EXPONENT: i64 = 2_000_000_000_000_000_000;
/// Exponents up to this size take one byte, and others nine.
const SHORT_EXPONENT_MAX: i8 = 120;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scalar<'a> {
    Null,
    Boolean(bool),
    /// As in JSON. It is compared exactly, so `1` equals `1.0`.
    Number(&'a [u8]),
    Text(Cow<'a, [u8]>),
}

impl Scalar<'_> {
    pub(super) fn excess(&self, bytes_max: usize) -> Option<Excess> {
        match self {
            Self::Text(text) if bytes_max < text.len() => Some(Excess::Bytes(bytes_max)),
            Self::Number(text) if bytes_max < text.len() => Some(Excess::Bytes(bytes_max)),
            Self::Number(text) => {
                let (number, _) = Number::split(text)?;
                let digits = number.exponent.len() - leading_zeros(number.exponent);
                let is_zero =
                    number.integer.iter().chain(number.fraction).all(|&digit| digit == b'0');
                (EXPONENT_DIGITS_MAX < digits && !is_zero).then_some(Excess::Exponent)
            }
            Self::Null | Self::Boolean(_) | Self::Text(_) => None,
        }
    }

    /// A number must be valid.
    pub(super) fn encode(&self, descending: bool, bytes_max: usize) -> Vec<u8> {
        let encoded = match self {
            Self::Null => vec![NULL],
            Self::Boolean(is_true) => vec![FALSE + u8::from(*is_true)],
            Self::Number(text) => Number::split(text)
                .and_then(|(number, _)| encode_number(&number, bytes_max))
                .unwrap_or_default(),
            Self::Text(text) => {
                let text = shortened(text, bytes_max);
                let mut encoded = Vec::with_capacity(text.len() + 3);
                encoded.push(TEXT);
                put_part(&text, &mut encoded);
                encoded
            }
        };
        inverted_if(descending, encoded)
    }
}

/// The hash is in digits that do not begin or end with 0, so that this also suits the digits of a number.
fn shortened(text: &[u8], bytes_max: usize) -> Cow<'_, [u8]> {
    if text.len() <= bytes_max {
        return Cow::Borrowed(text);
    }
    let hash = blake3::hash(text).as_bytes().first_chunk().copied().unwrap_or_default();
    let digits = format!("1{}1", u128::from_be_bytes(hash));
    Cow::Owned([&text[..bytes_max], digits.as_bytes()].concat())
}

fn leading_zeros(digits: &[u8]) -> usize {
    digits.iter().take_while(|&&digit| digit == b'0').count()
}

/// What the encodings of all strings with a prefix begin with.
pub(super) fn encode_text_prefix(prefix: &[u8], descending: bool) -> Vec<u8> {
    inverted_if(descending, [&[TEXT][..], &lower_bound(prefix)].concat())
}

fn inverted_if(condition: bool, mut bytes: Vec<u8>) -> Vec<u8> {
    if condition {
        bytes.iter_mut().for_each(|byte| *byte = !*byte);
    }
    bytes
}

/// As 0.DIGITS times a power of ten: the sign, the exponent, and the digits in pairs.
fn encode_number(number: &Number<'_>, digits_max: usize) -> Option<Vec<u8>> {
    let all = [number.integer, number.fraction].concat();
    let Some(last) = all.iter().rposition(|&digit| digit != b'0') else { return Some(vec![ZERO]) };
    let (first, written) =
        (leading_zeros(&all), &number.exponent[leading_zeros(number.exponent)..]);
    let shift = i64::try_from(number.integer.len()).ok()? - i64::try_from(first).ok()?;
    let exponent_sign = if number.has_negative_exponent { -1 } else { 1 };
    let (exponent, digits) = if EXACT_EXPONENT_DIGITS_MAX < written.len() {
        let whole = [&all[first..=last], b"e", written, &shift.to_be_bytes()].concat();
        (exponent_sign * HUGE_EXPONENT, Cow::Owned(shortened(&whole, 0).into_owned()))
    } else {
        let written = written.iter().fold(0, |sum, digit| 10 * sum + i64::from(digit - b'0'));
        (shift + exponent_sign * written, shortened(&all[first..=last], digits_max))
    };
    let mut magnitude = match i8::try_from(exponent) {
        Ok(short) if short.unsigned_abs() <= SHORT_EXPONENT_MAX.unsigned_abs() => {
            vec![short.cast_unsigned() ^ 0x80]
        }
        _ => [&[if exponent < 0 { 1 } else { 0xfe }][..], &exponent.to_be_bytes()].concat(),
    };
    let pair = |pair: &[u8]| 2 + 10 * (pair[0] - b'0') + pair.get(1).map_or(0, |low| low - b'0');
    magnitude.extend(digits.chunks(2).map(pair).chain([1]));
    let sign = if number.is_negative { NEGATIVE } else { POSITIVE };
    Some([vec![sign], inverted_if(number.is_negative, magnitude)].concat())
}
