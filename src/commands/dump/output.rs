//! The file of a dump.
//!
//! A dump is written to `FILE.tombolo-dump`, which replaces `FILE` when it is complete and durable.
//! So a dump that fails leaves the earlier one, and `--resume` continues the unfinished file.
//! Until then, `FILE.tombolo-args` names its region, and the options that decide its content.

use flate2::write::GzEncoder;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use tombolo_load::lines::{
    Compression, LineFormat, RECORD_BYTES_MAX, Record, is_stream, record_too_long,
};
use tombolo_text::{SMALL_FILE_BYTES_MAX, read_text};

const UNFINISHED_SUFFIX: &str = ".tombolo-dump";
const OPTIONS_SUFFIX: &str = ".tombolo-args";
/// Block size for finding the last line of a file, from its end.
const TAIL_BYTES: usize = 64 << 10;

/// What an interrupted dump has written. Reading it changes nothing.
pub(super) struct Written {
    file: File,
    /// The length of its complete lines.
    length: u64,
    /// The record in the last complete line.
    pub(super) last: Option<Record>,
}

impl Written {
    /// `None` if there is no unfinished dump. Nobody can tell where the file itself came from.
    pub(super) fn read(path: &Path, format: LineFormat) -> io::Result<Option<Self>> {
        let Some(file) = open_existing(&unfinished_path(&resolve(path)?))? else { return Ok(None) };
        let size = file.metadata()?.len();
        let length = line_start(&file, size)?;
        let mismatch = |problem: &str| {
            io::Error::other(format!("cannot continue it: {problem}; does --format match?"))
        };
        let start = match format {
            LineFormat::Jsonl => "{\"key",
            LineFormat::Tsv | LineFormat::Csv => format.header(),
        };
        if !start.as_bytes().starts_with(&read_range(&file, 0, size.min(start.len() as u64))?) {
            return Err(mismatch("it does not begin like a dump"));
        }
        let mut last = None;
        if length > format.header().len() as u64 {
            let line = read_range(&file, line_start(&file, length - 1)?, length - 1)?;
            last = Some(format.read(&line).map_err(|it| mismatch(&format!("last line: {it}")))?);
        }
        Ok(Some(Self { file, length, last }))
    }

    /// Refuses an unfinished dump whose records come from another region, or were chosen by other options.
    pub(super) fn check_options(&self, path: &Path, options: &str) -> io::Result<()> {
        let saved = options_path(&resolve(path)?);
        let problem = match read_text(&saved, SMALL_FILE_BYTES_MAX) {
            Ok(text) if text.trim_end() == options => return Ok(()),
            Ok(text) => format!("it was begun with `{}`, not `{options}`", text.trim_end()),
            Err(error) => format!("its options are unknown ({}: {error})", saved.display()),
        };
        Err(io::Error::other(format!(
            "cannot continue the unfinished dump: {problem}; to start again, leave out --resume"
        )))
    }
}

pub(super) struct Output {
    encoder: Encoder,
    /// The path of the unfinished file, and that of the finished one.
    rename: Option<(PathBuf, PathBuf)>,
    /// Whether nothing was written before.
    pub(super) is_empty: bool,
}

enum Encoder {
    Plain(BufWriter<File>),
    Gzip(BufWriter<GzEncoder<File>>),
    Zstd(zstd::Encoder<'static, File>),
}

impl Output {
    pub(super) fn create(
        path: &Path,
        compression: Option<Compression>,
        options: &str,
    ) -> io::Result<Self> {
        let is_special = is_stream(path) || fs::metadata(path).is_ok_and(|it| !it.is_file());
        let (file, rename) = if is_special {
            (File::create(path)?, None)
        } else {
            let path = resolve(path)?;
            let unfinished = unfinished_path(&path);
            let file = create_like(&unfinished, &path)?;
            save_options(&path, options)?;
            (file, Some((unfinished, path)))
        };
        let encoder = match compression {
            None => Encoder::Plain(BufWriter::new(file)),
            Some(Compression::Gzip) => {
                Encoder::Gzip(BufWriter::new(GzEncoder::new(file, flate2::Compression::default())))
            }
            Some(Compression::Zstd) => {
                let mut encoder = zstd::Encoder::new(file, zstd::DEFAULT_COMPRESSION_LEVEL)?;
                encoder.include_checksum(true)?;
                Encoder::Zstd(encoder)
            }
        };
        Ok(Self { encoder, rename, is_empty: true })
    }

    /// Removes an incomplete last line, and continues there.
    pub(super) fn resume(path: &Path, written: Written, options: &str) -> io::Result<Self> {
        let Written { mut file, length, last } = written;
        file.set_len(length)?;
        file.seek(SeekFrom::End(0))?;
        let path = resolve(path)?;
        if last.is_none() {
            save_options(&path, options)?;
        }
        let rename = Some((unfinished_path(&path), path));
        Ok(Self { encoder: Encoder::Plain(BufWriter::new(file)), rename, is_empty: length == 0 })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.encoder {
            Encoder::Plain(writer) => writer.write_all(bytes),
            Encoder::Gzip(writer) => writer.write_all(bytes),
            Encoder::Zstd(writer) => writer.write_all(bytes),
        }
    }

    /// Makes the dump durable under its name.
    pub(super) fn finish(self) -> io::Result<()> {
        let file = match self.encoder {
            Encoder::Plain(writer) => writer.into_inner()?,
            Encoder::Gzip(writer) => writer.into_inner()?.finish()?,
            Encoder::Zstd(writer) => writer.finish()?,
        };
        if file.metadata()?.is_file() {
            file.sync_all()?;
        }
        let Some((unfinished, path)) = self.rename else { return Ok(()) };
        fs::rename(unfinished, &path)?;
        // Without an unfinished dump, it has no effect.
        fs::remove_file(options_path(&path)).ok();
        path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    }

    /// Ends a dump that has failed. Returns the unfinished file, if it can be continued.
    pub(super) fn abandon(self, can_continue: bool) -> Option<PathBuf> {
        let (unfinished, path) = self.rename?;
        if can_continue && matches!(self.encoder, Encoder::Plain(_)) {
            return Some(unfinished);
        }
        // The next dump removes it, too.
        fs::remove_file(unfinished).ok();
        fs::remove_file(options_path(&path)).ok();
        None
    }
}

/// The absolute path of the file itself, so that a symbolic link to it remains.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    fs::canonicalize(path).or_else(|_| match fs::read_link(path) {
        Ok(target) => std::path::absolute(path.with_file_name("").join(target)),
        Err(_) => std::path::absolute(path),
    })
}

fn unfinished_path(path: &Path) -> PathBuf {
    with_suffix(path, UNFINISHED_SUFFIX)
}

fn options_path(path: &Path) -> PathBuf {
    with_suffix(path, OPTIONS_SUFFIX)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Call it with the lock on the unfinished dump, before its first record is written.
fn save_options(path: &Path, options: &str) -> io::Result<()> {
    let path = options_path(path);
    // If it remains, creating it fails.
    fs::remove_file(&path).ok();
    let mut file = File::options().write(true).create_new(true).open(path)?;
    writeln!(file, "{options}")?;
    file.sync_all()
}

/// Opens and locks a file; `None` if it does not exist.
fn open_existing(path: &Path) -> io::Result<Option<File>> {
    tombolo_files::if_found(File::options().read(true).write(true).open(path))?
        .map(lock)
        .transpose()
}

fn lock(file: File) -> io::Result<File> {
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(io::Error::other("another dump is writing it")),
        // Some file systems have no locks.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Creates a file that can replace `earlier`: with its permissions, and only if that may be written.
fn create_like(path: &Path, earlier: &Path) -> io::Result<File> {
    let earlier = tombolo_files::if_found(File::options().write(true).open(earlier))?;
    let earlier = earlier.map(|file| file.metadata()).transpose()?;
    if let Some(_locked) = open_existing(path)? {
        fs::remove_file(path)?;
    }
    let mode = earlier.as_ref().map_or(0o666, |it| it.mode() & 0o777);
    let file = File::options().write(true).create_new(true).mode(mode).open(path);
    let file = file.map_err(|error| match earlier {
        Some(_) => io::Error::other(format!(
            "cannot create a file next to it ({error}); to overwrite it in place, use `dump > FILE`"
        )),
        None => error,
    })?;
    if let Some(earlier) = earlier {
        // Each fails without the right to do it, or on a file system without owners.
        fchown(&file, None, Some(earlier.gid())).ok();
        file.set_permissions(earlier.permissions()).ok();
        fchown(&file, Some(earlier.uid()), None).ok();
    }
    lock(file)
}

/// The offset after the last LF before `end`; 0 if there is none. Reads backwards, so the cost
/// depends only on the length of the line.
fn line_start(file: &File, end: u64) -> io::Result<u64> {
    let mut block_end = end;
    while block_end > 0 {
        if end - block_end > RECORD_BYTES_MAX as u64 {
            return Err(record_too_long());
        }
        let start = block_end.saturating_sub(TAIL_BYTES as u64);
        let block = read_range(file, start, block_end)?;
        // `contains` is much faster.
        if block.contains(&b'\n') {
            let after = block.iter().rposition(|&byte| byte == b'\n').map_or(0, |it| it + 1);
            return Ok(start + after as u64);
        }
        block_end = start;
    }
    Ok(0)
}

fn read_range(file: &File, start: u64, end: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(end - start).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, start)?;
    Ok(bytes)
}
