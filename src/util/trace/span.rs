//! A finished span, as it waits for its export.

use std::{borrow::Cow, time::SystemTime};

use crate::TraceContext;

/// A finished span.
#[derive(Clone, Debug)]
pub struct Span {
    pub name: &'static str,
    pub kind: SpanKind,
    pub context: TraceContext,
    pub parent: Option<TraceContext>,
    pub start: SystemTime,
    pub end: SystemTime,
    pub attributes: Vec<(&'static str, Attribute)>,
    /// The reason, if the node has failed to serve a request.
    pub error: Option<&'static str>,
}

/// How a span relates to other processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKind {
    /// It serves a request.
    Server,
    /// It sends a request.
    Client,
    Internal,
    /// It applies what its parent has written, perhaps long after that has ended. It also has a link
    /// to its parent.
    Consumer,
}

/// The value of an attribute. Never a part of a key or value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attribute {
    Text(Cow<'static, str>),
    Number(i64),
}

impl From<&'static str> for Attribute {
    fn from(text: &'static str) -> Self {
        Self::Text(text.into())
    }
}

impl From<String> for Attribute {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}

impl From<u16> for Attribute {
    fn from(number: u16) -> Self {
        Self::Number(number.into())
    }
}
