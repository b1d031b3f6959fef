//! Parses a pattern. The parser lacks look-around, so that reaches it as groups with special names.

use jsonschema::Draft;
use regex_syntax::hir::Hir;

use super::Room;

/// What a class counts that takes long to build: a Unicode property, or any if case is ignored.
const LARGE_CLASS: usize = 1000;
const LOOK_NAME: &str = "__look";
const LOOKS: [&str; 4] = ["(?=", "(?!", "(?<=", "(?<!"];

#[derive(Clone, Copy)]
pub(super) struct LookAround {
    pub(super) is_behind: bool,
    pub(super) is_negative: bool,
}

impl LookAround {
    pub(super) fn of_group(name: &str) -> Option<Self> {
        let kind: usize = name.strip_prefix(LOOK_NAME)?.split_once('_')?.0.parse().ok()?;
        let opening = LOOKS.get(kind)?;
        Some(Self { is_behind: opening.contains('<'), is_negative: opening.contains('!') })
    }
}

/// The tree of a pattern, and unless it looks around, a text that the validator reads alike.
pub(super) fn parse(
    text: &str,
    draft: Draft,
    room: &mut Room,
) -> Result<(Hir, Option<String>), String> {
    room.take(8 * text.len())?;
    let mut scan = Scan { rest: text, ..Scan::default() };
    while let Some(next) = scan.rest.chars().next() {
        let bytes = if next == '\\' { scan.escape() } else { scan.character(next) };
        scan.rest = &scan.rest[bytes..];
    }
    room.take(LARGE_CLASS * scan.large_classes + scan.controls * text.len())?;
    // Stored schemas keep their meaning where Rust and JavaScript differ, as for `\<`.
    if draft == Draft::Draft202012
        && let Ok(tree) = tree(text)
    {
        return Ok((tree, Some(text.to_owned())));
    }
    if scan.refers_back {
        return Err("has a back-reference, which can take exponential time".to_owned());
    }
    Ok((tree(&scan.out)?, (scan.looks == 0).then_some(scan.out)))
}

fn tree(text: &str) -> Result<Hir, String> {
    let translated = jsonschema_regex::to_rust_regex(text);
    match regex_syntax::parse(translated.as_deref().unwrap_or(text)) {
        Ok(tree) if translated.is_ok() => Ok(tree),
        Err(regex_syntax::Error::Parse(error)) => Err(format!("is invalid: {}", error.kind())),
        Err(regex_syntax::Error::Translate(error)) => Err(format!("is invalid: {}", error.kind())),
        _ => Err("is invalid".to_owned()),
    }
}

/// Rewrites what JavaScript or Python allow, and the parser does not. Each method handles the beginning
/// of `rest`, and returns how many bytes that has.
#[derive(Default)]
struct Scan<'a> {
    rest: &'a str,
    out: String,
    is_in_class: bool,
    ignores_case: bool,
    refers_back: bool,
    looks: usize,
    large_classes: usize,
    /// Escapes of control characters. The translation parses the pattern again for each.
    controls: usize,
}

impl Scan<'_> {
    fn keep(&mut self, bytes: usize) -> usize {
        self.replace(bytes, &self.rest[..bytes])
    }

    fn replace(&mut self, bytes: usize, text: &str) -> usize {
        self.out.push_str(text);
        bytes
    }

    fn character(&mut self, next: char) -> usize {
        let tail = &self.rest[next.len_utf8()..];
        match (next, self.is_in_class) {
            (']', true) => self.is_in_class = false,
            ('-', true) if is_class_escape(tail) => return self.replace(1, r"\-"),
            ('[', false) => {
                self.large_classes += usize::from(self.ignores_case);
                if tail.starts_with("^]") {
                    return self.replace(3, r"[\s\S]");
                } else if tail.starts_with(']') {
                    return self.replace(2, r"[^\s\S]");
                }
                self.is_in_class = true;
            }
            ('(', false) => {
                if let Some(kind) = LOOKS.iter().position(|it| self.rest.starts_with(it)) {
                    self.looks += 1;
                    let group = format!("(?P<{LOOK_NAME}{kind}_{}>", self.looks);
                    return self.replace(LOOKS[kind].len(), &group);
                }
                let flags = tail.strip_prefix('?').unwrap_or_default().chars();
                self.ignores_case |=
                    flags.take_while(char::is_ascii_alphabetic).any(|it| it == 'i');
                self.refers_back |= tail.starts_with("?P=");
            }
            ('{', false) => {
                let after = tail.trim_start_matches(|it: char| it.is_ascii_digit() || it == ',');
                if after.len() == tail.len() || !after.starts_with('}') {
                    return self.replace(1, r"\{");
                }
            }
            _ => {}
        }
        self.keep(next.len_utf8())
    }

    fn escape(&mut self) -> usize {
        let Some(letter) = self.rest[1..].chars().next() else { return self.keep(1) };
        let bytes = 1 + letter.len_utf8();
        let tail = &self.rest[bytes..];
        self.large_classes += usize::from(matches!(letter, 'p' | 'P'));
        self.controls +=
            usize::from(matches!((letter, self.is_in_class), ('c' | '0', _) | ('b', true)));
        self.refers_back |= matches!(letter, '1'..='9' | 'k');
        if let Some(character) = surrogate_pair(self.rest) {
            return self.replace(12, &character.to_string());
        }
        match letter {
            'p' | 'P' | 'u' | 'x' if tail.starts_with('{') => self.keep(bytes + 1),
            'Z' => self.replace(bytes, r"\z"),
            '<' | '>' | '\u{80}'.. => self.replace(bytes, &letter.to_string()),
            _ if self.is_in_class && is_class_escape(self.rest) && tail.starts_with('-') => {
                self.keep(bytes) + self.replace(1, r"\-")
            }
            _ => self.keep(bytes),
        }
    }
}

fn is_class_escape(text: &str) -> bool {
    text.strip_prefix('\\').is_some_and(|it| it.starts_with(['d', 'D', 's', 'S', 'w', 'W']))
}

/// The character that two escapes such as `\uD83C\uDF0A` stand for.
fn surrogate_pair(text: &str) -> Option<char> {
    let unit = |at: usize| u16::from_str_radix(text.get(at..at + 6)?.strip_prefix(r"\u")?, 16).ok();
    char::decode_utf16([unit(0)?, unit(6)?]).next()?.ok().filter(|it| it.len_utf16() == 2)
}
