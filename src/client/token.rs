//! The token that identifies a client.

use crate::error::{Error, Result};
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tombolo_text::ReadError;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// The beginning of every token.
const PREFIX: &str = "tbl1_";
/// Prevents reading a large file if the path is wrong.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// How long the content of a file is used before it is read again.
const REREAD_INTERVAL: Duration = Duration::from_secs(10);

/// A token (`tbl1_...`) that `tombolo ctl access token create` has printed. Cheap to clone.
#[derive(Clone)]
pub struct Token(Arc<Source>);

enum Source {
    Text(Option<MetadataValue<Ascii>>),
    File { path: PathBuf, last: Mutex<Option<Content>> },
}

struct Content {
    header: MetadataValue<Ascii>,
    read_at: Instant,
    changed_at: Option<Instant>,
}

impl Token {
    pub fn new(text: &str) -> Self {
        Self(Arc::new(Source::Text(header(text))))
    }

    /// Reads the token from a file, and reads it again regularly and after a refusal, so that it can be replaced.
    pub fn from_file(path: impl Into<PathBuf>) -> Self {
        Self(Arc::new(Source::File { path: path.into(), last: Mutex::default() }))
    }

    /// Checks that there is a token to send. Without this, requests would be those of another user.
    ///
    /// # Errors
    /// If the file cannot be read, or the text is not a token.
    pub fn check(&self) -> Result<()> {
        match &*self.0 {
            _ if self.current(REREAD_INTERVAL).is_some() => Ok(()),
            Source::Text(_) => Err(Error::invalid(format!(
                "this is not a token: expected the text that `ctl access token create` has printed \
                 ({PREFIX}...), not the name of a file"
            ))),
            // It is a secret, so it must not be repeated.
            Source::File { path, .. } if path.to_string_lossy().starts_with(PREFIX) => Err(
                Error::invalid("expected the name of a file with the token, not the token itself"),
            ),
            Source::File { path, .. } => Err(Error::invalid(match read(path) {
                Ok(_) => {
                    let path = path.display();
                    format!("{path} does not contain a token ({PREFIX}...), alone in one line")
                }
                Err(error) => format!("cannot read the token in {}: {error}", path.display()),
            })),
        }
    }

    /// Adds the token to a request.
    pub fn add_to(&self, metadata: &mut MetadataMap) {
        if let Some(value) = self.current(REREAD_INTERVAL) {
            metadata.insert("authorization", value);
        }
    }

    /// After a refusal: whether the file has another token now than at some moment since `time`.
    pub(crate) fn has_changed_since(&self, time: Instant) -> bool {
        let Source::File { last, .. } = &*self.0 else { return false };
        self.current(Duration::ZERO);
        last.lock().as_ref().is_some_and(|content| Some(time) <= content.changed_at)
    }

    fn current(&self, age_max: Duration) -> Option<MetadataValue<Ascii>> {
        let (path, last) = match &*self.0 {
            Source::Text(value) => return value.clone(),
            Source::File { path, last } => (path, last),
        };
        let mut last = last.lock();
        let previous = last.as_ref().map(|content| content.header.clone());
        if last.as_ref().is_some_and(|content| content.read_at.elapsed() < age_max) {
            return previous;
        }
        let read = match read(path) {
            Ok(text) => header(&text),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the token");
                None
            }
        };
        // While the file is being replaced, the last token is probably still valid.
        let (header, read_at) = (read.or(previous)?, Instant::now());
        let changed_at = last
            .as_ref()
            .and_then(|old| if old.header == header { old.changed_at } else { Some(read_at) });
        *last = Some(Content { header: header.clone(), read_at, changed_at });
        Some(header)
    }
}

impl std::fmt::Debug for Token {
    /// Omits the token, because this may be logged.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &*self.0 {
            Source::Text(_) => f.write_str("Token(hidden)"),
            Source::File { path, .. } => f.debug_tuple("Token").field(path).finish(),
        }
    }
}

fn read(path: &Path) -> Result<String, ReadError> {
    tombolo_text::read_text(path, FILE_BYTES_MAX)
}

fn header(token: &str) -> Option<MetadataValue<Ascii>> {
    // A variable that was set from a file keeps its byte order mark.
    let token = Some(token.trim_start_matches('\u{feff}').trim())
        .filter(|token| token.starts_with(PREFIX))?;
    let mut value = MetadataValue::try_from(format!("Bearer {token}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_sent_but_not_shown() {
        let path = std::env::temp_dir().join(format!("token-{}", std::process::id()));
        std::fs::write(&path, "tbl1_secret\n").expect("written");
        for token in [Token::new("tbl1_secret"), Token::from_file(&path)] {
            let mut metadata = MetadataMap::new();
            token.add_to(&mut metadata);
            let sent = metadata.get("authorization").expect("a token");
            assert_eq!(sent.as_bytes(), b"Bearer tbl1_secret");
            assert!(!format!("{token:?} {metadata:?}").contains("secret"));
        }
        std::fs::remove_file(&path).expect("removed");
    }

    #[test]
    fn a_token_that_cannot_be_sent_is_an_error() {
        let path = std::env::temp_dir().join(format!("tokens-{}", std::process::id()));
        let problem = |token: &Token| token.check().expect_err("refused").to_string();
        assert!(problem(&Token::from_file(&path)).contains("cannot read the token in"));
        std::fs::write(&path, "tbl1_one\ntbl1_two\n").expect("written");
        assert!(problem(&Token::from_file(&path)).contains("alone in one line"));
        std::fs::write(&path, "tbl1_one\n").expect("written");
        Token::from_file(&path).check().expect("a token");
        std::fs::remove_file(&path).expect("removed");
        assert!(problem(&Token::new("tbl1_a\nb")).contains("not a token"));
        assert!(problem(&Token::new("app.token")).contains("not the name of a file"));
        let swapped = problem(&Token::from_file("tbl1_secret"));
        assert!(
            swapped.contains("not the token itself") && !swapped.contains("secret"),
            "{swapped}"
        );
    }
}
