//! Turns the encodings in which editors and spreadsheets save text into UTF-8.

use std::io::{self, Chain, Cursor, Read};

use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};

use crate::file::ReadError;

/// What the library writes for damaged UTF-16.
const REPLACEMENT: &[u8] = "\u{fffd}".as_bytes();
const DAMAGED: &str = "it is not valid UTF-16, or has the character U+FFFD; save the file as UTF-8";

/// A stream of text without its byte order mark, and converted to UTF-8 if the mark is that of UTF-16.
///
/// All other bytes pass unchanged, also line ends and bytes that are not valid UTF-8.
pub struct Decoder<R> {
    text: DecodeReaderBytes<Chain<Cursor<Vec<u8>>, R>, Vec<u8>>,
    is_utf16: bool,
    /// The last bytes of converted text, because a read can end within a character.
    last: [u8; 3],
}

impl<R: Read> Decoder<R> {
    /// Reads the start of `input`.
    pub fn new(mut input: R) -> Result<Self, ReadError> {
        let mut head = Vec::new();
        input.by_ref().take(4).read_to_end(&mut head)?;
        let is_utf16 = match head[..] {
            [0xff, 0xfe, 0, 0] | [0, 0, 0xfe, 0xff] => return Err(ReadError::OtherEncoding),
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => true,
            // These would pass as UTF-8.
            [1..=255, 0, 1..=255, 0] | [0, 1..=255, 0, 1..=255] => {
                return Err(ReadError::OtherEncoding);
            }
            _ => false,
        };
        let input = Cursor::new(head).chain(input);
        let text = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input);
        Ok(Self { text, is_utf16, last: [0; 3] })
    }

    pub fn is_utf16(&self) -> bool {
        self.is_utf16
    }
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.text.read(buffer)?;
        let ends_replacement = |&byte: &u8| {
            self.last = [self.last[1], self.last[2], byte];
            self.last == REPLACEMENT
        };
        if self.is_utf16 && buffer[..count].iter().any(ends_replacement) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, DAMAGED));
        }
        Ok(count)
    }
}

/// Returns the text in `bytes`, which is UTF-8 or UTF-16, without a byte order mark and with `\n` for
/// every line end.
pub fn decode(bytes: &[u8]) -> Result<String, ReadError> {
    let mut utf8 = Vec::with_capacity(bytes.len());
    Decoder::new(bytes)?.read_to_end(&mut utf8)?;
    let unix = |text: &str| text.replace("\r\n", "\n").replace('\r', "\n");
    match str::from_utf8(&utf8) {
        Ok(text) => Ok(unix(text)),
        Err(error) => {
            let valid = unix(&String::from_utf8_lossy(&utf8[..error.valid_up_to()]));
            Err(ReadError::NotText { line: 1 + valid.matches('\n').count() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn every_usual_way_to_save_a_text_gives_the_same_text() {
        let text = "name = \"Zoë 🌊\"\n\nport = 1\n".repeat(10_000);
        for end in ["\n", "\r\n", "\r"] {
            let plain = text.replace('\n', end);
            let marked = format!("\u{feff}{plain}");
            let little = utf16(&marked, u16::to_le_bytes);
            let big = utf16(&marked, u16::to_be_bytes);
            for bytes in [plain.as_bytes(), marked.as_bytes(), &little, &big] {
                assert!(decode(bytes).unwrap() == text, "{end:?} {:?}", &bytes[..8]);
            }
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn other_encodings_are_refused_with_the_cause() {
        let error = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert_eq!(error(b"a\r\nZo\xeb\n"), "line 2 is not UTF-8; save the file as UTF-8");
        for other in [&b"\xff\xfe\0\0a\0\0\0"[..], b"a\0b\0", b"\0a\0b"] {
            assert_eq!(error(other), ReadError::OtherEncoding.to_string());
        }
        for damaged in [&b"\xff\xfea\0\x00\xd8b\0"[..], b"\xff\xfea\0b", b"\xff\xfea\0\x00\xd8"] {
            assert_eq!(error(damaged), DAMAGED);
        }
    }

    #[test]
    fn a_stream_keeps_bytes_that_are_not_text() {
        let bytes = b"key\t\x00\x01\xff\r\n";
        let mut read = Vec::new();
        Decoder::new(&bytes[..]).unwrap().read_to_end(&mut read).unwrap();
        assert_eq!(read, bytes);
    }
}
