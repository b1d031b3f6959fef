//! What the operator wants for events that the receiver refuses, and the file of dead letters.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use crate::event::Event;

/// Without any of these, and without a dead-letter topic, a refused event stops the sink.
#[derive(Clone, Debug, Default)]
pub struct RefusalOptions {
    /// Whether an event keeps even its `before` if the receiver does not take it.
    pub keeps_values: bool,
    /// Whether an event that is too large is sent with placeholders, instead of counting as refused.
    pub shortens_values: bool,
    /// Whether the log and errors name the keys of events. No erasure reaches them there.
    pub logs_keys: bool,
    /// The ids of events that are not sent.
    pub skipped_ids: Vec<String>,
    /// How many refused events in a row are skipped.
    pub skipped_max: u64,
    pub dead_letter_file: Option<PathBuf>,
}

/// Opens or creates a file of dead letters.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).append(true).create(true).mode(0o600).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    if let Some(directory) = path.canonicalize()?.parent() {
        File::open(directory)?.sync_all()?;
    }
    Ok(file)
}

/// Appends a line durably. Opens the file each time, so that it can be moved away.
pub(crate) async fn append(path: &Path, event: &Event, reason: &str) -> io::Result<()> {
    let start = format!(r#"{{"reason":{},"event":"#, serde_json::Value::from(reason));
    let mut line = [start.as_bytes(), &event.json, b"}"].concat();
    // In JSON, these can only be white space.
    line.retain(|it| !b"\r\n".contains(it));
    line.push(b'\n');
    let path = path.to_owned();
    let write = move || {
        let (mut file, mut last) = (open(&path)?, [b'\n']);
        if let Some(offset) = file.metadata()?.len().checked_sub(1) {
            file.read_exact_at(&mut last, offset)?;
        }
        // A crash or a full disk has left a part of a line.
        if last != [b'\n'] {
            line.insert(0, b'\n');
        }
        file.write_all(&line)?;
        file.sync_data()
    };
    tokio::task::spawn_blocking(write).await?
}
