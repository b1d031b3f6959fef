//! The format of a line.

use std::{borrow::Cow, time::SystemTime};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::chain::Head;

/// Longer texts are cut off, because some come from callers.
const TEXT_BYTES_MAX: usize = 256;

/// Something that happened.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// `user:NAME` or `node:REGION-NUMBER`; empty if unknown.
    pub caller: String,
    /// How the caller proved who it is, such as `certificate`; empty if it did not.
    pub credential: Cow<'static, str>,
    /// The caller's address; empty for events of the node itself.
    pub address: String,
    /// The name of the RPC, or of an event of the node itself, such as `NodeStarted`.
    pub method: Cow<'static, str>,
    /// Empty if there is none, or if the call ended before it was known.
    pub namespace: String,
    /// What an operator command concerns, as `KIND:NAME` with spaces between them, such as `user:app`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub target: String,
    /// The gRPC code, or [`Event::STARTED`].
    pub outcome: Cow<'static, str>,
    /// The reason of a failure, as in `docs/reference/errors.md`, or of a refused connection.
    pub reason: Cow<'static, str>,
    /// The line that recorded the start of the same call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started: Option<u64>,
    /// The number of equal events, if this line stands for several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// All lines up to this one were deleted, because of their age or the size of the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted_through: Option<u64>,
}

impl Event {
    /// The outcome of a call that is about to run.
    pub const STARTED: &'static str = "STARTED";

    /// An event of the node itself.
    pub fn of_node(method: &'static str) -> Self {
        Self { method: method.into(), outcome: "OK".into(), ..Self::default() }
    }

    fn truncate(&mut self) {
        if TEXT_BYTES_MAX < self.reason.len() {
            let end = self.reason.floor_char_boundary(TEXT_BYTES_MAX);
            self.reason.to_mut().truncate(end);
        }
        for text in [&mut self.caller, &mut self.address, &mut self.namespace, &mut self.target] {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        }
    }
}

/// A line of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Counts the lines of the log, from 1.
    pub seq: u64,
    #[serde(serialize_with = "write_time", deserialize_with = "read_time")]
    pub time: SystemTime,
    /// The node that wrote the line, such as `us-2`.
    pub node: Cow<'static, str>,
    #[serde(flatten)]
    pub event: Event,
    /// The hash of the line before this one, in hex.
    pub prev: String,
}

impl Line {
    /// Appends the line that follows `head` to `out`, and returns the new head.
    pub(crate) fn append(
        out: &mut Vec<u8>,
        head: Head,
        time: SystemTime,
        node: &str,
        mut event: Event,
    ) -> Head {
        event.truncate();
        let (seq, prev) = (head.seq.saturating_add(1), head.hash.to_string());
        let line = Self { seq, time, node: node.to_owned().into(), event, prev };
        let start = out.len();
        serde_json::to_writer(&mut *out, &line).expect("a line has only text and numbers");
        let head = Head::of(seq, &out[start..]);
        out.push(b'\n');
        head
    }

    pub(crate) fn parse(line: &[u8]) -> Option<Self> {
        serde_json::from_slice(line).ok()
    }
}

fn write_time<S: Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_rfc3339_millis(*time))
}

fn read_time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SystemTime, D::Error> {
    let text = String::deserialize(deserializer)?;
    humantime::parse_rfc3339(&text).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_the_documented_form() {
        let event = Event {
            caller: "user:ada".to_owned(),
            credential: "certificate".into(),
            address: "10.0.0.9:4711".to_owned(),
            method: "DeleteNamespace".into(),
            namespace: "carts".to_owned(),
            outcome: "OK".into(),
            started: Some(11),
            ..Event::default()
        };
        let (mut out, head) = (Vec::new(), Head { seq: 11, ..Head::START });

        let next = Line::append(&mut out, head, SystemTime::UNIX_EPOCH, "us-2", event);

        let expected = r#"{"seq":12,"time":"1970-01-01T00:00:00.000Z","node":"us-2","caller":"user:ada","credential":"certificate","address":"10.0.0.9:4711","method":"DeleteNamespace","namespace":"carts","outcome":"OK","reason":"","started":11,"prev":"0000000000000000000000000000000000000000000000000000000000000000"}"#;
        assert_eq!(String::from_utf8(out.clone()).unwrap(), format!("{expected}\n"));
        assert_eq!(next, Head::of(12, expected.as_bytes()));
        let line = Line::parse(expected.as_bytes()).unwrap();
        assert_eq!((line.seq, &*line.event.method), (12, "DeleteNamespace"));
    }

    #[test]
    fn a_line_with_a_target_follows_one_without() {
        let old = r#"{"seq":1,"time":"1970-01-01T00:00:00.000Z","node":"us-2","caller":"","credential":"","address":"","method":"CreateUser","namespace":"","outcome":"OK","reason":"","prev":"0000000000000000000000000000000000000000000000000000000000000000"}"#;
        let (mut log, head) = (format!("{old}\n").into_bytes(), Head::of(1, old.as_bytes()));
        let event = Event { target: "user:app".to_owned(), ..Event::default() };
        Line::append(&mut log, head, SystemTime::now(), "us-2", event);
        let dir = tempfile::TempDir::new().unwrap();
        std::fs::write(dir.path().join("00000000000000000001.jsonl"), log).unwrap();

        assert_eq!(crate::verify(dir.path(), &[head]).unwrap().problems, []);
        let mut targets = Vec::new();
        crate::read(dir.path(), |line| targets.push(line.event.target)).unwrap();
        assert_eq!(targets, ["", "user:app"]);
    }

    #[test]
    fn text_of_callers_cannot_break_a_line_and_is_cut_off() {
        let mut out = Vec::new();
        let namespace = format!("a\n\"{}", "é".repeat(1000));
        let event = Event { namespace, ..Event::default() };

        Line::append(&mut out, Head::START, SystemTime::now(), "us-1", event);

        assert_eq!(out.iter().filter(|byte| **byte == b'\n').count(), 1);
        assert!(out.len() < 600);
    }
}
