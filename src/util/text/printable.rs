//! Keeps users' text from acting on a terminal or a log.

use std::borrow::Cow;

/// Returns `text` as one line, with escapes for the characters that move the cursor, start a terminal
/// command or change the direction of writing. Applying it twice changes nothing more.
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.chars().any(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut line = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => line.push_str("\\n"),
            '\r' => line.push_str("\\r"),
            '\t' => line.push_str("\\t"),
            '\0'..='\x1f' | '\x7f' => line.push_str(&format!("\\x{:02x}", u32::from(character))),
            _ if needs_escape(character) => line.extend(character.escape_unicode()),
            _ => line.push(character),
        }
    }
    Cow::Owned(line)
}

/// Explains a syntax error at a byte offset of `text`, if its line has a character that only looks like
/// a space or a quote. Text that is copied from web pages and word processors has them.
pub fn lookalike_hint(text: &str, offset: usize) -> Option<String> {
    let start = text.get(..offset)?.rfind('\n').map_or(0, |newline| newline + 1);
    text[start..].lines().next()?.chars().find_map(|character| {
        let meant = match character {
            '\u{2018}'..='\u{201e}' => "quote",
            _ if character.is_whitespace() && !character.is_ascii() => "space",
            _ => return None,
        };
        Some(format!(
            "the line has U+{:04X}: replace it with a plain {meant}",
            u32::from(character)
        ))
    })
}

fn needs_escape(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_characters_that_act_are_escaped() {
        assert_eq!(printable("Zoë \\ 🌊"), "Zoë \\ 🌊");
        let line = printable("a\x1b[2J\r\n\u{9b}\u{202e}b");
        assert_eq!(line, "a\\x1b[2J\\r\\n\\u{9b}\\u{202e}b");
        assert_eq!(printable(&line), line);
    }
}
