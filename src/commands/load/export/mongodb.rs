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
                    hex::encode(crate::output::unbase64(text).ok().filter(|it| it.len() == 16)?);
                let parts = [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &digits[range]);
                Some(Json::Text(parts.join("-")))
            }
            _ => None,
        },
        _ => None,
    }
}

fn date(milliseconds: i64) -> Option<Json> {
    let time = DateTime::from_timestamp_millis(milliseconds)?;
    Some(Json::Date(time.to_rfc3339_opts(SecondsFormat::Millis, true)))
}
