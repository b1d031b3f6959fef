//! Keeps keys and tokens out of messages that quote a setting.

/// The length of a master key, and of a generated cluster key.
const KEY_DIGITS: usize = 64;
/// The beginnings of access tokens, and of the private keys of backups.
const MARKS: [&str; 2] = ["tbl1_", "AGE-SECRET-KEY-"];
/// A shorter word with such a beginning is an example, or an id.
const MARKED_BYTES_MIN: usize = 32;

/// Replaces the words that look like a key or a token.
pub fn hide_secrets(text: &str) -> String {
    let is_separator = |it: char| !it.is_ascii_alphanumeric() && it != '_' && it != '-';
    let hide = |piece: &str| {
        let word = piece.trim_end_matches(is_separator);
        let is_key =
            word.split(|it: char| !it.is_ascii_hexdigit()).any(|it| KEY_DIGITS <= it.len());
        let is_marked =
            MARKED_BYTES_MIN <= word.len() && MARKS.iter().any(|it| word.starts_with(it));
        if is_key || is_marked { piece.replacen(word, "<hidden>", 1) } else { piece.to_owned() }
    };
    text.split_inclusive(is_separator).map(hide).collect()
}
