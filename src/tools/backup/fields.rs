//! Fields of maps that have several types, because regions created them concurrently.
//!
//! One region cannot write such a field, so only its newest type is restored. The elements of a
//! value may not fit into memory. So they are read twice: first to find these fields, then to
//! restore them.

use std::collections::BTreeMap;

use bytes::Bytes;
use tombolo_core::{
    Dot, HybridTime,
    element::{Element, Kind},
};

/// The type of a field; `None` for a map.
pub(crate) type Type = Option<Kind>;

/// Later writes compare as greater.
type Write = (HybridTime, Dot);

/// Finds the newest type of each field that has several.
#[derive(Debug, Default)]
pub(crate) struct Fields {
    key: Bytes,
    /// The path of the last element, and the latest write to each type of the fields on it.
    open: Vec<(Bytes, BTreeMap<Type, Write>)>,
    /// By key and path.
    newest: BTreeMap<Bytes, BTreeMap<Vec<Bytes>, Type>>,
}

impl Fields {
    /// Adds a visible element, with its latest write. Elements must come in the order of their keys.
    /// Returns the fields with several types that are complete now.
    pub(crate) fn add(&mut self, element: &Element, latest: (HybridTime, Dot)) -> Vec<Mixed> {
        let names = self.open.iter().zip(&element.path);
        let common = names.take_while(|((open, _), name)| open == *name).count();
        let mixed = self.close(if self.key == element.key { common } else { 0 });
        self.key = element.key.clone();
        let new = element.path.iter().skip(self.open.len());
        self.open.extend(new.map(|name| (name.clone(), BTreeMap::new())));
        for (depth, (_, types)) in (1..).zip(&mut self.open) {
            let known = types.entry(type_at(element, depth)).or_insert(latest);
            *known = latest.max(*known);
        }
        mixed
    }

    /// Completes the fields whose path is longer than `depth`.
    pub(crate) fn close(&mut self, depth: usize) -> Vec<Mixed> {
        let mut mixed = Vec::new();
        while depth < self.open.len()
            && let Some((name, types)) = self.open.pop()
        {
            let newest = types.iter().max_by_key(|(_, latest)| **latest);
            if let Some((&newest, _)) = newest.filter(|_| types.len() > 1) {
                let parents = self.open.iter().map(|(name, _)| name.clone());
                let path: Vec<Bytes> = parents.chain([name]).collect();
                self.newest.entry(self.key.clone()).or_default().insert(path.clone(), newest);
                mixed.push(Mixed { key: self.key.clone(), path, newest });
            }
        }
        mixed
    }

    /// Whether an element belongs to the newest type of each field on its path.
    pub(crate) fn is_restored(&self, element: &Element) -> bool {
        let Some(fields) = self.newest.get(&element.key) else { return true };
        (1..=element.path.len()).all(|depth| {
            fields.get(&element.path[..depth]).is_none_or(|&it| it == type_at(element, depth))
        })
    }
}

/// A field with several types.
#[derive(Debug)]
pub(crate) struct Mixed {
    pub(crate) key: Bytes,
    pub(crate) path: Vec<Bytes>,
    pub(crate) newest: Type,
}

/// The type that an element gives to the field with the first `depth` names of its path.
fn type_at(element: &Element, depth: usize) -> Type {
    (depth == element.path.len()).then(|| element.part.kind())
}
