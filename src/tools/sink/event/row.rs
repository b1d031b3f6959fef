//! Keys and values in events. The name of a member tells the encoding of its bytes.

use serde::Serialize;
use serde_json::value::RawValue;
use tombolo_client::{
    GetResult, Value, Version,
    proto::{Element, ElementKind},
};
use tombolo_json::text_or_base64;

use super::document::embed;
use crate::unix_ms;

#[derive(Serialize)]
pub(super) enum Key<'a> {
    #[serde(rename = "key")]
    Text(&'a str),
    #[serde(rename = "key_base64")]
    Binary(String),
}

impl<'a> Key<'a> {
    pub(super) fn of(key: &'a [u8]) -> Self {
        text_or_base64(key).map_or_else(Self::Binary, Self::Text)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Content<'a> {
    #[serde(rename = "value")]
    Document(Box<RawValue>),
    #[serde(rename = "value_text")]
    Text(&'a str),
    #[serde(rename = "value_base64")]
    Binary(String),
    Counter(i64),
    Flag(bool),
    Set(Vec<Content<'a>>),
    Map(Vec<Field<'a>>),
}

/// Not the member of an object, because a name occurs once for each of its types.
#[derive(Serialize)]
struct Field<'a> {
    name: &'a str,
    #[serde(flatten)]
    content: Content<'a>,
}

impl<'a> Content<'a> {
    fn of(version: &'a Version, is_json: bool) -> Self {
        version
            .typed
            .as_ref()
            .map_or_else(|| Self::of_bytes(&version.value, is_json), Self::of_typed)
    }

    fn of_bytes(bytes: &'a [u8], is_json: bool) -> Self {
        match text_or_base64(bytes) {
            Ok(text) => embed(text, is_json).map_or(Self::Text(text), Self::Document),
            Err(base64) => Self::Binary(base64),
        }
    }

    /// Keeps the exact bytes, which identify a member of a set.
    fn of_member(bytes: &'a [u8]) -> Self {
        text_or_base64(bytes).map_or_else(Self::Binary, Self::Text)
    }

    fn of_typed(value: &'a Value) -> Self {
        match value {
            Value::Counter(sum) | Value::Saturated(sum) => Self::Counter(*sum),
            Value::Flag(is_on) => Self::Flag(*is_on),
            Value::Data(data) => Self::of_bytes(data, false),
            Value::Set(members) => {
                Self::Set(members.iter().map(|it| Self::of_member(it)).collect())
            }
            Value::Map(fields) => Self::Map(
                fields
                    .iter()
                    .map(|(name, it)| Field { name, content: Self::of_typed(it) })
                    .collect(),
            ),
        }
    }
}

/// The state of a key: `before` or `after`.
#[derive(Serialize)]
pub(super) struct Row<'a> {
    #[serde(flatten)]
    key: Key<'a>,
    #[serde(flatten)]
    content: Option<Content<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expire_ms: Option<u64>,
    /// All values, if there are several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    siblings: Vec<Sibling<'a>>,
    /// Whether a typed value is omitted because of its size.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) omitted: bool,
}

#[derive(Serialize)]
struct Sibling<'a> {
    #[serde(flatten)]
    content: Content<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expire_ms: Option<u64>,
    dot: String,
    region: &'a str,
}

impl<'a> Row<'a> {
    pub(super) fn key_only(key: &'a [u8]) -> Self {
        Self { key: Key::of(key), content: None, expire_ms: None, siblings: vec![], omitted: false }
    }

    /// `None` without versions.
    pub(super) fn of(key: &'a [u8], versions: &'a [Version], is_json: bool) -> Option<Self> {
        // A watch and a read may order siblings differently.
        let latest = versions.iter().max_by_key(|it| (it.time, it.dot))?;
        let sibling = |it: &'a Version| Sibling {
            content: Content::of(it, is_json),
            expire_ms: it.expire_time.map(unix_ms),
            dot: it.dot.to_string(),
            region: &it.origin_region,
        };
        Some(Self {
            content: Some(Content::of(latest, is_json)),
            expire_ms: latest.expire_time.map(unix_ms),
            siblings: versions.iter().filter(|_| versions.len() > 1).map(sibling).collect(),
            ..Self::key_only(key)
        })
    }

    /// `None` if the key is absent.
    pub(super) fn of_read(key: &'a [u8], state: &'a GetResult, is_json: bool) -> Option<Self> {
        if state.partial {
            return Some(Self { omitted: true, ..Self::key_only(key) });
        }
        Self::of(key, &state.versions, is_json)
    }
}

/// What one write has written.
#[derive(Serialize)]
pub(super) struct Written<'a> {
    deleted: bool,
    /// Whether another write determines the element.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) superseded: bool,
    #[serde(flatten)]
    content: Option<Content<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    element: Option<ElementJson<'a>>,
}

#[derive(Serialize)]
struct ElementJson<'a> {
    kind: &'static str,
    path: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<Content<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    share: Option<Share<'a>>,
}

/// The sum of what one region has added to a counter.
#[derive(Serialize)]
struct Share<'a> {
    region: &'a str,
    total: i64,
}

impl<'a> Written<'a> {
    pub(super) fn new(
        version: Option<&'a Version>,
        element: Option<&'a Element>,
        is_json: bool,
    ) -> Self {
        let has_bytes = element.is_none_or(|it| {
            !matches!(it.kind(), ElementKind::Counter | ElementKind::Set | ElementKind::Flag)
        });
        Self {
            deleted: version.is_none(),
            superseded: false,
            content: version.filter(|_| has_bytes).map(|it| Content::of(it, is_json)),
            element: element.map(ElementJson::of),
        }
    }
}

impl<'a> ElementJson<'a> {
    fn of(element: &'a Element) -> Self {
        let kind = element.kind();
        let share = Share { region: &element.share_region, total: element.share_total };
        Self {
            kind: match kind {
                ElementKind::Register => "register",
                ElementKind::Counter => "counter",
                ElementKind::Set => "set",
                ElementKind::Flag => "flag",
                ElementKind::Max => "max",
                ElementKind::Min => "min",
                ElementKind::Unspecified => "other",
            },
            path: &element.field_path,
            member: (kind == ElementKind::Set).then(|| Content::of_member(&element.member)),
            share: (kind == ElementKind::Counter).then_some(share),
        }
    }
}
