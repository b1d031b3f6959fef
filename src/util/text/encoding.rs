//! Turns the encodings in which editors and spreadsheets save text into UTF-8.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};

use encoding_rs::DecoderResult;

use crate::file::ReadError;

/// Number of bytes at the start of a text from which its encoding is detected.
const HEAD_BYTES: u64 = 64;
const BUFFER_BYTES: usize = 64 << 10;

/// The encoding of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl Encoding {
    /// Returns the encoding of a text that starts with `head`, and the length of its byte order mark.
    ///
    /// Without a mark, a text is UTF-16 if every second byte is zero, as in ASCII text, and no other is.
    fn detect(head: &[u8]) -> Result<(Self, usize), ReadError> {
        let is_ascii_in = |zero: usize| {
            let is_ascii = |unit: &[u8]| unit[zero] == 0 && unit[1 - zero] != 0;
            let units = head.chunks_exact(2);
            let (all, ascii) = (units.len(), units.clone().filter(|unit| is_ascii(unit)).count());
            // Allows a few characters of other scripts.
            2 <= all && 3 * all <= 4 * ascii && units.clone().all(|unit| unit != [0, 0])
        };
        Ok(match head {
            [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => return Err(ReadError::Utf32),
            [0xef, 0xbb, 0xbf, ..] => (Self::Utf8, 3),
            [0xff, 0xfe, ..] => (Self::Utf16Le, 2),
            [0xfe, 0xff, ..] => (Self::Utf16Be, 2),
            _ if is_ascii_in(1) => (Self::Utf16Le, 0),
            _ if is_ascii_in(0) => (Self::Utf16Be, 0),
            _ => (Self::Utf8, 0),
        })
    }

    /// The name for messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Utf8 => "UTF-8",
            Self::Utf16Le | Self::Utf16Be => "UTF-16",
        }
    }
}

/// A stream of text without its byte order mark, and converted to UTF-8 if it is UTF-16.
///
/// All other bytes pass unchanged, also line ends and bytes that are not valid UTF-8.
pub struct Decoder<R> {
    input: BufReader<Chain<Cursor<Vec<u8>>, R>>,
    encoding: Encoding,
    utf16: Option<encoding_rs::Decoder>,
    /// Converted, but not yet read.
    converted: Cursor<Vec<u8>>,
    has_ended: bool,
}

impl<R: Read> Decoder<R> {
    /// Reads the start of `input` to detect its encoding.
    pub fn new(mut input: R) -> Result<Self, ReadError> {
        let mut head = Vec::new();
        input.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        let (encoding, mark_bytes) = Encoding::detect(&head)?;
        head.drain(..mark_bytes);
        let utf16 = match encoding {
            Encoding::Utf8 => None,
            Encoding::Utf16Le => Some(encoding_rs::UTF_16LE.new_decoder_without_bom_handling()),
            Encoding::Utf16Be => Some(encoding_rs::UTF_16BE.new_decoder_without_bom_handling()),
        };
        let input = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(head).chain(input));
        Ok(Self { input, encoding, utf16, converted: Cursor::default(), has_ended: false })
    }

    pub fn encoding(&self) -> Encoding {
        self.encoding
    }
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(utf16) = &mut self.utf16 else { return self.input.read(buffer) };
        while self.converted.fill_buf()?.is_empty() && !self.has_ended {
            let units = self.input.fill_buf()?;
            let mut text = vec![0; 2 * units.len() + 8];
            self.has_ended = units.is_empty();
            let (result, read, written) =
                utf16.decode_to_utf8_without_replacement(units, &mut text, self.has_ended);
            if let DecoderResult::Malformed(..) = result {
                self.has_ended = true;
                return Err(io::Error::new(io::ErrorKind::InvalidData, "it is not valid UTF-16"));
            }
            self.input.consume(read);
            text.truncate(written);
            self.converted = Cursor::new(text);
        }
        self.converted.read(buffer)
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
            for mark in ["", "\u{feff}"] {
                let saved = format!("{mark}{}", text.replace('\n', end));
                let (little, big) =
                    (utf16(&saved, u16::to_le_bytes), utf16(&saved, u16::to_be_bytes));
                for bytes in [saved.as_bytes(), &little, &big] {
                    assert!(decode(bytes).unwrap() == text, "{end:?} {mark:?} {:?}", &bytes[..8]);
                }
            }
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn other_encodings_are_refused_with_the_cause() {
        let error = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert_eq!(error(b"a\r\nZo\xeb\n"), "line 2 is not UTF-8; save the file as UTF-8");
        assert_eq!(error(b"\xff\xfe\0\0a\0\0\0"), "it is UTF-32; save the file as UTF-8");
        assert_eq!(error(b"\xff\xfea\0\x00\xd8b\0"), "it is not valid UTF-16");
        assert_eq!(error(b"\xff\xfea\0b"), "it is not valid UTF-16");
    }

    #[test]
    fn a_stream_keeps_bytes_that_are_not_text() {
        let bytes = b"key\t\x00\x01\xff\r\n";
        let mut read = Vec::new();
        Decoder::new(&bytes[..]).unwrap().read_to_end(&mut read).unwrap();
        assert_eq!(read, bytes);
    }
}
