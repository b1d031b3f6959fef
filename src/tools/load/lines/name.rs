//! What the name of a file says about it.

use super::LineFormat;
use std::path::Path;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    Gzip,
    Zstd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileType {
    pub format: Option<LineFormat>,
    pub compression: Option<Compression>,
}

impl FileType {
    pub fn of(file: &Path) -> Self {
        let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let mut extensions = name.split('.').skip(1).collect::<Vec<_>>();
        let compression = match extensions.last() {
            Some(&("gz" | "gzip")) => Some(Compression::Gzip),
            Some(&("zst" | "zstd")) => Some(Compression::Zstd),
            Some(_) | None => None,
        };
        extensions.pop_if(|_| compression.is_some());
        let format = match extensions.last() {
            Some(&("jsonl" | "ndjson" | "json")) => Some(LineFormat::Jsonl),
            Some(&("tsv" | "tab")) => Some(LineFormat::Tsv),
            Some(&"csv") => Some(LineFormat::Csv),
            Some(_) | None => None,
        };
        Self { format, compression }
    }
}

/// Whether a path names an open stream of this process, next to which no file can be created.
pub fn is_stream(file: &Path) -> bool {
    let streams = ["/dev/fd", "/dev/stdin", "/dev/stdout", "/dev/stderr", "/proc"];
    file.as_os_str() == "-" || streams.iter().any(|stream| file.starts_with(stream))
}
