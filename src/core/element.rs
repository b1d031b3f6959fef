//! Elements: the parts of a typed value, and the keys of their records.
//!
//! A counter, set, map, flag, maximum or minimum is not one record but many *elements*: an entry of
//! a set, a region's share of a counter, a field of a map. Each has a record of its own, so that a
//! write touches only what it changes, and replication, repair, Merkle trees and garbage collection
//! treat elements like any other record.
//!
//! Invariants:
//! * The elements of a key are adjacent, and elements of different keys have the order of these
//!   keys. So a range of keys is a range of elements.
//! * Decoding returns exactly what was encoded, and accepts nothing else.
//! * The *user's* key determines the shard, so that all elements of a key are in the same one.
//!
//! Not here: what operations do to elements ([`crate::typed`]).

use std::borrow::Cow;

use bytes::Bytes;

use crate::{
    codec::scalar,
    id::{Actor, RegionId},
    key::KEY_BYTES_MAX,
    record::Rule,
};

/// Maximum depth of nested fields.
pub const PATH_DEPTH_MAX: usize = 16;
/// Maximum total length of the names in a path.
pub const PATH_BYTES_MAX: usize = 4 << 10;
/// Maximum length of a set entry.
pub const MEMBER_BYTES_MAX: usize = 4 << 10;

/// Follows the zero byte that ends a part. A zero byte inside a part is followed by [`ESCAPED`].
const END: u8 = 1;
const ESCAPED: u8 = 0xff;
/// Precedes the name of a field. Sorts before the tags of all kinds.
const FIELD: u8 = 1;
/// A lower bound of the tags of all kinds.
pub(crate) const FIRST_KIND: u8 = FIELD + 1;

/// The kind of a value, or of a field of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Assigned bytes; the last assignment wins.
    Register,
    Counter,
    Set,
    Flag,
    /// The largest of the written byte strings.
    Max,
    /// The smallest of the written byte strings.
    Min,
}

impl Kind {
    pub const ALL: [Self; 6] =
        [Self::Register, Self::Counter, Self::Set, Self::Flag, Self::Max, Self::Min];

    /// The name in errors and output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::Counter => "counter",
            Self::Set => "set",
            Self::Flag => "flag",
            Self::Max => "max",
            Self::Min => "min",
        }
    }

    /// The kind of all values in a namespace with this rule; `None` if they are untyped, or maps
    /// with fields of any kind.
    pub const fn of_rule(rule: Rule) -> Option<Self> {
        match rule {
            Rule::Counter | Rule::Bounded => Some(Self::Counter),
            Rule::Set => Some(Self::Set),
            Rule::Flag => Some(Self::Flag),
            Rule::Max => Some(Self::Max),
            Rule::Min => Some(Self::Min),
            Rule::Lww | Rule::Siblings | Rule::Map | Rule::Json => None,
        }
    }

    /// The tag in encoded keys. The gaps leave room for more parts of a kind.
    pub(crate) const fn tag(self) -> u8 {
        match self {
            Self::Register => 0x10,
            Self::Counter => 0x20,
            Self::Set => 0x30,
            Self::Flag => 0x40,
            Self::Max => 0x50,
            Self::Min => 0x60,
        }
    }

    pub(crate) fn from_tag(tag: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.tag() == tag)
    }
}

scalar!(Kind, 1, |writer, it| writer.u8(it.tag()), |reader| {
    let tag = reader.u8()?;
    Self::from_tag(tag).ok_or_else(|| reader.invalid(u64::from(tag)))
});

/// One part of a typed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Element {
    pub key: Bytes,
    /// Names of fields in a map, from the outermost; empty outside of maps.
    pub path: Vec<Bytes>,
    pub part: Part,
}

/// The part of a value that an element represents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// All of a register, flag, maximum or minimum.
    Whole(Kind),
    /// An actor's share of a counter.
    Share(Actor),
    /// An entry of a set.
    Member(Bytes),
}

impl Part {
    /// The kind of the value that this is a part of.
    pub const fn kind(&self) -> Kind {
        match self {
            Self::Whole(kind) => *kind,
            Self::Share(_) => Kind::Counter,
            Self::Member(_) => Kind::Set,
        }
    }
}

impl Element {
    /// The key of the element's record.
    pub fn to_key(&self) -> Bytes {
        let mut key = prefix(&self.key, &self.path);
        key.push(self.part.kind().tag());
        match &self.part {
            Part::Whole(_) => {}
            Part::Share(actor) => {
                key.extend_from_slice(&actor.region.0.to_be_bytes());
                key.extend_from_slice(&actor.incarnation.to_be_bytes());
            }
            Part::Member(member) => key.extend_from_slice(member),
        }
        key.into()
    }

    /// Parses a record's key; `None` if it is not the key of an element.
    pub fn from_key(key: &[u8]) -> Option<Self> {
        let (path, part) = place_of(key)?;
        Some(Self { key: take_part(key)?.0, path, part })
    }
}

/// The prefix of the keys of all elements of a value, or of one of its fields.
pub fn prefix(key: &[u8], path: &[Bytes]) -> Vec<u8> {
    let bytes = key.len() + path.iter().map(|name| name.len() + 3).sum::<usize>();
    let mut encoded = Vec::with_capacity(bytes + 16);
    put_part(key, &mut encoded);
    for name in path {
        encoded.push(FIELD);
        put_part(name, &mut encoded);
    }
    encoded
}

/// The same prefix, restricted to elements of one kind.
pub fn kind_prefix(key: &[u8], path: &[Bytes], kind: Kind) -> Vec<u8> {
    let mut encoded = prefix(key, path);
    encoded.push(kind.tag());
    encoded
}

/// The lower bound of the elements of `key` and all later keys.
pub fn lower_bound(key: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(key.len() + 2);
    escape(key, &mut encoded);
    encoded
}

/// The first key after all keys with this prefix; `None` if there is none.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|&byte| byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

/// The user's key that a record belongs to. In namespaces with typed values, it is only a part of
/// the record's key.
pub fn user_key(rule: Rule, key: &Bytes) -> Bytes {
    if !rule.is_typed() {
        return key.clone();
    }
    take_part(key).map_or_else(|| key.clone(), |(user_key, _)| user_key)
}

fn escape(part: &[u8], encoded: &mut Vec<u8>) {
    for piece in part.split_inclusive(|&byte| byte == 0) {
        encoded.extend_from_slice(piece);
        if piece.last() == Some(&0) {
            encoded.push(ESCAPED);
        }
    }
}

pub(crate) fn put_part(part: &[u8], encoded: &mut Vec<u8>) {
    escape(part, encoded);
    encoded.extend_from_slice(&[0, END]);
}

/// Decodes the first part, and returns the rest.
pub(crate) fn take_part(encoded: &[u8]) -> Option<(Bytes, &[u8])> {
    split_part(encoded).map(|(part, rest)| (part.into_owned().into(), rest))
}

fn split_part(mut rest: &[u8]) -> Option<(Cow<'_, [u8]>, &[u8])> {
    let mut part = Vec::new();
    loop {
        let (piece, after) = rest.split_at(rest.iter().position(|&byte| byte == 0)?);
        match after {
            [0, END, after @ ..] if part.is_empty() => return Some((piece.into(), after)),
            [0, END, after @ ..] => return Some(([&part, piece].concat().into(), after)),
            [0, ESCAPED, after @ ..] => {
                part.extend_from_slice(&rest[..=piece.len()]);
                rest = after;
            }
            _ => return None,
        }
    }
}

/// The path and the part in a record's key; `None` if it is not the key of an element.
pub(crate) fn place_of(key: &[u8]) -> Option<(Vec<Bytes>, Part)> {
    let (_, mut rest) = split_part(key)?;
    let mut path = Vec::new();
    while let [FIELD, after @ ..] = rest {
        let (name, after) = take_part(after)?;
        path.reserve_exact(1);
        path.push(name);
        rest = after;
    }
    let (&tag, rest) = rest.split_first()?;
    let part = match (Kind::from_tag(tag)?, rest) {
        (Kind::Set, member) => Part::Member(Bytes::copy_from_slice(member)),
        (Kind::Counter, share) => {
            let (region, incarnation) = share.split_first_chunk::<2>()?;
            let region = RegionId(u16::from_be_bytes(*region));
            let incarnation = u32::from_be_bytes(incarnation.try_into().ok()?);
            Part::Share(Actor { region, incarnation })
        }
        (kind, []) => Part::Whole(kind),
        (_, _) => return None,
    };
    Some((path, part))
}

/// The reason a path or a set entry is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ElementError {
    #[error("the path has {names} names; at most {PATH_DEPTH_MAX} are allowed")]
    TooDeep { names: usize },
    #[error("the path's names have {bytes} bytes; at most {PATH_BYTES_MAX} are allowed")]
    PathTooLong { bytes: usize },
    #[error("a name in the path is empty")]
    EmptyName,
    #[error("the set entry has {bytes} bytes; at most {MEMBER_BYTES_MAX} are allowed")]
    MemberTooLong { bytes: usize },
}

/// Checks a path.
///
/// # Errors
/// If it is too deep or too long, or a name is empty.
pub fn check_path(path: &[Bytes]) -> Result<(), ElementError> {
    if path.len() > PATH_DEPTH_MAX {
        return Err(ElementError::TooDeep { names: path.len() });
    }
    let bytes = path.iter().map(Bytes::len).sum();
    if bytes > PATH_BYTES_MAX {
        return Err(ElementError::PathTooLong { bytes });
    }
    if path.iter().any(Bytes::is_empty) {
        return Err(ElementError::EmptyName);
    }
    Ok(())
}

/// Checks a set entry; it may be empty.
///
/// # Errors
/// If it is too long.
pub fn check_member(member: &[u8]) -> Result<(), ElementError> {
    if member.len() > MEMBER_BYTES_MAX {
        return Err(ElementError::MemberTooLong { bytes: member.len() });
    }
    Ok(())
}

/// Maximum length of a record's key: every byte of the user's key and the path may be escaped.
pub const RECORD_KEY_BYTES_MAX: usize =
    2 * (KEY_BYTES_MAX + PATH_BYTES_MAX) + 3 * (PATH_DEPTH_MAX + 1) + 1 + MEMBER_BYTES_MAX;

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::vector::tests::any_actor;

    /// Byte strings with many bytes that have a special meaning in the encoding.
    pub(crate) fn any_part() -> impl Strategy<Value = Bytes> {
        let byte = prop_oneof![Just(0), Just(1), Just(0xff), any::<u8>()];
        prop::collection::vec(byte, 1..6).prop_map(Bytes::from)
    }

    pub(crate) fn any_element() -> impl Strategy<Value = Element> {
        let whole = prop::sample::select(vec![Kind::Register, Kind::Flag, Kind::Max, Kind::Min]);
        let part = prop_oneof![
            whole.prop_map(Part::Whole),
            any_actor().prop_map(Part::Share),
            any_part().prop_map(Part::Member),
            Just(Part::Member(Bytes::new())),
        ];
        (any_part(), prop::collection::vec(any_part(), 0..3), part)
            .prop_map(|(key, path, part)| Element { key, path, part })
    }

    proptest! {
        #[test]
        fn the_keys_of_elements_round_trip(element in any_element()) {
            let key = element.to_key();
            prop_assert!(key.len() <= RECORD_KEY_BYTES_MAX);
            prop_assert_eq!(user_key(Rule::Map, &key), element.key.clone());
            prop_assert_eq!(Element::from_key(&key), Some(element));
        }

        #[test]
        fn elements_sort_in_the_order_of_their_keys(left in any_element(), right in any_element()) {
            if left.key != right.key {
                prop_assert_eq!(left.key.cmp(&right.key), left.to_key().cmp(&right.to_key()));
            }
        }

        #[test]
        fn a_prefix_selects_exactly_the_elements_of_a_field(
            element in any_element(), other in any_element(),
        ) {
            let field = prefix(&element.key, &element.path);
            let belongs = other.key == element.key && other.path.starts_with(&element.path);
            prop_assert_eq!(other.to_key().starts_with(&field), belongs);
            let of_kind = kind_prefix(&element.key, &element.path, element.part.kind());
            prop_assert!(element.to_key().starts_with(&of_kind));
        }

        #[test]
        fn a_lower_bound_precedes_exactly_the_elements_of_its_key_and_later_keys(
            element in any_element(), key in any_part(),
        ) {
            prop_assert_eq!(element.key < key, element.to_key()[..] < lower_bound(&key)[..]);
        }

        #[test]
        fn only_canonical_keys_are_parsed(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            if let Some(element) = Element::from_key(&bytes) {
                prop_assert_eq!(&element.to_key()[..], &bytes[..]);
            }
        }
    }

    #[test]
    fn paths_and_set_entries_have_a_maximum_length() {
        let name = Bytes::from_static(b"n");
        assert_eq!(check_path(&vec![name.clone(); 16]), Ok(()));
        assert_eq!(check_path(&vec![name; 17]), Err(ElementError::TooDeep { names: 17 }));
        assert_eq!(check_path(&[Bytes::new()]), Err(ElementError::EmptyName));
        let long = Bytes::from(vec![7; 4097]);
        assert_eq!(
            check_path(std::slice::from_ref(&long)),
            Err(ElementError::PathTooLong { bytes: 4097 })
        );
        assert_eq!(check_member(&long), Err(ElementError::MemberTooLong { bytes: 4097 }));
        assert_eq!(check_member(b""), Ok(()));
    }
}
