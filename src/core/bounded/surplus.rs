//! What the sums in a backup include more than once, because the duplicate of a restock was pending.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Counter, Share, restock::Mark};
use crate::{
    element::{Element, Part},
    id::{Actor, RegionId},
    members::RESTORED_INCARNATION_MIN,
    record::Record,
    request::RequestTag,
};

/// No region has this number, so every share is read as that of a former cluster.
const READER: Actor = Actor { region: RegionId(0), incarnation: RESTORED_INCARNATION_MIN };

/// For each counter with restocks that are pending or adopted: the shares that list them, and their receipts.
#[derive(Debug, Default)]
pub struct Surplus(BTreeMap<Bytes, (Counter, BTreeSet<RequestTag>)>);

impl Surplus {
    /// Takes a record of the namespace. Tombstones must follow the others.
    pub fn add(&mut self, key: &[u8], record: &Record) {
        if let Some(Element { key, part: Part::Share(actor), .. }) = Element::from_key(key)
            && let Some(share) = Share::read(actor, record, Some(READER))
            && !(share.pending.is_empty() && share.adopted.is_empty())
        {
            self.0.entry(key).or_default().0.shares.insert(actor, share);
        } else if let Some(mark) = Mark::from_key(key)
            && let Some((_, receipts)) = self.0.get_mut(&mark.key)
        {
            receipts.extend(mark.tag);
        }
    }

    /// The amount to subtract from the sum of a counter.
    pub fn take(&mut self, key: &[u8]) -> i128 {
        let (counter, mut counted) = self.0.remove(key).unwrap_or_default();
        counter.pending().filter(|it| !counted.insert(it.tag)).map(|it| i128::from(it.amount)).sum()
    }
}
