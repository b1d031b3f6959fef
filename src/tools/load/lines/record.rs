//! What one line of a dump holds.

use bytes::Bytes;
use std::ops::Range;
use std::time::{Duration, SystemTime};
use tombolo_core::element::{self, Kind};

/// The numbers that count as seconds since 1970: the years 2001 to 2286.
pub(crate) const UNIX_TIMES: Range<f64> = 1e9..1e10;

/// A key with its value, or with one element of its typed value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    /// For a counter its sum in decimal digits, for a flag `true`, for a set one member.
    pub value: Bytes,
    pub expiry: Option<Expiry>,
    /// `None` leaves the type to the rule of the namespace.
    pub kind: Option<Kind>,
    /// The path of a field in a map.
    pub field: Vec<String>,
    /// Older concurrent values with their expiry times, from the oldest.
    pub siblings: Vec<(Bytes, Option<SystemTime>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Expiry {
    At(SystemTime),
    After(Duration),
}

impl Record {
    pub fn new(key: Bytes, value: Bytes) -> Self {
        Self { key, value, ..Self::default() }
    }

    pub(crate) const fn expires_at(&self) -> Option<SystemTime> {
        match self.expiry {
            Some(Expiry::At(time)) => Some(time),
            Some(Expiry::After(_)) | None => None,
        }
    }

    /// Orders the records of a dump as the server orders keys and elements.
    pub fn position(&self) -> (Bytes, Vec<u8>) {
        let Some(kind) = self.kind else { return (self.key.clone(), Vec::new()) };
        let path: Vec<Bytes> = self.field.iter().cloned().map(Bytes::from).collect();
        let mut element = element::kind_prefix(b"", &path, kind);
        if kind == Kind::Set {
            element.extend_from_slice(&self.value);
        }
        (self.key.clone(), element)
    }
}

impl Expiry {
    /// Parses the fields `expires` and `ttl`.
    pub(crate) fn parse(expires: Option<&str>, ttl: Option<&str>) -> Result<Option<Self>, String> {
        match (expires, ttl) {
            (Some(time), None) => parse_expires(time).map(|time| Some(Self::At(time))),
            (None, Some(ttl)) => match parse_ttl(ttl.trim()) {
                Ok(ttl) => Ok(Some(Self::After(ttl))),
                Err(problem) => Err(format!("`ttl`: {problem}")),
            },
            (Some(_), Some(_)) => Err("both `expires` and `ttl`".to_owned()),
            (None, None) => Ok(None),
        }
    }
}

pub(super) fn parse_expires(text: &str) -> Result<SystemTime, String> {
    if let Some(seconds) = text.trim().parse().ok().filter(|number| UNIX_TIMES.contains(number)) {
        return Ok(SystemTime::UNIX_EPOCH + Duration::from_secs_f64(seconds));
    }
    tombolo_text::parse_time(text).map_err(|problem| format!("`expires`: {problem}"))
}

/// Parses a duration, or a number of seconds.
fn parse_ttl(text: &str) -> Result<Duration, String> {
    if text.split(|it: char| !it.is_alphabetic()).any(|unit| unit == "M") {
        return Err("M is ambiguous; write min or months".to_owned());
    }
    let ttl = match text.parse::<f64>() {
        Ok(seconds) if seconds <= 0.0 => Duration::ZERO,
        Ok(seconds) if UNIX_TIMES.start <= seconds => {
            return Err(format!(
                "{text} looks like a Unix time; call it `expires`, or write {text}s for a duration"
            ));
        }
        Ok(_) => tombolo_text::parse_duration(&format!("{text}s"))?,
        Err(_) => tombolo_text::parse_duration(text)?,
    };
    if ttl < Duration::from_millis(1) {
        return Err("expected at least 1ms; leave it out for a value that does not expire".into());
    }
    Ok(ttl)
}

pub(super) fn parse_kind(text: &str) -> Result<Kind, String> {
    let kind = Kind::ALL.into_iter().find(|kind| kind.name().eq_ignore_ascii_case(text.trim()));
    kind.ok_or_else(|| format!("`type` is none of {}", Kind::ALL.map(Kind::name).join(", ")))
}
