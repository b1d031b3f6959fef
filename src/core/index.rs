//! Secondary indexes: sorted entries that each shard derives from its own values.
//!
//! A *term* is the encoded list of a value's indexed fields, and an *entry* is a term with its key. Only the
//! [`Definition`]s travel between regions, in the policy of their namespace.
//!
//! Invariants:
//! * A replica has exactly the entries of its stored keys before [`Build::next`], however its log was grouped into runs.
//! * Entries ignore time, so that they depend only on the records. A query checks each hit against the present value.
//! * The entries of a value in an [`EntryFormat`] never change. The vectors in the tests are part of the stored format.
//!
//! * `json`: finds fields in a value.
//! * `term`: their encoding.
//! * `omission`: why a key has no term.
//! * `plan`: the steps of builds.
//! * `select`: the entries that a query asks for.
//! * `update`: the entries that a run adds and removes.

mod json;
mod omission;
mod plan;
mod select;
mod term;
#[cfg(test)]
mod tests;
mod update;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;

pub use self::{
    json::Json,
    omission::{Omission, OmissionCause},
    plan::StepLimits,
    select::{Filter, Gap, Part, Selection, oversized_entries},
    term::Scalar,
    update::{
        Assembler, Changed, EntryChange, KeyBound, Records, RunKeys, Value, each_value, update,
    },
};
use crate::{
    codec::{Added, Codec, DecodeError, Reader, Writer, fields, variants},
    element::{PATH_DEPTH_MAX, prefix_end, put_part, take_part},
    execute::ShardState,
    id::NamespaceId,
    key_hash::tag_position,
    level,
    record::Rule,
};

const INDEXES_MAX: usize = 256;
/// Of the indexes whose prefixes one key has.
const COVERING_MAX: usize = 25;
const FIELDS_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 64;
/// Of a prefix, and of a field's path.
const PATH_BYTES_MAX: usize = 256;
/// Of all definitions of a namespace, which are in each version of its policy.
const DEFINITIONS_BYTES_MAX: usize = 64 << 10;
/// Of a string or a number in a value.
const FIELD_BYTES_MAX: usize = 4 << 10;
/// The same in an index over an array, and the number of that array's elements.
const EACH_MAX: usize = 256;
/// Of the entries of one value. Only an array of more than [`EACH_MAX`] elements can reach it.
const VALUE_ENTRIES_BYTES_MAX: usize = 8 << 20;

/// The indexes of a namespace, by their names.
pub type Definitions = BTreeMap<String, Definition>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Definition {
    /// Only keys with this prefix have entries.
    pub prefix: Bytes,
    /// Whether the keys of each hash tag are sorted by themselves. Keys without a tag have no entries.
    pub per_tag: bool,
    pub fields: Vec<Field>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Field {
    /// A JSON pointer (RFC 6901).
    pub path: String,
    pub descending: bool,
    /// Whether an array has a term for each of its scalars.
    pub each: bool,
}

impl Field {
    /// The texts under which a value may be indexed: that of the field, or those of its elements.
    fn texts<'a>(&self, found: &'a [u8]) -> Vec<&'a [u8]> {
        match self.each && found.starts_with(b"[") {
            true => json::children(found).map(|(_, text)| text).collect(),
            false => vec![found],
        }
    }
}

/// Which entries a value has, by the release level that has introduced that. Ordinary values have the same entries in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryFormat {
    /// A value with an [`Excess`] has only an entry that says so. A string with an unpaired surrogate has no entry.
    Fifth,
    /// Long scalars are shortened, an unpaired surrogate is U+FFFD, and a key without a term has the entry of an [`Omission`].
    Sixth,
}

/// Why a write of a field is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Excess {
    #[error("more than {0} bytes")]
    Bytes(usize),
    #[error("more than {EACH_MAX} elements")]
    Elements,
    #[error("an exponent of more than {} digits", term::EXPONENT_DIGITS_MAX)]
    Exponent,
}

/// Checks the indexes of a namespace. The error is a sentence for the operator.
pub(crate) fn check(definitions: &Definitions) -> Result<(), String> {
    if INDEXES_MAX < definitions.len() {
        return Err(format!("{} indexes exceed the limit of {INDEXES_MAX}", definitions.len()));
    }
    for (name, definition) in definitions {
        let is_legal = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        if !name.starts_with(|first: char| first.is_ascii_lowercase())
            || !name.bytes().all(is_legal)
            || NAME_BYTES_MAX < name.len()
        {
            return Err(format!(
                "invalid index name `{}`: expected 1 to {NAME_BYTES_MAX} of `a-z`, `0-9`, `-` and `_`, starting with a letter",
                shown(name.as_bytes())
            ));
        }
        definition.check().map_err(|problem| format!("index `{name}`: {problem}"))?;
        let covering =
            definitions.values().filter(|other| definition.prefix.starts_with(&other.prefix));
        if COVERING_MAX < covering.count() {
            return Err(format!(
                "more than {COVERING_MAX} indexes would cover the keys of `{name}`; give some of them a prefix"
            ));
        }
    }
    if DEFINITIONS_BYTES_MAX < Writer::measure(|writer| definitions.encode(writer)) {
        return Err(format!("the definitions of the indexes exceed {DEFINITIONS_BYTES_MAX} bytes"));
    }
    Ok(())
}

/// The beginning of a user's text, for an error.
fn shown(text: &[u8]) -> impl std::fmt::Display {
    text[..text.len().min(NAME_BYTES_MAX + 1)].escape_ascii()
}

impl Definition {
    /// Stands for the index in the store. Indexes with equal definitions share their entries.
    pub fn id(&self) -> u64 {
        let hash = blake3::hash(&Writer::exact(|writer| self.encode(writer)));
        u64::from_be_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default())
    }

    fn check(&self) -> Result<(), String> {
        if !(1..=FIELDS_MAX).contains(&self.fields.len()) {
            return Err(format!("it has {} fields; expected 1 to {FIELDS_MAX}", self.fields.len()));
        }
        if self.fields.iter().filter(|field| field.each).count() > 1 {
            return Err("only one field can have `each`".to_owned());
        }
        if PATH_BYTES_MAX < self.prefix.len() {
            return Err(format!("its prefix exceeds {PATH_BYTES_MAX} bytes"));
        }
        for (position, Field { path, .. }) in self.fields.iter().enumerate() {
            let problem = if !path.is_empty() && !path.starts_with('/') {
                "must begin with `/`, as in `/address/city`".to_owned()
            } else if path.split('~').skip(1).any(|rest| !rest.starts_with(['0', '1'])) {
                "has a `~`; write `~0` for that character, and `~1` for `/`".to_owned()
            } else if PATH_BYTES_MAX < path.len() || PATH_DEPTH_MAX < path.matches('/').count() {
                format!("exceeds {PATH_BYTES_MAX} bytes or {PATH_DEPTH_MAX} levels")
            } else if self.fields[..position].iter().any(|earlier| earlier.path == *path) {
                "is there twice".to_owned()
            } else {
                continue;
            };
            return Err(format!("the field `{}` {problem}", shown(path.as_bytes())));
        }
        Ok(())
    }

    /// What precedes the terms of a key; `None` if the index does not cover the key.
    fn scope_of(&self, key: &[u8]) -> Option<Vec<u8>> {
        let mut scope = key.starts_with(&self.prefix).then(Vec::new)?;
        if self.per_tag {
            put_part(&key[..=tag_position(key)?.end], &mut scope);
        }
        Some(scope)
    }

    fn field_bytes_max(&self) -> usize {
        if self.has_array() { EACH_MAX } else { FIELD_BYTES_MAX }
    }

    /// Whether a field has `each`, so that a value can have many entries.
    pub fn has_array(&self) -> bool {
        self.fields.iter().any(|field| field.each)
    }

    /// Whether a key can have entries.
    pub fn covers(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix) && (!self.per_tag || tag_position(key).is_some())
    }

    /// The keys with its prefix.
    pub fn keys(&self) -> Range<KeyBound> {
        let end = prefix_end(&self.prefix).map(Bytes::from);
        KeyBound::Key(self.prefix.clone())..KeyBound::of(end.as_ref())
    }

    /// A field of a value or a patch that exceeds a limit. Other fields do not matter, because a merge may add them.
    pub fn excess(&self, value: &Json<'_>) -> Option<(&str, Excess)> {
        self.fields.iter().find_map(|field| {
            let texts = field.texts(value.find(&field.path)?);
            Some((field.path.as_str(), self.excess_in(&texts, EntryFormat::Sixth)?))
        })
    }

    fn excess_in(&self, texts: &[&[u8]], format: EntryFormat) -> Option<Excess> {
        if EACH_MAX < texts.len() {
            return Some(Excess::Elements);
        }
        texts.iter().find_map(|text| json::scalar(text, format)?.excess(self.field_bytes_max()))
    }

    /// The encodings of the scalars that a field has, of which there is at least one.
    fn encode_field(
        &self,
        field: &Field,
        value: &Json<'_>,
        format: EntryFormat,
    ) -> Result<BTreeSet<Vec<u8>>, OmissionCause> {
        let found = value.find(&field.path).ok_or(OmissionCause::Missing)?;
        let texts = field.texts(found);
        if format == EntryFormat::Fifth && self.excess_in(&texts, format).is_some() {
            return Err(OmissionCause::TooLarge);
        }
        let scalars = texts.into_iter().filter_map(|text| json::scalar(text, format));
        let encoded: BTreeSet<_> =
            scalars.map(|scalar| scalar.encode(field.descending, self.field_bytes_max())).collect();
        match (encoded.is_empty(), found.starts_with(b"[")) {
            (false, _) => Ok(encoded),
            (true, false) => Err(OmissionCause::Object),
            (true, true) if field.each => Err(OmissionCause::NoElements),
            (true, true) => Err(OmissionCause::Array),
        }
    }

    /// The terms of one value of a key. A value that can match no query is never too large.
    fn terms(
        &self,
        key: &[u8],
        value: Option<&Json<'_>>,
        format: EntryFormat,
    ) -> Result<Vec<Vec<u8>>, Omission> {
        let of_key = |cause| Omission { cause, field: 0 };
        let mut terms = vec![self.scope_of(key).ok_or(of_key(OmissionCause::NoTag))?];
        let value = value.ok_or(of_key(OmissionCause::NotJson))?;
        let mut is_too_large = false;
        for (position, field) in (0..).zip(&self.fields) {
            let scalars = match self.encode_field(field, value, format) {
                Ok(scalars) => scalars,
                Err(OmissionCause::TooLarge) => {
                    is_too_large = true;
                    continue;
                }
                Err(cause) => return Err(Omission { cause, field: position }),
            };
            let terms_bytes: usize = terms.iter().map(|term| term.len() + key.len()).sum();
            let scalars_bytes: usize = scalars.iter().map(Vec::len).sum();
            is_too_large |=
                VALUE_ENTRIES_BYTES_MAX < terms_bytes * scalars.len() + scalars_bytes * terms.len();
            if !is_too_large {
                let longer = |term: &Vec<u8>| {
                    Vec::from_iter(scalars.iter().map(|scalar| [&term[..], scalar].concat()))
                };
                terms = terms.iter().flat_map(longer).collect();
            }
        }
        if is_too_large {
            let array = (0..).zip(&self.fields).find(|(_, field)| field.each);
            let field = array.map_or(0, |(position, _)| position);
            return Err(Omission { cause: OmissionCause::TooLarge, field });
        }
        Ok(terms)
    }

    /// The entries of a key with these concurrent values; `None` stands for a value that is not JSON. A value that is too large
    /// gets an entry that fails the queries of its scope.
    pub fn entries(
        &self,
        key: &[u8],
        values: &[Option<Json<'_>>],
        format: EntryFormat,
    ) -> BTreeSet<Bytes> {
        let mut entries = BTreeSet::new();
        let mut omission = None;
        for value in values.iter().filter(|_| key.starts_with(&self.prefix)) {
            match self.terms(key, value.as_ref(), format) {
                Ok(terms) => entries.extend(terms.iter().map(|term| entry_of(term, key))),
                Err(found) => omission = omission.max(Some(found)),
            }
        }
        let Some(omission) = omission else { return entries };
        let is_too_large = omission.cause == OmissionCause::TooLarge;
        if format == EntryFormat::Sixth && (is_too_large || entries.is_empty()) {
            entries.insert(entry_of(&omission.term(), key));
        }
        if is_too_large {
            let scope = self.scope_of(key).unwrap_or_default();
            entries.insert(entry_of(&[&scope[..], &[term::OVERSIZED]].concat(), key));
        }
        entries
    }
}

/// Both parts end by themselves, so an entry can be divided without its definition.
fn entry_of(term: &[u8], key: &[u8]) -> Bytes {
    let mut entry = Vec::with_capacity(term.len() + key.len() + 16);
    put_part(term, &mut entry);
    put_part(key, &mut entry);
    entry.into()
}

/// An entry at the beginning of some bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    /// Where the key begins. From there on, the entry is the [prefix](crate::element::prefix) of a document's records.
    pub key_start: usize,
    pub end: usize,
}

impl Entry {
    pub fn at_start_of(bytes: &[u8]) -> Option<Self> {
        let (_, after_term) = take_part(bytes)?;
        let (key, rest) = take_part(after_term)?;
        Some(Self { key, key_start: bytes.len() - after_term.len(), end: bytes.len() - rest.len() })
    }
}

/// The indexes that a shard keeps for a namespace. They follow the recorded policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Indexes {
    pub rule: Rule,
    /// By [`Definition::id`].
    pub builds: BTreeMap<u64, Build>,
}

/// One index in a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Build {
    pub definition: Definition,
    pub formats: BuildFormats,
    /// The first key that the build has not passed; `None` once it has ended.
    pub next: Option<Bytes>,
    /// The number of keys that the build has passed, also in the shard's ancestors.
    pub keys: u64,
}

/// The [`EntryFormat`] of the keys that a build has passed. The other keys have no entries, except in a conversion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BuildFormats {
    Fifth,
    /// From the fifth format to the sixth, while the index answers queries.
    Converting,
    Sixth,
}

impl BuildFormats {
    const fn target(self) -> EntryFormat {
        match self {
            Self::Fifth => EntryFormat::Fifth,
            Self::Converting | Self::Sixth => EntryFormat::Sixth,
        }
    }
}

impl Codec for BuildFormats {
    const BYTES_MIN: usize = 0;

    fn encode(&self, writer: &mut Writer) {
        Added((*self != Self::Fifth).then_some(*self == Self::Converting)).encode(writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match Added::<bool>::decode(reader)?.0 {
            None => Self::Fifth,
            Some(true) => Self::Converting,
            Some(false) => Self::Sixth,
        })
    }
}

impl Build {
    fn new(definition: Definition, formats: BuildFormats) -> Self {
        Self { next: Some(definition.prefix.clone()), definition, formats, keys: 0 }
    }

    /// Whether all keys have their entries.
    pub fn is_ready(&self) -> bool {
        self.next.is_none() || self.formats == BuildFormats::Converting
    }

    /// Whether [`IndexChange::Define`] begins a conversion at the release level with this code.
    pub fn is_outdated(&self, code: u32) -> bool {
        level::WHOLE_INDEXES <= code && self.formats == BuildFormats::Fifth && self.next.is_none()
    }

    fn has_passed(&self, key: &[u8]) -> bool {
        self.next.as_deref().is_none_or(|next| key < next)
    }

    /// `None` if the key has no entries, whatever its value is.
    fn format_of(&self, key: &[u8]) -> Option<EntryFormat> {
        if !key.starts_with(&self.definition.prefix) {
            None
        } else if self.has_passed(key) {
            Some(self.formats.target())
        } else {
            (self.formats == BuildFormats::Converting).then_some(EntryFormat::Fifth)
        }
    }

    /// The end of the keys with entries in the sixth format, and the end of the keys with entries in any format.
    fn ends(&self) -> [KeyBound; 2] {
        let Range { start, end } = self.definition.keys();
        let next = KeyBound::of(self.next.as_ref()).min(end.clone());
        match self.formats {
            BuildFormats::Fifth => [start, next],
            BuildFormats::Converting => [next, end],
            BuildFormats::Sixth => [next.clone(), next],
        }
    }

    /// The entries that a replica has for a key with these values.
    pub fn entries(&self, key: &[u8], values: &[Option<Json<'_>>]) -> BTreeSet<Bytes> {
        let entries = |format| self.definition.entries(key, values, format);
        self.format_of(key).map(entries).unwrap_or_default()
    }
}

/// The command that changes a shard's [`Indexes`]. The store derives the entries at the end of the run ([`update`]).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeIndexes {
    pub namespace: NamespaceId,
    pub change: IndexChange,
}

/// Each is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IndexChange {
    /// Begins to build those that are new, converts those that are outdated, and drops all others.
    Define(Rule, Vec<Definition>),
    Advance(BuildStep),
}

/// Moves [`Build::next`] over so many keys, if it is still at `from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildStep {
    pub id: u64,
    pub from: Bytes,
    pub to: Option<Bytes>,
    pub keys: u64,
}

impl ChangeIndexes {
    pub(crate) fn execute<S: ShardState>(&self, state: &mut S) {
        let present = state.indexes(self.namespace);
        let next = match &self.change {
            &IndexChange::Define(rule, ref definitions) => {
                let kept = present.filter(|indexes| indexes.rule == rule);
                let code = state.level();
                let build = |definition: &Definition| {
                    let id = definition.id();
                    let formats = match kept.as_ref().and_then(|kept| kept.builds.get(&id)) {
                        Some(build) if build.is_outdated(code) => BuildFormats::Converting,
                        Some(build) => return (id, build.clone()),
                        None if level::WHOLE_INDEXES <= code => BuildFormats::Sixth,
                        None => BuildFormats::Fifth,
                    };
                    (id, Build::new(definition.clone(), formats))
                };
                Indexes { rule, builds: definitions.iter().map(build).collect() }
            }
            IndexChange::Advance(BuildStep { id, from, to, keys }) => {
                let Some(mut indexes) = present.as_deref().cloned() else { return };
                let is_there = |build: &&mut Build| build.next.as_ref() == Some(from);
                let Some(build) = indexes.builds.get_mut(id).filter(is_there) else { return };
                (build.next, build.keys) = (to.clone(), build.keys.saturating_add(*keys));
                if build.next.is_none() && build.formats == BuildFormats::Converting {
                    build.formats = BuildFormats::Sixth;
                }
                indexes
            }
        };
        state.set_indexes(self.namespace, Some(next).filter(|next| !next.builds.is_empty()));
    }
}

fields!(Definition { prefix, per_tag, fields });
fields!(Field { path, descending, each });
fields!(Indexes { rule, builds });
fields!(Build { definition, formats, next, keys });
fields!(ChangeIndexes { namespace, change });
variants!(IndexChange { 0 = Define(rule, definitions), 1 = Advance(step) });
fields!(BuildStep { id, from, to, keys });
