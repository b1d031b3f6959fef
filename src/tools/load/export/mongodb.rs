//! MongoDB's Extended JSON, relaxed or canonical. A value that JSON cannot hold keeps its wrapper.

use super::tree::Json;
use chrono::{DateTime, SecondsFormat};

pub(super) fn plain(value: Json) -> Json {
    match value {
        Json::Array(items) => Json::Array(items.into_iter().map(plain).collect()),
        Json::Object(members) => {
            let members = Vec::from_iter(members.into_iter().map(|(name, it)| (name, plain(it))));
            unwrapped(&members).unwrap_or(Json::Object(members))
        }
        other => other,
    }
}

fn unwrapped(members: &[(String, Json)]) -> Option<Json> {
    let [(kind, value)] = members else { return None };
    match (kind.as_str(), value) {
        ("$oid" | "$uuid", Json::Text(text)) => Some(Json::Text(text.clone())),
        ("$numberInt" | "$numberLong" | "$numberDouble" | "$numberDecimal", Json::Text(text)) => {
            Json::number(text)
        }
        ("$date", Json::Text(text)) => {
            date(DateTime::parse_from_rfc3339(text).ok()?.timestamp_millis())
        }
        ("$date", Json::Literal(milliseconds)) => date(milliseconds.parse().ok()?),
        ("$binary", binary) => match (binary.get("subType")?, binary.get("base64")?) {
            (Json::Text(kind), Json::Text(text)) if kind == "04" => {
                let digits =
                    hex::encode(crate::lines::unbase64(text).ok().filter(|it| it.len() == 16)?);
                let parts = [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &digits[range]);
                Some(Json::Text(parts.join("-")))
            }
            _ => None,
        },
        _ => None,
    }
}

/// The digits of a whole number that is written as a double, as in `7.0` or `5.1E+09`. Others stay as they are, unless
/// they have an exponent. `None` for those, and for doubles so large that they lack digits.
pub(super) fn key_digits(number: &str) -> Option<String> {
    const EXACT_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;
    let has_exponent = number.contains(['e', 'E']);
    let Some(double) =
        number.parse::<f64>().ok().filter(|_| has_exponent || number.ends_with(".0"))
    else {
        return Some(number.to_owned());
    };
    (double.fract() == 0.0 && double.abs() < EXACT_MAX).then(|| format!("{double:.0}"))
}

fn date(milliseconds: i64) -> Option<Json> {
    let time = DateTime::from_timestamp_millis(milliseconds)?;
    Some(Json::Date(time.to_rfc3339_opts(SecondsFormat::Millis, true)))
}
