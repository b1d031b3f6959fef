//! JSON that keeps the digits of its numbers and the order of its members.

use crate::lines::problem_of;
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;

/// Deeper than the limits of DynamoDB and MongoDB, with their wrappers.
const DEPTH_MAX: usize = 256;

pub(super) enum Json {
    Text(String),
    /// A number, a boolean or `null`.
    Literal(String),
    /// Bytes in base64. It is stored as a string, and so is a date.
    Binary(String),
    Date(String),
    Array(Vec<Self>),
    Object(Vec<(String, Self)>),
}

impl Json {
    pub(super) fn parse(raw: &RawValue) -> Result<Self, String> {
        Self::nested(raw.get(), 0).map_err(|error| problem_of(&error))
    }

    fn nested(text: &str, depth: usize) -> serde_json::Result<Self> {
        if DEPTH_MAX < depth {
            return Err(serde::de::Error::custom(format!(
                "more than {DEPTH_MAX} levels are nested"
            )));
        }
        let inner = |raw: &RawValue| Self::nested(raw.get(), depth + 1);
        Ok(match text.as_bytes().first() {
            Some(b'"') => Self::Text(serde_json::from_str(text)?),
            Some(b'[') => {
                let items: Vec<&RawValue> = serde_json::from_str(text)?;
                Self::Array(items.into_iter().map(inner).collect::<Result<_, _>>()?)
            }
            Some(b'{') => {
                let members = serde_json::Deserializer::from_str(text).deserialize_map(Members)?;
                let members = members.into_iter().map(|(name, raw)| Ok((name, inner(raw)?)));
                Self::Object(members.collect::<serde_json::Result<_>>()?)
            }
            _ => Self::Literal(text.to_owned()),
        })
    }

    /// `None` unless the text is a number of JSON.
    pub(super) fn number(text: &str) -> Option<Self> {
        let is_number = text.starts_with(|it: char| it == '-' || it.is_ascii_digit())
            && serde_json::from_str::<&RawValue>(text).is_ok_and(|raw| raw.get() == text);
        is_number.then(|| Self::Literal(text.to_owned()))
    }

    pub(super) fn is(&self, literal: &str) -> bool {
        matches!(self, Self::Literal(text) if text == literal)
    }

    pub(super) fn members(&self) -> &[(String, Self)] {
        if let Self::Object(members) = self { members } else { &[] }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Self> {
        self.members().iter().find(|(it, _)| it == name).map(|(_, value)| value)
    }

    /// A member, or a member of a member, as in `address.city`.
    pub(super) fn at(&self, path: &str) -> Option<&Self> {
        self.get(path).or_else(|| {
            let (name, rest) = path.split_once('.')?;
            self.get(name)?.at(rest)
        })
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<Self> {
        let Self::Object(members) = self else { return None };
        members.iter().position(|(it, _)| it == name).map(|index| members.remove(index).1)
    }
}

impl fmt::Display for Json {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |text: &str| serde_json::Value::from(text);
        let comma = |index| if index == 0 { "" } else { "," };
        match self {
            Self::Text(text) | Self::Binary(text) | Self::Date(text) => quoted(text).fmt(out),
            Self::Literal(text) => out.write_str(text),
            Self::Array(items) => {
                out.write_str("[")?;
                for (index, item) in items.iter().enumerate() {
                    write!(out, "{}{item}", comma(index))?;
                }
                out.write_str("]")
            }
            Self::Object(members) => {
                out.write_str("{")?;
                for (index, (name, value)) in members.iter().enumerate() {
                    write!(out, "{}{}:{value}", comma(index), quoted(name))?;
                }
                out.write_str("}")
            }
        }
    }
}

struct Members;

impl<'de> Visitor<'de> for Members {
    type Value = Vec<(String, &'de RawValue)>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}
