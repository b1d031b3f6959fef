//! Keeps whatever a command prints from acting on a terminal.

use std::borrow::Cow;

use tombolo_text::printable;

/// Escapes the characters that [`printable`] escapes, except line feeds and tabs. The escapes are those of JSON, which
/// has such characters only in strings, and so keeps its meaning. Bytes that are not UTF-8 become `\xHH`.
pub(crate) fn without_controls(bytes: &[u8]) -> Cow<'_, [u8]> {
    let is_plain = |byte: u8| matches!(byte, b' '..=b'~' | b'\n' | b'\t');
    if bytes.iter().copied().all(is_plain) {
        return Cow::Borrowed(bytes);
    }
    let mut shown = Vec::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            let mut buffer = [0; 4];
            let text = &*character.encode_utf8(&mut buffer);
            if text.bytes().all(is_plain) || printable(text) == text {
                shown.extend(text.bytes());
            } else {
                shown.extend(format!("\\u{:04x}", u32::from(character)).bytes());
            }
        }
        shown.extend(chunk.invalid().escape_ascii());
    }
    Cow::Owned(shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_are_escaped_and_json_keeps_its_meaning() {
        assert_eq!(&*without_controls(b"a\x1b[2J\r\t\x9b\n"), b"a\\u001b[2J\\u000d\t\\x9b\n");
        let text = "Zoë 🌊 \\\u{9b}2J\u{7f}\u{202e}";
        let json = serde_json::to_vec(text).unwrap();
        let shown = without_controls(&json);
        assert_eq!(&*shown, "\"Zoë 🌊 \\\\\\u009b2J\\u007f\\u202e\"".as_bytes());
        assert_eq!(serde_json::from_slice::<String>(&shown).unwrap(), text);
    }
}
