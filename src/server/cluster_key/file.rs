//! The format of `cluster_key_file`: a line with the key, and optionally one with the accepted key.
//!
//! Empty lines, lines that begin with `#`, and byte order marks are skipped. A random key can begin
//! with `#`, too: it is recognized as the only line, without spaces.

use std::{fs::File, os::unix::fs::PermissionsExt, path::Path};

use tombolo_core::token::SECRET_BYTES_MIN;

use crate::refusal::refuse;

/// Prevents reading a large file if the path is wrong.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// The byte order mark.
pub(super) const MARK: char = '\u{feff}';

/// The content of the file.
pub(super) struct KeyFile(Vec<u8>);

impl KeyFile {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let file = File::open(path)?;
        let mode = file.metadata()?.permissions().mode();
        if mode & 0o007 != 0 {
            refuse!("all users can access it (mode {:o}); run `chmod o= FILE`", mode & 0o777);
        }
        Ok(Self(tombolo_text::read_from(file, FILE_BYTES_MAX)?))
    }

    fn literal_lines(&self) -> impl Iterator<Item = &str> {
        let text = str::from_utf8(&self.0).unwrap_or_default();
        text.lines().map(str::trim).filter(|line| !line.is_empty())
    }

    /// The keys for versions that took every line literally. Empty if they refused the file.
    pub(super) fn literal_keys(&self) -> Vec<&str> {
        let lines: Vec<&str> = self.literal_lines().collect();
        if check(&lines).is_ok() { lines } else { Vec::new() }
    }

    /// Returns one or two keys. A line that `is_in_use` as a key is taken literally. A key that
    /// begins with `#` is accepted only if it `is_first`: one that the node does not record would become
    /// a comment when a line is added to rotate it.
    pub(super) fn keys(
        &self,
        is_in_use: impl Fn(&str) -> bool,
        is_first: bool,
    ) -> anyhow::Result<Vec<String>> {
        let text = tombolo_text::decode(&self.0)?;
        let is_key = |line: &&str| !is_comment(line) || is_in_use(line);
        let mut keys: Vec<&str> = if self.literal_lines().any(&is_in_use) {
            let keys = |line| {
                if is_in_use(line) { vec![line] } else { lines_in(line).filter(is_key).collect() }
            };
            self.literal_lines().flat_map(keys).collect()
        } else {
            lines_in(&text).filter(is_key).collect()
        };
        let whole = trim(&text);
        let is_one_word = SECRET_BYTES_MIN <= whole.len() && !whole.contains(char::is_whitespace);
        if keys.is_empty() && is_first && is_one_word {
            keys.push(whole);
        }
        if keys.is_empty() && text.contains('#') {
            refuse!(
                "it has only comments; for a new key, add a long random one that does not begin \
                 with #. If the cluster already uses such a line as its key, another key would \
                 invalidate its tokens: set cluster_key to that line instead of cluster_key_file, \
                 or first rotate the key on the running nodes"
            );
        }
        if keys.len() > 2 && keys.iter().any(|key| is_comment(key)) {
            refuse!(
                "it has more than two keys, because this cluster uses a line that begins with # as \
                 one; keep that line and one other until the key is rotated"
            );
        }
        check(&keys)?;
        Ok(keys.into_iter().map(str::to_owned).collect())
    }
}

fn trim(line: &str) -> &str {
    line.trim_matches(|it: char| it.is_whitespace() || it == MARK)
}

pub(super) fn is_comment(line: &str) -> bool {
    trim(line).starts_with('#')
}

/// The lines of `text` that are neither empty nor comments.
pub(super) fn keys_in(text: &str) -> impl Iterator<Item = &str> {
    lines_in(text).filter(|line| !is_comment(line))
}

fn lines_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(['\n', '\r']).map(trim).filter(|line| !line.is_empty())
}

fn check(keys: &[&str]) -> anyhow::Result<()> {
    if keys.is_empty() {
        refuse!("it is empty; write a long random key to it");
    }
    if keys.len() > 2 {
        refuse!("it has more than two lines; keep the key and at most one accepted key");
    }
    if keys.iter().any(|key| key.len() < SECRET_BYTES_MIN) {
        refuse!("a key is shorter than {SECRET_BYTES_MIN} bytes; use a longer random one");
    }
    Ok(())
}
