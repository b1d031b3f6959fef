//! JSON that keeps the digits of its numbers and the order of its members.

use crate::lines::problem_of;
use serde_json::value::RawValue;
use std::fmt;

/// Deeper than the limits of DynamoDB and MongoDB, with their wrappers.
const DEPTH_MAX: usize = 256;
/// Maximum number of values in an item, at any depth. Each takes about 100 bytes of memory.
const VALUES_MAX: usize = 2_000_000;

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
        Parser { rest: raw.get(), values: 0 }.value(0)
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

/// Takes apart a text that is known to be JSON.
struct Parser<'a> {
    rest: &'a str,
    values: usize,
}

impl Parser<'_> {
    fn value(&mut self, depth: usize) -> Result<Json, String> {
        self.values += 1;
        if VALUES_MAX < self.values {
            return Err(format!("the item exceeds the limit of {VALUES_MAX} values"));
        }
        if DEPTH_MAX < depth {
            return Err(format!("the item exceeds the limit of {DEPTH_MAX} nested levels"));
        }
        if self.skip('[') {
            let mut items = Vec::new();
            while !self.skip(']') {
                items.push(self.value(depth + 1)?);
            }
            Ok(Json::Array(items))
        } else if self.skip('{') {
            let mut members = Vec::new();
            while !self.skip('}') {
                members.push((self.string()?, self.value(depth + 1)?));
            }
            Ok(Json::Object(members))
        } else if self.rest.starts_with('"') {
            self.string().map(Json::Text)
        } else {
            let length = self.rest.bytes().take_while(|byte| !b" \t\r\n,]}".contains(byte)).count();
            let (literal, rest) = self.rest.split_at(length);
            self.rest = rest;
            Ok(Json::Literal(literal.to_owned()))
        }
    }

    /// Skips to the next token, and over it if it is this bracket.
    fn skip(&mut self, bracket: char) -> bool {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        self.rest.strip_prefix(bracket).map(|rest| self.rest = rest).is_some()
    }

    fn string(&mut self) -> Result<String, String> {
        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter();
        let string = strings.next().ok_or("expected a string")?.map_err(|error| problem_of(&error));
        self.rest = &self.rest[strings.byte_offset()..];
        string
    }
}
