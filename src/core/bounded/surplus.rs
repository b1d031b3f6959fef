//! What the totals of a counter include more than once, because the duplicate of a restock is pending.
//!
//! Only the region that has executed a duplicate subtracts it from its share, which can take as long as a
//! partition. So readers ([`hide_duplicates`]) and restores ([`Surplus`]) leave it out.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;

use super::{Counter, Share, restock::Mark, share::lists_restocks, share_keys};
use crate::{
    element::{Element, Part},
    id::{Actor, RegionId},
    members::RESTORED_INCARNATION_MIN,
    record::Record,
    request::RequestTag,
};

/// No region has this number, so every share is read as that of a former cluster.
const READER: Actor = Actor { region: RegionId(0), incarnation: RESTORED_INCARNATION_MIN };

/// If the record is a share of a bounded counter, subtracts its pending restocks that have a receipt, or
/// that an earlier share has, too. The result is only for readers.
///
/// # Errors
/// Those of `records_in` and `has_record`, which must read the state that has the record.
pub fn hide_duplicates<E>(
    key: &[u8],
    record: &mut Record,
    records_in: impl FnOnce(Range<Bytes>) -> Result<Vec<(Bytes, Record)>, E>,
    has_record: impl Fn(&[u8]) -> Result<bool, E>,
) -> Result<(), E> {
    let element = lists_restocks(record).then(|| Element::from_key(key)).flatten();
    let Some(Element { key, part: Part::Share(actor), .. }) = element else { return Ok(()) };
    let shares = records_in(share_keys(&key))?;
    let counter = Counter::read(shares.iter().map(|(key, record)| (key, record)), Some(READER));
    let has_receipt = |tag| has_record(&Mark { key: key.clone(), tag: Some(tag) }.to_key());
    let mut counted = BTreeSet::new();
    for (&writer, share) in counter.shares.range(..=actor) {
        for restock in share.pending.iter().filter(|it| !counter.is_adopted(it.owner)) {
            let is_first = counted.insert(restock.tag);
            if writer == actor && (!is_first || has_receipt(restock.tag)?) {
                record.lower_count(restock.amount);
            }
        }
    }
    Ok(())
}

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
