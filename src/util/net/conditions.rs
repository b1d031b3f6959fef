//! The conditions of an HTTP request (RFC 9110, section 13), which the gRPC service in the same process
//! finds in the extensions of its call.

/// `If-Match` and `If-None-Match`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conditions {
    pub if_match: Option<Tags>,
    pub if_none_match: Option<Tags>,
}

/// The value of one of these headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tags {
    /// `*`
    Any,
    /// At least one.
    List(Vec<Tag>),
}

/// An entity tag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tag {
    /// Empty if the tag is not base64.
    pub context: Vec<u8>,
    pub is_weak: bool,
    /// Whether its reply said that the key has no value.
    pub is_absent: bool,
}
