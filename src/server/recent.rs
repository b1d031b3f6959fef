//! What a node gives to `tombolo debug zip`: the recent log lines of its process, and its configuration.
//!
//! A bundle is passed on to other people, so this keeps less than the log has.
//!
//! Invariants:
//! * No line has a field with a key, a value or a command.
//! * Of libraries, only warnings and errors are kept. Their other lines may quote requests.
//! * Neither lines nor the configuration have the user or password of a URL.

use std::{
    collections::VecDeque,
    io,
    sync::{Mutex, PoisonError},
};

use tombolo_service::DebugApi;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::{MakeWriter, writer::OptionalWriter};

use crate::config::Config;

const BYTES_MAX: usize = 1 << 20;
/// Longer lines are cut.
const LINE_BYTES_MAX: usize = 16 << 10;
/// Lines with one of these fields are not kept.
const DATA_FIELDS: [&str; 3] = ["key", "value", "command"];

/// One for the process, like the log.
static RING: Mutex<Ring> = Mutex::new(Ring::new());

struct Ring {
    /// The oldest first.
    lines: VecDeque<String>,
    bytes: usize,
    dropped: u64,
}

impl Ring {
    const fn new() -> Self {
        Self { lines: VecDeque::new(), bytes: 0, dropped: 0 }
    }

    fn push(&mut self, line: String) {
        self.bytes += line.len();
        self.lines.push_back(line);
        while BYTES_MAX < self.bytes
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= oldest.len();
            self.dropped += 1;
        }
    }
}

/// A destination of log lines that keeps the most recent ones in memory.
#[derive(Clone, Copy, Debug)]
pub struct RecentLog;

impl io::Write for RecentLog {
    /// Takes one whole line.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut text = without_user_info(&without_colors(String::from_utf8_lossy(line).trim_end()));
        text.truncate(text.floor_char_boundary(LINE_BYTES_MAX));
        text.shrink_to_fit();
        RING.lock().unwrap_or_else(PoisonError::into_inner).push(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for RecentLog {
    type Writer = OptionalWriter<Self>;

    /// Drops lines of unknown origin.
    fn make_writer(&self) -> Self::Writer {
        OptionalWriter::none()
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self::Writer {
        let is_wanted = event.target().starts_with("tombolo") || *event.level() <= Level::WARN;
        let has_data = event.fields().iter().any(|field| DATA_FIELDS.contains(&field.name()));
        (is_wanted && !has_data).then_some(Self).into()
    }
}

/// The service that returns the lines.
pub(crate) fn debug_api(config: &Config) -> DebugApi {
    let lines = || {
        let ring = RING.lock().unwrap_or_else(PoisonError::into_inner);
        (ring.lines.iter().cloned().collect(), ring.dropped)
    };
    // `Secret` hides its text.
    let configuration = without_user_info(&format!("{config:#?}\n"));
    DebugApi::new(config.region.clone(), config.node_id, configuration, lines)
}

/// Removes the escape sequences of a line for a terminal.
fn without_colors(line: &str) -> String {
    let mut parts = line.split('\x1b');
    let first = parts.next();
    let others = parts.map(|part| part.split_once('m').map_or(part, |(_, text)| text));
    first.into_iter().chain(others).collect()
}

/// Hides `user:password` in each `scheme://user:password@host`.
fn without_user_info(text: &str) -> String {
    let mut parts = text.split("://");
    let mut hidden = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|it: char| it == '"' || it.is_whitespace()).unwrap_or(part.len());
        hidden += "://";
        if let Some(at) = part[..end].rfind('@') {
            hidden += "hidden";
            hidden += &part[at..];
        } else {
            hidden += part;
        }
    }
    hidden
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_lines_are_dropped_and_counted() {
        let mut ring = Ring::new();
        (0..3000).for_each(|number| ring.push(format!("{number:01024}")));
        assert_eq!((ring.lines.len(), ring.bytes, ring.dropped), (1024, BYTES_MAX, 1976));
        assert!(ring.lines[0].ends_with("1976") && ring.lines[1023].ends_with("2999"));
    }

    #[test]
    fn lines_that_may_have_data_are_not_kept() {
        let subscriber = tracing_subscriber::fmt().with_writer(RecentLog).finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(shard = 1, "recent: ours");
            tracing::warn!(target: "h2::codec", "recent: a warning");
            tracing::info!(target: "h2::codec", "recent: a frame");
            tracing::error!(key = "cart", "recent: a key");
            tracing::error!(command = "put", "recent: a command");
        });
        let ring = RING.lock().unwrap();
        let kept: Vec<_> = ring.lines.iter().filter_map(|it| it.split_once(" recent: ")).collect();
        let kept: Vec<_> = kept.into_iter().map(|(_, text)| text).collect();
        assert_eq!(kept, ["ours shard=1", "a warning"]);
    }

    #[test]
    fn colors_and_passwords_are_removed() {
        assert_eq!(without_colors("\x1b[2mtime\x1b[0m \x1b[32mINFO\x1b[0m m"), "time INFO m");
        let text = r#""https://ada:p@ss/word@otel:4317/v1" or http://b:1 of ada@example.com"#;
        let hidden = r#""https://hidden@otel:4317/v1" or http://b:1 of ada@example.com"#;
        assert_eq!(without_user_info(text), hidden);
    }
}
