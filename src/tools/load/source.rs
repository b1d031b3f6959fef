//! The text of an input: decompressed, in UTF-8, with line numbers and a limit for each record.

use crate::lines::{RECORD_BYTES_MAX, record_too_long};
use flate2::read::MultiGzDecoder;
use std::io::{self, BufRead, Cursor, Read};
use tombolo_text::Decoder;

/// How far ahead the format is detected. More than the longest key with every byte escaped.
pub(super) const HEAD_BYTES: usize = 64 << 10;

/// The byte order mark. Files that were joined have it at the start of a later line, too.
pub(super) const MARK: &str = "\u{feff}";

/// The first bytes of files that cannot be read, and what to do instead.
const UNREADABLE: [(&[u8], &str); 5] = [
    (b"PK\x03\x04", "it is a workbook or a ZIP archive; save the sheet as CSV, or unpack the file"),
    (b"\xd0\xcf\x11\xe0", "it is a workbook; save the sheet as CSV"),
    (b"\xfd7zXZ\0", "it is compressed with xz; use `xzcat FILE | tombolo load -`"),
    (b"\x04\x22\x4d\x18", "it is compressed with lz4; use `lz4cat FILE | tombolo load -`"),
    (b"PAR1\x15", "it is a Parquet file; convert it to CSV or JSON lines"),
];

pub(super) struct Source {
    input: Box<dyn Read + Send>,
    buffer: Vec<u8>,
    /// The first unread byte of the buffer.
    start: usize,
    has_ended: bool,
    /// LF, or CR in a file that has no LF.
    pub(super) line_end: u8,
    /// The number of the line of the next byte, from 1.
    pub(super) line: u64,
    /// The line in which the current record begins.
    pub(super) record_line: u64,
    /// What was consumed of the current record.
    pub(super) record: Vec<u8>,
}

impl Source {
    /// Reads `input` as it is.
    pub(super) fn new(input: impl Read + Send + 'static) -> Self {
        Self {
            input: Box::new(input),
            buffer: Vec::new(),
            start: 0,
            has_ended: false,
            line_end: b'\n',
            line: 1,
            record_line: 1,
            record: Vec::new(),
        }
    }

    /// Detects the compression, encoding and line ends of `input`. Also returns the names of the
    /// unusual ones.
    pub(super) fn open(input: impl Read + Send + 'static) -> io::Result<(Self, Vec<&'static str>)> {
        let (mut source, mut detected) = (Self::new(input), Vec::new());
        match source.first_bytes()? {
            [0x1f, 0x8b, ..] => {
                detected.push("gzip");
                source = Self::new(MultiGzDecoder::new(source.into_inner()));
            }
            // The second is the skippable frame with which `pzstd` begins.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50, 0x2a, 0x4d, 0x18, ..] => {
                detected.push("zstd");
                source = Self::new(zstd::Decoder::new(source.into_inner())?);
            }
            _ => {}
        }
        let first = source.first_bytes()?;
        if let Some((_, problem)) = UNREADABLE.iter().find(|(start, _)| first.starts_with(start)) {
            return Err(io::Error::other(*problem));
        }
        if first.starts_with(b"BZh") && first.get(4..10) == Some(b"1AY&SY") {
            return Err(io::Error::other(
                "it is compressed with bzip2; use `bzcat FILE | tombolo load -`",
            ));
        }
        let decoder = Decoder::new(source.into_inner()).map_err(io::Error::other)?;
        detected.extend(decoder.is_utf16().then_some("UTF-16"));
        source = Self::new(decoder);
        let head = source.peek(|head| head.trim_ascii_start().contains(&b'\n'))?;
        // A last CR may be the first half of CRLF.
        if !head.contains(&b'\n') && head.split_last().is_some_and(|(_, it)| it.contains(&b'\r')) {
            detected.push("CR line ends");
            source.line_end = b'\r';
        }
        Ok((source, detected))
    }

    /// The bytes that tell the kind of a file.
    fn first_bytes(&mut self) -> io::Result<&[u8]> {
        self.peek(|head| 64 <= head.len() || head.contains(&b'\n'))
    }

    fn into_inner(mut self) -> impl Read + Send {
        // A terminal reports the end of its input only once.
        let rest = self.input.take(if self.has_ended { 0 } else { u64::MAX });
        Cursor::new(self.buffer.split_off(self.start)).chain(rest)
    }

    /// Returns the next bytes without consuming them: as many as are enough, as are left, or
    /// [`HEAD_BYTES`].
    pub(super) fn peek(&mut self, is_enough: impl Fn(&[u8]) -> bool) -> io::Result<&[u8]> {
        while !(is_enough(&self.buffer[self.start..])
            || self.has_ended
            || HEAD_BYTES <= self.buffer.len() - self.start)
        {
            self.buffer.drain(..self.start);
            self.start = 0;
            let length = self.buffer.len();
            self.buffer.resize(HEAD_BYTES, 0);
            let read = self.input.read(&mut self.buffer[length..]);
            self.buffer.truncate(length + read.as_ref().map_or(0, |count| *count));
            match read {
                Ok(count) => self.has_ended = count == 0,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(io::Error::other("the compressed data is cut off"));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(&self.buffer[self.start..])
    }

    /// The first line that is not blank, or its start.
    pub(super) fn first_line(&mut self) -> io::Result<Vec<u8>> {
        let end = self.line_end;
        let head = self.peek(|head| head.trim_ascii_start().contains(&end))?;
        let mut lines = head.split(|&byte| byte == end);
        Ok(lines.find(|line| !line.trim_ascii().is_empty()).unwrap_or_default().to_vec())
    }

    pub(super) fn peek_byte(&mut self) -> io::Result<Option<u8>> {
        Ok(self.fill_buf()?.first().copied())
    }

    /// Consumes a byte order mark, if one is next.
    pub(super) fn skip_mark(&mut self) -> io::Result<bool> {
        let mark = MARK.as_bytes();
        let is_next = self.peek_byte()? == Some(mark[0])
            && self.peek(|head| mark.len() <= head.len())?.starts_with(mark);
        if is_next {
            self.consume(mark.len());
        }
        Ok(is_next)
    }

    /// Starts a record at the next byte.
    pub(super) fn begin_record(&mut self) {
        self.record_line = self.line;
        self.record.clear();
    }

    /// The next bytes, as far as they have arrived.
    pub(super) fn ahead(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    pub(super) fn skip_lines(&mut self, count: u64) -> io::Result<()> {
        for _ in 0..count {
            self.begin_record();
            if self.skip_until(self.line_end)? == 0 {
                return Err(io::Error::other("the input ends within the lines of --skip-lines"));
            }
        }
        self.begin_record();
        Ok(())
    }
}

impl BufRead for Source {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if RECORD_BYTES_MAX < self.record.len() {
            return Err(record_too_long());
        }
        self.peek(|head| !head.is_empty())
    }

    fn consume(&mut self, count: usize) {
        let consumed = &self.buffer[self.start..self.start + count];
        // `contains` is much faster.
        if consumed.contains(&self.line_end) {
            self.line += consumed.iter().filter(|&&byte| byte == self.line_end).count() as u64;
        }
        self.start += count;
        self.record.extend_from_slice(consumed);
    }
}

impl Read for Source {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_record_is_refused_with_the_limit() {
        let mut source = Source::new(io::repeat(0));
        let error = source.skip_until(b'\n').unwrap_err();
        assert_eq!(error.to_string(), "the record exceeds the limit of 100 MiB");
    }
}
