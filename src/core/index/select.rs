//! The range of entries that a query asks for.

use std::ops::{Bound, Range};

use bytes::Bytes;

use super::{Definition, EntryFormat, Field, Json, Scalar, entry_of, json::Number, shown, term};
use crate::{
    codec::{fields, variants},
    element::{lower_bound, prefix_end},
    key_hash::tag_position,
};

/// What a query asks for. The bounds or the prefix are for the field after the equal ones.
#[derive(Clone, Debug)]
pub struct Filter<'a> {
    /// A key up to the end of its hash tag, in an index for each tag; otherwise empty.
    pub tag: Bytes,
    pub equal: Vec<Scalar<'a>>,
    pub lower: Bound<Scalar<'a>>,
    pub upper: Bound<Scalar<'a>>,
    pub text_prefix: Option<&'a [u8]>,
}

/// The part of an index that matches a filter.
#[derive(Clone, Debug)]
pub struct Selection {
    pub definition: Definition,
    /// What all keys of that part begin with.
    pub key_prefix: Bytes,
    /// What precedes its terms.
    pub scope: Bytes,
    /// May be empty.
    pub entries: Range<Bytes>,
}

/// What a shard needs to know of a [`Selection`].
#[derive(Clone, Debug)]
pub struct Part {
    pub id: u64,
    pub scope: Bytes,
    pub start: Bytes,
    pub end: Bytes,
}

fields!(Part { id, scope, start, end });

/// Why a shard's entries may lack keys that match.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Gap {
    /// This key's value is too large for the index.
    Oversized(Bytes),
    Building,
    /// Readers see records of a repair that are not stored yet, or the shard is being healed.
    Repairing,
}

variants!(Gap { 0 = Oversized(key), 1 = Building, 2 = Repairing });

/// The entries of the keys whose values are too large.
pub fn oversized_entries(scope: &[u8]) -> Range<Bytes> {
    let bound = |first: u8| Bytes::from(lower_bound(&[scope, &[first]].concat()));
    bound(term::OVERSIZED)..bound(term::OVERSIZED + 1)
}

fn encode(field: &Field, scalar: &Scalar<'_>, bytes_max: usize) -> Result<Vec<u8>, String> {
    let path = shown(field.path.as_bytes());
    match scalar {
        Scalar::Number(text) if Number::split(text).is_none_or(|(_, rest)| !rest.is_empty()) => {
            Err(format!("`{}`, the value for `{path}`, is not a number of JSON", shown(text)))
        }
        _ => Ok(scalar.encode(field.descending, bytes_max)),
    }
}

/// An index has only the beginning of a long scalar, so it cannot compare that with a long bound.
fn check_bound(field: &Field, bound: &Scalar<'_>, bytes_max: usize) -> Result<(), String> {
    let path = shown(field.path.as_bytes());
    let refusal = |excess| Err(format!("a bound or prefix for `{path}` cannot have {excess}"));
    bound.excess(bytes_max).map_or(Ok(()), refusal)
}

/// The first bytes after all that begin with these, which are not all 0xff.
fn after(prefix: &[u8]) -> Vec<u8> {
    prefix_end(prefix).unwrap_or_else(|| vec![u8::MAX])
}

impl Definition {
    /// # Errors
    /// A sentence for the caller, if the filter does not suit the index.
    pub fn select(&self, filter: &Filter<'_>) -> Result<Selection, String> {
        let (key_prefix, equal) = (self.key_prefix(&filter.tag)?, &filter.equal);
        let has_bounds = filter.lower != Bound::Unbounded || filter.upper != Bound::Unbounded;
        let used = equal.len() + usize::from(has_bounds || filter.text_prefix.is_some());
        if self.fields.len() < used {
            let paths = Vec::from_iter(
                self.fields.iter().map(|field| format!("`{}`", shown(field.path.as_bytes()))),
            );
            return Err(format!(
                "the query has conditions for {used} fields, but the index has only {}",
                paths.join(", ")
            ));
        }
        let scope = self.scope_of(&key_prefix).unwrap_or_default();
        let base = self.term(&scope, equal)?;
        let with = |rest: &[u8]| [&base[..], rest].concat();
        let (start, end) = match (self.fields.get(equal.len()), filter.text_prefix) {
            (_, Some(_)) if has_bounds => {
                return Err("a query has either bounds or a prefix".to_owned());
            }
            (Some(field), Some(prefix)) => {
                check_bound(field, &Scalar::Text(prefix.into()), self.field_bytes_max())?;
                let start = with(&term::encode_text_prefix(prefix, field.descending));
                (start.clone(), after(&start))
            }
            (Some(field), None) if has_bounds => {
                let Range { start, end } = between(field, filter, self.field_bytes_max())?;
                (with(&start), with(&end))
            }
            (Some(_), None) => (with(&[term::OVERSIZED + 1]), after(&base)),
            (None, _) => (base.clone(), after(&base)),
        };
        let entries = lower_bound(&start).into()..lower_bound(&end).into();
        Ok(Selection { definition: self.clone(), key_prefix, scope: scope.into(), entries })
    }

    fn key_prefix(&self, tag: &Bytes) -> Result<Bytes, String> {
        if !self.per_tag {
            let problem = "the index spans all hash tags, so a query cannot name one";
            return if tag.is_empty() { Ok(self.prefix.clone()) } else { Err(problem.to_owned()) };
        }
        let (prefix, example) = (&self.prefix, "such as `order/{ada}`");
        if tag.is_empty() {
            Err(format!(
                "the index sorts each hash tag by itself, so a query needs a tag, {example}"
            ))
        } else if tag_position(tag).is_none_or(|position| position.end + 1 != tag.len()) {
            Err(format!(
                "the tag `{}` must be a key up to the end of its hash tag, {example}",
                shown(tag)
            ))
        } else if tag.starts_with(prefix) || prefix.starts_with(tag) {
            Ok(tag.clone().max(prefix.clone()))
        } else {
            Err(format!(
                "the tag `{}` does not begin with the prefix of the index, `{}`",
                shown(tag),
                shown(prefix)
            ))
        }
    }

    fn term(&self, scope: &[u8], values: &[Scalar<'_>]) -> Result<Vec<u8>, String> {
        let mut term = scope.to_vec();
        for (field, value) in self.fields.iter().zip(values) {
            term.extend(encode(field, value, self.field_bytes_max())?);
        }
        Ok(term)
    }

    /// The first entry of these values among the `matching` ones. An entry that both formats have goes first, so that the
    /// caller need not know how far each shard has converted the index.
    pub fn first_match(
        &self,
        key: &[u8],
        values: &[Option<Json<'_>>],
        matching: &Range<Bytes>,
    ) -> Option<Bytes> {
        [EntryFormat::Fifth, EntryFormat::Sixth].into_iter().find_map(|format| {
            self.entries(key, values, format).into_iter().find(|entry| matching.contains(entry))
        })
    }
}

/// The encodings of a field that are within the bounds, of which there is at least one, and have their type.
fn between(field: &Field, filter: &Filter<'_>, bytes_max: usize) -> Result<Range<Vec<u8>>, String> {
    let encode = |bound: &Bound<Scalar<'_>>| -> Result<Option<(Vec<u8>, bool)>, String> {
        let (Bound::Included(value) | Bound::Excluded(value)) = bound else { return Ok(None) };
        check_bound(field, value, bytes_max)?;
        Ok(Some((encode(field, value, bytes_max)?, matches!(bound, Bound::Included(_)))))
    };
    let (mut first, mut last) = (encode(&filter.lower)?, encode(&filter.upper)?);
    if field.descending {
        std::mem::swap(&mut first, &mut last);
    }
    let mut types = first.iter().chain(&last).map(|(bytes, _)| bytes[0] & 0xf0);
    let kind = types.next().unwrap_or_default();
    if types.any(|other| other != kind) {
        return Err("the two bounds have different types, so no value is between them".to_owned());
    }
    let edge = |(bytes, is_before): (Vec<u8>, bool)| if is_before { bytes } else { after(&bytes) };
    let end = last.map_or(vec![kind + 0x10], |(bytes, is_included)| edge((bytes, !is_included)));
    Ok(first.map_or(vec![kind], edge)..end)
}

impl Selection {
    pub fn part(&self) -> Part {
        let Range { start, end } = self.entries.clone();
        Part { id: self.definition.id(), scope: self.scope.clone(), start, end }
    }

    /// The entry of a key with these values of all fields.
    ///
    /// # Errors
    /// A sentence for the caller.
    pub fn entry_of(&self, values: &[Scalar<'_>], key: &[u8]) -> Result<Bytes, String> {
        let fields = self.definition.fields.len();
        if values.len() != fields {
            return Err(format!(
                "`after` needs a value for each of the {fields} fields of the index, but has {}",
                values.len()
            ));
        }
        Ok(entry_of(&self.definition.term(&self.scope, values)?, key))
    }

    /// The entry at which a query returns a key with these present values, in both directions; `None` if it does not match.
    pub fn first_match<'a>(
        &self,
        key: &[u8],
        values: impl Iterator<Item = &'a [u8]>,
    ) -> Option<Bytes> {
        self.definition.first_match(key, &Vec::from_iter(values.map(Json::parse)), &self.entries)
    }
}
