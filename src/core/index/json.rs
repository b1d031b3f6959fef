//! Finds fields in the text of a value.
//!
//! Replicas run this while they apply their log, perhaps in different releases, and must agree on every text. So it uses no
//! library. It follows RFC 8259, needs no recursion, and reads each level of a path once, however many fields ask for it.

use std::{borrow::Cow, cell::RefCell, collections::BTreeMap};

use smallvec::SmallVec;

use super::{EntryFormat, Scalar};

/// The name of a member, with its quotes and escapes, and its value. An element of an array has an empty name.
type Child<'a> = (&'a [u8], &'a [u8]);

/// A [`Child`] with its name unquoted.
type NamedChild<'a> = (Cow<'a, [u8]>, &'a [u8]);

/// A text that is valid JSON.
#[derive(Debug)]
pub struct Json<'a> {
    text: &'a [u8],
    /// Of the objects and arrays that were entered, by their addresses. Members are sorted by their names.
    children: RefCell<BTreeMap<usize, Vec<NamedChild<'a>>>>,
}

impl<'a> Json<'a> {
    pub fn parse(text: &'a [u8]) -> Option<Self> {
        let (value, rest) = split_value(text)?;
        let is_valid = skip_space(rest).is_empty() && std::str::from_utf8(text).is_ok();
        is_valid.then(|| Self { text: value, children: RefCell::default() })
    }

    /// The text of the value at a JSON pointer. Of members with the same name, the last counts.
    pub(super) fn find(&self, pointer: &str) -> Option<&'a [u8]> {
        let mut known = self.children.borrow_mut();
        pointer.split('/').skip(1).try_fold(self.text, |parent, token| {
            let all = known.entry(parent.as_ptr().addr()).or_insert_with(|| named_children(parent));
            let child = if parent.starts_with(b"[") {
                all.get(token.parse().ok().filter(|number: &usize| number.to_string() == token)?)
            } else {
                let name = match token.contains('~') {
                    true => Cow::Owned(token.replace("~1", "/").replace("~0", "~")),
                    false => Cow::Borrowed(token),
                };
                let end = all.partition_point(|(other, _)| other[..] <= *name.as_bytes());
                all[..end].last().filter(|(other, _)| other[..] == *name.as_bytes())
            };
            child.map(|&(_, value)| value)
        })
    }
}

/// No pointer can name a member with an unpaired surrogate.
fn named_children(parent: &[u8]) -> Vec<NamedChild<'_>> {
    let named = children(parent).filter_map(|(quoted, value)| match quoted {
        [] => Some((Cow::default(), value)),
        _ => Some((unquote(quoted, EntryFormat::Fifth)?, value)),
    });
    let mut all = Vec::from_iter(named);
    // Stable, so elements and repeated names keep their order.
    all.sort_by(|left, right| left.0.cmp(&right.0));
    all
}

/// The members or elements of a valid value.
pub(super) fn children(parent: &[u8]) -> impl Iterator<Item = Child<'_>> {
    let is_object = parent.starts_with(b"{");
    let mut rest = (is_object || parent.starts_with(b"[")).then(|| &parent[1..]);
    std::iter::from_fn(move || {
        let (name, after) = if is_object { split_name(rest?)? } else { (&[][..], rest?) };
        let (value, after) = split_value(after)?;
        rest = skip_space(after).strip_prefix(b",");
        Some((name, value))
    })
}

/// `None` for an object, an array, and a string that the format lacks.
pub(super) fn scalar(value: &[u8], format: EntryFormat) -> Option<Scalar<'_>> {
    Some(match value.first()? {
        b'{' | b'[' => return None,
        b'"' => Scalar::Text(unquote(value, format)?),
        b'n' => Scalar::Null,
        &letter @ (b't' | b'f') => Scalar::Boolean(letter == b't'),
        _ => Scalar::Number(value),
    })
}

fn skip_space(text: &[u8]) -> &[u8] {
    &text[text.iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')).count()..]
}

/// Returns the value at the beginning of a text, and the rest.
fn split_value(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let start = skip_space(text);
    let (mut rest, mut closers) = (start, SmallVec::<[u8; 32]>::new());
    loop {
        rest = skip_space(rest);
        rest = match *rest.first()? {
            b'"' => skip_string(rest)?,
            b't' => rest.strip_prefix(b"true")?,
            b'f' => rest.strip_prefix(b"false")?,
            b'n' => rest.strip_prefix(b"null")?,
            opener @ (b'{' | b'[') => {
                let (closer, inner) =
                    (if opener == b'{' { b'}' } else { b']' }, skip_space(&rest[1..]));
                if inner.first() != Some(&closer) {
                    closers.push(closer);
                    rest = if closer == b'}' { split_name(inner)?.1 } else { inner };
                    continue;
                }
                &inner[1..]
            }
            _ => Number::split(rest)?.1,
        };
        loop {
            let Some(&closer) = closers.last() else {
                return Some(start.split_at(start.len() - rest.len()));
            };
            match skip_space(rest).split_first()? {
                (&next, after) if next == closer => (_, rest) = (closers.pop(), after),
                (b',', after) => {
                    break rest = if closer == b'}' { split_name(after)?.1 } else { after };
                }
                _ => return None,
            }
        }
    }
}

/// Returns the name at the beginning of a member, and what follows its colon.
fn split_name(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let start = skip_space(text);
    let (name, rest) = start.split_at(start.len() - skip_string(start)?.len());
    Some((name, skip_space(rest).strip_prefix(b":")?))
}

fn skip_string(text: &[u8]) -> Option<&[u8]> {
    let mut rest = text.strip_prefix(b"\"")?;
    loop {
        let special = rest.iter().position(|&byte| matches!(byte, b'"' | b'\\' | ..b' '))?;
        rest = match &rest[special..] {
            [b'"', after @ ..] => return Some(after),
            [b'\\', after @ ..] => split_escape(after)?.1,
            _ => return None,
        };
    }
}

/// Returns the UTF-16 code unit that the text after a backslash stands for, and the rest.
fn split_escape(text: &[u8]) -> Option<(u16, &[u8])> {
    let (&letter, rest) = text.split_first()?;
    let byte = match letter {
        b'"' | b'\\' | b'/' => letter,
        b'b' => 8,
        b'f' => 12,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'u' => {
            let (digits, rest) = rest.split_first_chunk::<4>()?;
            let add = |unit: u32, &digit: &u8| Some(unit << 4 | char::from(digit).to_digit(16)?);
            return Some((digits.iter().try_fold(0, add)?.try_into().ok()?, rest));
        }
        _ => return None,
    };
    Some((byte.into(), rest))
}

/// The UTF-8 of a valid string. With an unpaired surrogate, that is `None` in the fifth format, and has U+FFFD in the sixth.
fn unquote(quoted: &[u8], format: EntryFormat) -> Option<Cow<'_, [u8]>> {
    let mut rest = quoted.get(1..quoted.len().checked_sub(1)?)?;
    if !rest.contains(&b'\\') {
        return Some(Cow::Borrowed(rest));
    }
    let (mut text, mut units) = (Vec::with_capacity(rest.len()), Vec::new());
    while let Some(plain) = rest.iter().position(|&byte| byte == b'\\') {
        text.extend_from_slice(&rest[..plain]);
        rest = &rest[plain..];
        while let Some((unit, after)) =
            rest.strip_prefix(b"\\").map(split_escape).unwrap_or_default()
        {
            units.push(unit);
            rest = after;
        }
        let unescaped = match format {
            EntryFormat::Fifth => String::from_utf16(&units).ok()?,
            EntryFormat::Sixth => String::from_utf16_lossy(&units),
        };
        text.extend_from_slice(unescaped.as_bytes());
        units.clear();
    }
    text.extend_from_slice(rest);
    Some(Cow::Owned(text))
}

/// The digits of a number.
pub(super) struct Number<'a> {
    pub(super) is_negative: bool,
    pub(super) integer: &'a [u8],
    pub(super) fraction: &'a [u8],
    pub(super) has_negative_exponent: bool,
    pub(super) exponent: &'a [u8],
}

impl<'a> Number<'a> {
    /// Returns the number at the beginning of a text, and the rest.
    pub(super) fn split(text: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let digits = |text: &'a [u8]| {
            let count = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
            (count > 0).then(|| text.split_at(count))
        };
        let is_negative = text.starts_with(b"-");
        let (integer, rest) = digits(&text[usize::from(is_negative)..])?;
        let (fraction, rest) = rest.strip_prefix(b".").map_or(Some((&[][..], rest)), digits)?;
        let (has_negative_exponent, (exponent, rest)) = match rest {
            [b'e' | b'E', sign @ (b'+' | b'-'), after @ ..] => (*sign == b'-', digits(after)?),
            [b'e' | b'E', after @ ..] => (false, digits(after)?),
            _ => (false, (&[][..], rest)),
        };
        let number = Self { is_negative, integer, fraction, has_negative_exponent, exponent };
        (!matches!(integer, [b'0', _, ..])).then_some((number, rest))
    }
}
