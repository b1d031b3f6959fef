//! Reads and writes the text of documents.
//!
//! The *canonical* text has no whitespace, members in the byte order of their names, and only the
//! escapes that JSON requires. Numbers are never converted, so they keep every digit.

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;
use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{Document, Limit, OBJECT};
use crate::element::{PATH_BYTES_MAX, PATH_DEPTH_MAX};

/// Maximum nesting of arrays and objects. Outside of arrays, [`PATH_DEPTH_MAX`] applies, too.
pub const DEPTH_MAX: usize = 32;
/// Pointers in errors are cut to this many characters.
const POINTER_CHARS_MAX: usize = 128;
/// Of UTF-8 and UTF-16. Editors do not show them, so the parser's position would not explain the error.
const BYTE_ORDER_MARKS: [&[u8]; 3] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"];

/// The reason a text is not accepted as a document. Places are JSON pointers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DocumentError {
    #[error("is not JSON: {0}")]
    Syntax(String),
    #[error("has the member `{0}` twice")]
    Duplicate(String),
    #[error("has a string with an unpaired surrogate in `{0}`")]
    Surrogate(String),
    #[error("has more than {PATH_DEPTH_MAX} levels of objects at `{0}`")]
    ObjectsTooDeep(String),
    #[error("has more than {DEPTH_MAX} levels of arrays and objects at `{0}`")]
    TooDeep(String),
    #[error("has a path whose names exceed {PATH_BYTES_MAX} bytes at `{0}`")]
    PathTooLong(String),
    #[error("has more than {0}")]
    Exceeds(Limit),
}

/// The JSON pointer (RFC 6901) of a path.
pub fn pointer<N: AsRef<[u8]>>(path: &[N]) -> String {
    let mut pointer = String::new();
    for name in path {
        pointer.push('/');
        pointer += &String::from_utf8_lossy(name.as_ref()).replace('~', "~0").replace('/', "~1");
    }
    pointer
}

impl Document {
    /// Parses the text of a document, or of a patch, that is to be stored under `key`.
    ///
    /// # Errors
    /// If it is not JSON, repeats a member, or exceeds a limit.
    pub fn parse(key: &[u8], text: &[u8]) -> Result<Self, DocumentError> {
        Self::parse_within(key, text, 1)
    }

    /// Like [`parse`](Self::parse), with limits that are `factor` times as high.
    ///
    /// # Errors
    /// As [`parse`](Self::parse).
    pub fn parse_within(key: &[u8], text: &[u8], factor: usize) -> Result<Self, DocumentError> {
        if BYTE_ORDER_MARKS.iter().any(|mark| text.starts_with(mark)) {
            let text = "it begins with a byte order mark; save it as UTF-8 without one";
            return Err(DocumentError::Syntax(text.to_owned()));
        }
        let value: &RawValue =
            serde_json::from_slice(text).map_err(|it| DocumentError::Syntax(it.to_string()))?;
        let mut parser = Parser { factor, ..Parser::default() };
        parser.add_node(value)?;
        match Limit::ALL.into_iter().find(|&it| factor * it.max() < parser.document.size(key, it)) {
            Some(limit) => Err(DocumentError::Exceeds(limit)),
            None => Ok(parser.document),
        }
    }

    /// The canonical text; empty if the document is absent.
    pub fn to_text(&self) -> Bytes {
        let (mut text, mut open) = (Vec::new(), 0);
        for (path, value) in &self.nodes {
            while path.len() < open {
                text.push(b'}');
                open -= 1;
            }
            if let Some(name) = path.last() {
                write_name(&String::from_utf8_lossy(name), &mut text);
            }
            if *value == OBJECT {
                text.push(b'{');
                open += 1;
            } else {
                text.extend_from_slice(value);
            }
        }
        text.resize(text.len() + open, b'}');
        text.into()
    }
}

/// Writes what precedes the value of a member.
fn write_name(name: &str, text: &mut Vec<u8>) {
    if text.last() != Some(&b'{') {
        text.push(b',');
    }
    write_string(name, text);
    text.push(b':');
}

fn write_string(string: &str, text: &mut Vec<u8>) {
    // Writing a string to memory cannot fail.
    let _ = serde_json::to_writer(text, string);
}

/// Splits a value whose syntax is valid into nodes.
#[derive(Default)]
struct Parser {
    document: Document,
    /// The names and indexes that lead to the present value.
    path: Vec<Bytes>,
    leaves: usize,
    objects: usize,
    /// Multiplies the limits.
    factor: usize,
}

impl Parser {
    fn add_node(&mut self, value: &RawValue) -> Result<(), DocumentError> {
        if PATH_DEPTH_MAX < self.path.len() {
            return Err(DocumentError::ObjectsTooDeep(self.place()));
        }
        if PATH_BYTES_MAX < self.path.iter().map(Bytes::len).sum() {
            return Err(DocumentError::PathTooLong(self.place()));
        }
        let is_object = value.get().starts_with('{');
        let (count, limit) = match is_object {
            true => (&mut self.objects, Limit::Objects),
            false => (&mut self.leaves, Limit::Leaves),
        };
        *count += 1;
        if self.factor * limit.max() < *count {
            return Err(DocumentError::Exceeds(limit));
        }
        if !is_object {
            let mut text = Vec::with_capacity(value.get().len());
            self.write_value(value, &mut text)?;
            self.document.nodes.insert(self.path.clone(), text.into());
            return Ok(());
        }
        self.document.nodes.insert(self.path.clone(), Bytes::from_static(OBJECT));
        for (name, member) in self.members(value)? {
            self.path.push(name.into());
            self.add_node(member)?;
            self.path.pop();
        }
        Ok(())
    }

    /// Writes the canonical text of a leaf, or of a part of one.
    fn write_value(&mut self, value: &RawValue, text: &mut Vec<u8>) -> Result<(), DocumentError> {
        let raw = value.get();
        if raw.starts_with(['{', '[']) && DEPTH_MAX <= self.path.len() {
            return Err(DocumentError::TooDeep(self.place()));
        }
        if raw.starts_with('{') {
            text.push(b'{');
            for (name, member) in self.members(value)? {
                write_name(&name, text);
                self.path.push(name.into());
                self.write_value(member, text)?;
                self.path.pop();
            }
            text.push(b'}');
        } else if raw.starts_with('[') {
            text.push(b'[');
            for (index, item) in self.decode::<Vec<&RawValue>>(value)?.into_iter().enumerate() {
                if index > 0 {
                    text.push(b',');
                }
                self.path.push(index.to_string().into());
                self.write_value(item, text)?;
                self.path.pop();
            }
            text.push(b']');
        } else if raw.starts_with('"') && raw.contains('\\') {
            write_string(&self.decode::<String>(value)?, text);
        } else {
            text.extend_from_slice(raw.as_bytes());
        }
        Ok(())
    }

    fn members<'a>(
        &mut self,
        object: &'a RawValue,
    ) -> Result<BTreeMap<String, &'a RawValue>, DocumentError> {
        let mut members = BTreeMap::new();
        for (name, member) in self.decode::<Members<'_>>(object)?.0 {
            if members.contains_key(&name) {
                self.path.push(name.into());
                return Err(DocumentError::Duplicate(self.place()));
            }
            members.insert(name, member);
        }
        Ok(members)
    }

    /// Decodes one level of a value. The check of the syntax has found every other error.
    fn decode<'a, T: Deserialize<'a>>(&self, value: &'a RawValue) -> Result<T, DocumentError> {
        serde_json::from_str(value.get()).map_err(|_| DocumentError::Surrogate(self.place()))
    }

    /// The pointer of the present value, short and printable.
    fn place(&self) -> String {
        let pointer = pointer(&self.path);
        let start: String = pointer.chars().take(POINTER_CHARS_MAX).collect();
        let rest = if start.len() < pointer.len() { "..." } else { "" };
        format!("{}{rest}", start.escape_debug())
    }
}

/// The members of an object as they were written, even if a name is repeated.
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'a> Deserialize<'a> for Members<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'a> Visitor<'a> for Members<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}
