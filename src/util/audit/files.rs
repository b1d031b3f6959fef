//! The files of the log, and appending to them.
//!
//! A file is named after its first line. A new one begins when the last one has reached a sixteenth
//! of the log's maximum size or age, because only whole files are deleted.
//!
//! Invariants:
//! * The last file ends with a line that is on disk. What a crash or a failed write left behind it
//!   is removed, because no caller was told that it is recorded.
//! * Complete lines are never changed, not even damaged ones: they may be evidence.

use std::{
    collections::VecDeque,
    fs::{self, DirBuilder, File},
    io::{self, BufRead, BufReader, Write},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use crate::{chain::Head, config::AuditConfig, line::Line};

/// Number of files that a full log consists of.
const FILES: u32 = 16;
const EXTENSION: &str = ".jsonl";

/// The files of a log that this process writes.
pub(crate) struct Files {
    dir: PathBuf,
    max_bytes: u64,
    keep: Duration,
    /// Oldest first.
    closed: VecDeque<Closed>,
    last: Last,
    head: Head,
}

/// A file that gets no more lines.
struct Closed {
    path: PathBuf,
    bytes: u64,
    last_seq: u64,
    /// The time of its last line.
    end: SystemTime,
}

/// The file that lines are appended to.
struct Last {
    path: PathBuf,
    file: File,
    /// The size of its lines.
    bytes: u64,
    begin: SystemTime,
    /// Whether a failed write may have left something behind the lines.
    has_rest: bool,
}

impl Files {
    /// Opens the log, or creates it.
    pub(crate) fn open(dir: &Path, config: &AuditConfig) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut files = list(dir)?;
        let (first, path) = files.pop().unwrap_or_else(|| (1, dir.join(file_name(1))));
        let mut closed = VecDeque::new();
        let next_files = files.iter().skip(1).map(|(first, _)| *first).chain([first]);
        for ((_, path), next) in files.iter().zip(next_files) {
            let (path, metadata) = (path.clone(), fs::metadata(path)?);
            let (bytes, end) = (metadata.len(), metadata.modified()?);
            closed.push_back(Closed { path, bytes, last_seq: next.saturating_sub(1), end });
        }
        let file = create(dir, &path)?;
        let (found, bytes, begin) = scan(&path, first)?;
        let previous = || match files.last() {
            Some((first, path)) => scan(path, *first).map(|(head, ..)| head),
            None => Ok(None),
        };
        let head = match found {
            Some(head) => head,
            None => previous()?.unwrap_or(Head { seq: first.saturating_sub(1), ..Head::START }),
        };
        // Lines that a crashed process wrote may not be on disk yet.
        file.set_len(bytes)?;
        file.sync_data()?;
        let begin = begin.unwrap_or_else(SystemTime::now);
        let last = Last { path, file, bytes, begin, has_rest: false };
        let AuditConfig { max_bytes, keep, .. } = *config;
        Ok(Self { dir: dir.to_owned(), max_bytes, keep, closed, last, head })
    }

    /// The last line.
    pub(crate) fn head(&self) -> Head {
        self.head
    }

    /// Appends lines that end with `head`, and syncs them. On error, none of them is in the log.
    pub(crate) fn append(&mut self, lines: &[u8], head: Head) -> io::Result<()> {
        self.last.append(lines)?;
        self.head = head;
        Ok(())
    }

    /// Begins a new file if the last one is large or old enough.
    pub(crate) fn rotate(&mut self, now: SystemTime) -> io::Result<()> {
        let Last { bytes, begin, .. } = self.last;
        let is_old = self.keep / FILES < now.duration_since(begin).unwrap_or_default();
        if bytes == 0 || (bytes < self.max_bytes / u64::from(FILES) && !is_old) {
            return Ok(());
        }
        let path = self.dir.join(file_name(self.head.seq.saturating_add(1)));
        let file = create(&self.dir, &path)?;
        let new = Last { path, file, bytes: 0, begin: now, has_rest: false };
        let Last { path, bytes, .. } = std::mem::replace(&mut self.last, new);
        self.closed.push_back(Closed { path, bytes, last_seq: self.head.seq, end: now });
        Ok(())
    }

    /// The last line of the files that have to be deleted.
    pub(crate) fn expired(&self, now: SystemTime) -> Option<u64> {
        let mut bytes = self.last.bytes + self.closed.iter().map(|file| file.bytes).sum::<u64>();
        let mut last_seq = None;
        for file in &self.closed {
            let is_old = self.keep < now.duration_since(file.end).unwrap_or_default();
            if !is_old && bytes <= self.max_bytes {
                break;
            }
            bytes -= file.bytes;
            last_seq = Some(file.last_seq);
        }
        last_seq
    }

    /// Deletes files whose lines end with `last_seq` or before.
    pub(crate) fn delete_through(&mut self, last_seq: u64) {
        while let Some(file) = self.closed.pop_front_if(|file| file.last_seq <= last_seq) {
            if let Err(error) = fs::remove_file(&file.path) {
                let path = file.path.display();
                tracing::warn!(%error, %path, "cannot delete an old file of the audit log");
            }
        }
    }
}

impl Last {
    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        self.remove_rest()?;
        self.has_rest = true;
        let written = (&self.file).write_all(lines).and_then(|()| self.file.sync_data());
        if written.is_err() {
            // If this fails, too, the next call tries again.
            self.remove_rest().ok();
            return written;
        }
        self.has_rest = false;
        self.bytes += lines.len() as u64;
        Ok(())
    }

    fn remove_rest(&mut self) -> io::Result<()> {
        if self.has_rest {
            self.file.set_len(self.bytes)?;
            self.has_rest = false;
        }
        Ok(())
    }
}

fn file_name(first: u64) -> String {
    format!("{first:020}{EXTENSION}")
}

/// Opens a file for appending, and creates it if necessary.
fn create(dir: &Path, path: &Path) -> io::Result<File> {
    let file = File::options().append(true).create(true).mode(0o600).open(path)?;
    File::open(dir)?.sync_all()?;
    Ok(file)
}

/// The files of a log and the numbers of their first lines, oldest first.
pub(crate) fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        if let Some(first) = name.and_then(|name| name.strip_suffix(EXTENSION)?.parse().ok()) {
            files.push((first, path));
        }
    }
    files.sort();
    Ok(files)
}

/// Finds the last line of a file, the size of all lines, and the time of the first one.
fn scan(path: &Path, first: u64) -> io::Result<(Option<Head>, u64, Option<SystemTime>)> {
    let mut lines = Lines::open(path)?;
    let (mut head, mut begin) = (None::<Head>, None);
    while let Some(line) = lines.next_line()? {
        let parsed = Line::parse(line);
        begin = begin.or(parsed.as_ref().map(|line| line.time));
        let expected = head.map_or(first, |head| head.seq.saturating_add(1));
        head = Some(Head::of(parsed.map_or(expected, |line| line.seq), line));
    }
    Ok((head, lines.bytes, begin))
}

/// Reads the lines of a file.
pub(crate) struct Lines {
    reader: BufReader<File>,
    buffer: Vec<u8>,
    /// The size of the complete lines that were read.
    pub(crate) bytes: u64,
    /// Whether the file continues after its last complete line.
    pub(crate) has_rest: bool,
}

impl Lines {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let reader = BufReader::with_capacity(1 << 16, File::open(path)?);
        Ok(Self { reader, buffer: Vec::new(), bytes: 0, has_rest: false })
    }

    /// The next complete line, without its end.
    pub(crate) fn next_line(&mut self) -> io::Result<Option<&[u8]>> {
        self.buffer.clear();
        self.reader.read_until(b'\n', &mut self.buffer)?;
        let Some(line) = self.buffer.strip_suffix(b"\n") else {
            self.has_rest = !self.buffer.is_empty();
            return Ok(None);
        };
        self.bytes += self.buffer.len() as u64;
        Ok(Some(line))
    }
}
