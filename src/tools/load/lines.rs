//! The line formats that `dump` writes and `load` reads back: JSON lines, key TAB value, and CSV.
//!
//! All can represent any bytes. Key TAB value escapes `\t`, `\n`, `\r`, `\\` and `\0`, and writes
//! other control characters and invalid UTF-8 as `\xHH`. JSON uses `key_b64` and `value_b64`
//! instead of `key` and `value` for bytes that are not UTF-8. The encoding of a record is unique,
//! so that dumps can be compared bytewise.
//!
//! Not here: the files of other programs (the rest of this crate).

mod json;
mod name;
mod record;
mod row;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use bytes::Bytes;
use std::time::SystemTime;

pub(crate) use json::{JsonLine, problem_of};
pub use name::{Compression, FileType, is_stream};
pub(crate) use record::UNIX_TIMES;
pub use record::{Expiry, Record};
pub(crate) use row::{COLUMNS, read as read_row};

/// Maximum size of a record in a file. Fits the largest value that a node can accept, with six bytes
/// for each, as in `\u0000`.
pub const RECORD_BYTES_MAX: usize = 100 << 20;

/// Accepts input with or without padding.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

pub fn record_too_long() -> std::io::Error {
    let mebibytes = RECORD_BYTES_MAX >> 20;
    std::io::Error::other(format!("the record exceeds the limit of {mebibytes} MiB"))
}

/// Names a key in a message.
pub fn name_key(key: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 256;
    let (shown, rest) = key.split_at(key.len().min(SHOWN_BYTES_MAX));
    let more = if rest.is_empty() { "" } else { "…" };
    format!("key \"{}{more}\"", tombolo_text::printable(&escape(shown)))
}

/// A line format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LineFormat {
    /// {"key":"…","value":"…"}, one per line
    Jsonl,
    /// key TAB value, with \t \n \r \\ \0 \xHH; no expiry times, typed values or siblings
    Tsv,
    /// Columns with a header, safe to open in a spreadsheet
    Csv,
}

impl LineFormat {
    /// What precedes the records.
    pub const fn header(self) -> &'static str {
        match self {
            Self::Jsonl | Self::Tsv => "",
            Self::Csv => row::HEADER,
        }
    }

    /// Appends the encoded record, with its newline.
    pub fn write(self, record: &Record, line: &mut Vec<u8>) {
        match self {
            // Serializing strings cannot fail.
            Self::Jsonl => {
                line.extend(serde_json::to_vec(&JsonLine::of(record)).unwrap_or_default())
            }
            Self::Tsv => {
                let start = line.len();
                // At the start of a file, this character would be a byte order mark.
                line.extend(escape(&record.key).replace('\u{feff}', "\\xef\\xbb\\xbf").bytes());
                line.push(b'\t');
                line.extend(escape(&record.value).bytes());
                if is_tsv_header(&line[start..]) {
                    let escaped = format!("\\x{:02x}", line[start]);
                    line.splice(start..=start, escaped.into_bytes());
                }
            }
            Self::Csv => row::write(record, line),
        }
        line.push(b'\n');
    }

    /// Parses a line, without its newline.
    ///
    /// # Errors
    /// A description of the problem, without its position.
    pub fn read(self, line: &[u8]) -> Result<Record, String> {
        match self {
            Self::Jsonl => {
                let line: JsonLine = serde_json::from_slice(line).map_err(|it| problem_of(&it))?;
                line.into_record()
            }
            Self::Tsv => {
                let (key, value) = Self::split_at_tab(line)?;
                Ok(Record::new(unescape(key)?, unescape(value)?))
            }
            Self::Csv => row::read_line(line),
        }
    }

    /// The key and the value of a line of key TAB value, with their escapes.
    pub(crate) fn split_at_tab(line: &[u8]) -> Result<(&[u8], &[u8]), String> {
        let tab = line.iter().position(|&byte| byte == b'\t');
        let (key, value) = line.split_at(tab.ok_or("no TAB between key and value")?);
        Ok((key, &value[1..]))
    }
}

/// Whether a line with tabs names the column `key`, and cannot be meant as a record.
pub(crate) fn is_tsv_header(line: &[u8]) -> bool {
    let cells = || line.split(|&byte| byte == b'\t').map(<[u8]>::trim_ascii);
    let names = |name: &[u8]| {
        cells().any(|cell| match cell {
            [b'"', text @ .., b'"'] | text => text.eq_ignore_ascii_case(name),
        })
    };
    names(b"key") && (names(b"value") || 2 < cells().count())
}

/// Returns the bytes as text, or in base64 if they are not UTF-8.
pub fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match tombolo_json::text_or_base64(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(base64) => (None, Some(base64)),
    }
}

/// Formats a time in RFC 3339, in UTC.
pub fn show_instant(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(tombolo_text::clamp_time(time)).to_string()
}

/// Decodes standard base64, with or without padding.
///
/// # Errors
/// If the text is not base64.
pub fn unbase64(text: &str) -> Result<Bytes, base64::DecodeError> {
    BASE64.decode(text.trim()).map(Bytes::from)
}

/// Encodes any bytes as one line of printable text. `unescape` is the inverse.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\t' => text.push_str("\\t"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\\' => text.push_str("\\\\"),
                '\0' => text.push_str("\\0"),
                c if c.is_control() => {
                    let mut buffer = [0; 4];
                    c.encode_utf8(&mut buffer).bytes().for_each(|byte| push_hex(&mut text, byte));
                }
                c => text.push(c),
            }
        }
        chunk.invalid().iter().for_each(|&byte| push_hex(&mut text, byte));
    }
    text
}

fn push_hex(text: &mut String, byte: u8) {
    text.push_str("\\x");
    text.push_str(&hex::encode([byte]));
}

/// Decodes what [`escape`] wrote. Accepts characters that did not need an escape.
pub(crate) fn unescape(text: &[u8]) -> Result<Bytes, String> {
    unescape_with(text, |_| false)
}

/// Like [`unescape`], but drops a backslash before the text that `is_guarded` accepts.
fn unescape_with(text: &[u8], is_guarded: fn(&[u8]) -> bool) -> Result<Bytes, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.iter();
    while let Some(&byte) = rest.next() {
        if byte != b'\\' {
            bytes.push(byte);
            continue;
        }
        if is_guarded(rest.as_slice()) {
            continue;
        }
        match rest.next() {
            Some(b't') => bytes.push(b'\t'),
            Some(b'n') => bytes.push(b'\n'),
            Some(b'r') => bytes.push(b'\r'),
            Some(b'\\') => bytes.push(b'\\'),
            Some(b'0') => bytes.push(0),
            Some(b'x') => {
                let digits: Vec<u8> = rest.by_ref().take(2).copied().collect();
                let byte = hex::decode(&digits).map_err(|_| "\\x needs two hex digits")?;
                bytes.push(*byte.first().ok_or("\\x needs two hex digits")?);
            }
            Some(&other) => {
                return Err(format!("unknown escape \\{}", char::from(other).escape_default()));
            }
            None => return Err("incomplete escape at the end".into()),
        }
    }
    Ok(Bytes::from(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        let awkward = prop::sample::select(b"\t\n\r\\\0\",; =+-@x0a{\x7f\xc3\xa9\xff".to_vec());
        prop_oneof![
            prop::collection::vec(awkward, 0..24),
            prop::collection::vec(any::<u8>(), 0..24)
        ]
    }

    proptest! {
        #[test]
        fn any_record_round_trips_on_one_line_in_all_formats(key in bytes(), value in bytes()) {
            let record = Record::new(key.into(), value.into());
            for format in [LineFormat::Jsonl, LineFormat::Tsv, LineFormat::Csv] {
                let mut line = Vec::new();
                format.write(&record, &mut line);
                let end = line.pop();
                prop_assert_eq!(end, Some(b'\n'));
                prop_assert!(!line.contains(&b'\n') && !line.contains(&b'\r'));
                prop_assert!(std::str::from_utf8(&line).is_ok());
                prop_assert_eq!(format.read(&line), Ok(record.clone()));
            }
        }

        #[test]
        fn no_input_panics(line in bytes()) {
            let _ = LineFormat::Jsonl.read(&line);
            let _ = LineFormat::Tsv.read(&line);
            let _ = LineFormat::Csv.read(&line);
        }

        #[test]
        fn no_cell_of_csv_is_a_formula_with_either_delimiter(key in bytes(), value in bytes()) {
            let mut line = Vec::new();
            LineFormat::Csv.write(&Record::new(key.into(), value.into()), &mut line);
            for delimiter in [b',', b';'] {
                let mut reader = csv::ReaderBuilder::new();
                let reader = reader.delimiter(delimiter).has_headers(false).from_reader(&line[..]);
                for cell in &reader.into_records().next().unwrap().unwrap() {
                    prop_assert!(!cell.trim_start().starts_with(['=', '+', '-', '@']), "{cell}");
                }
            }
        }
    }

    #[test]
    fn a_key_may_begin_with_the_character_of_a_byte_order_mark() {
        let record = Record::new("\u{feff}k".into(), "v".into());
        for format in [LineFormat::Jsonl, LineFormat::Tsv, LineFormat::Csv] {
            let mut line = Vec::new();
            format.write(&record, &mut line);
            assert_eq!(format.read(line.trim_ascii_end()), Ok(record.clone()));
        }
    }

    #[test]
    fn the_encoding_is_stable() {
        let record = Record::new("k\té".into(), Bytes::from_static(b"\\\0\x01\xff"));
        let line = |format: LineFormat| {
            let mut line = Vec::new();
            format.write(&record, &mut line);
            String::from_utf8(line).expect("text")
        };
        assert_eq!(line(LineFormat::Tsv), "k\\té\t\\\\\\0\\x01\\xff\n");
        assert_eq!(line(LineFormat::Jsonl), "{\"key\":\"k\\té\",\"value_b64\":\"XAAB/w==\"}\n");
    }

    #[test]
    fn malformed_lines_are_rejected_with_the_reason() {
        for (format, line, problem) in [
            (LineFormat::Tsv, "key only", "no TAB"),
            (LineFormat::Tsv, "k\\q\tv", "unknown escape \\q"),
            (LineFormat::Tsv, "k\tv\\", "incomplete escape"),
            (LineFormat::Tsv, "k\tv\\x1", "two hex digits"),
            (LineFormat::Tsv, "k\tv\\xzz", "two hex digits"),
            (LineFormat::Jsonl, "{\"key\":\"a\"}", "neither `value` nor `value_b64`"),
            (LineFormat::Jsonl, "{\"key\":\"a\",\"value\":null}", "neither `value`"),
            (LineFormat::Jsonl, "{\"key\":\"a\",\"value\":\"\",\"tll\":1}", "unknown field `tll`"),
            (LineFormat::Jsonl, r#"{"key":"a","value":"","ttl":-1}"#, "at least 1ms"),
            (LineFormat::Jsonl, r#"{"key":"a","value":"","ttl":"30M"}"#, "min or months"),
            (LineFormat::Jsonl, r#"{"key":"a","value":"","ttl":1800000000}"#, "a Unix time"),
            (LineFormat::Jsonl, r#"{"key":"a","value":"","expires":1}"#, "expected a time"),
            (LineFormat::Jsonl, r#"{"key":"a","value":"","type":"list"}"#, "none of register"),
            (LineFormat::Jsonl, "{\"key\":\"a\",\"key_b64\":\"\",\"value\":\"\"}", "both `key`"),
            (LineFormat::Jsonl, "{\"key_b64\":\"*\",\"value\":\"\"}", "key_b64"),
            (LineFormat::Jsonl, "nonsense", "expected"),
        ] {
            let error = format.read(line.as_bytes()).expect_err(line);
            assert!(error.contains(problem), "{line}: {error}");
        }
    }
}
