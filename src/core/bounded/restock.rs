//! Restocks: additions with a request id, which several regions may execute.
//!
//! During a partition, a region cannot know whether another one has executed the same request. So a restock
//! counts in the sum at once, but is *pending*: it gives no rights until its region *confirms* it. A region
//! does so when all senior holders have applied the restock without having executed it themselves. The
//! most senior one needs no other. A duplicate of a confirmed restock is subtracted again.
//!
//! Everything that this needs is in the data, so it survives repairs, handovers and long partitions:
//!
//! | record | content |
//! |---|---|
//! | the share | the pending restocks, and the ended accounts whose pending restocks it has adopted |
//! | a *receipt* | a tombstone for each confirmed restock |
//! | the *reminder* | a tombstone by which a leader finds the counters with pending restocks |
//!
//! Invariants:
//! * A region that has a request's receipt or pending restock does not execute the request.
//! * A tombstone is collected only when no pending restock needs it. By then, all duplicates have arrived.
//!
//! Not here: when a leader confirms, and how long it keeps receipts (`tombolo-upkeep`).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Counter, Share, is_present};
use crate::{
    change::Change,
    codec::fields,
    command::Write,
    element::{Element, Part},
    id::{Actor, RegionId},
    members::Members,
    policy::{Account, Recorded},
    record::{Content, Delta},
    request::{RequestKey, RequestTag},
    typed::Action,
};

/// Maximum number of pending restocks of one region in one counter. Every write of the share has them.
pub const PENDING_MAX: usize = 256;

/// The last addition of a request to a counter, if the request increases that counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restock {
    pub amount: i64,
    /// The sum of all additions of the request to this counter.
    pub increase: u64,
    pub clearance: Clearance,
}

/// The restocks of a region that no senior holder can still execute, as far as its leader knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clearance {
    /// It is valid only for this version of the policy, and these members.
    pub version: u64,
    pub members: Members,
    /// The last sequence number that it covers; [`u64::MAX`] if the region waits for no other.
    pub upto: u64,
}

fields!(Restock { amount, increase, clearance });
fields!(Clearance { version, members, upto });

/// Lower is more senior. A newcomer is junior, because the others may not know of it.
const fn rank(account: Account) -> (u64, RegionId) {
    (account.since, account.actor.region)
}

impl Clearance {
    /// Returns the clearance, and the regions that it waits for.
    ///
    /// `others` has each region from which writes can still arrive, with the last write of this region that
    /// all of these have seen. A region that `was_added` to the cluster, or has returned, also waits for
    /// junior ones until they know of it.
    pub fn new(
        recorded: &Recorded,
        members: &Members,
        was_added: bool,
        others: impl IntoIterator<Item = (Actor, u64)>,
    ) -> (Self, Vec<RegionId>) {
        let (version, own) = (recorded.version(), recorded.account().map(rank));
        let is_new = was_added || 1 < recorded.local.incarnation;
        let (mut upto, mut awaited) = (u64::MAX, Vec::new());
        for (actor, seen) in others {
            let account = version.held_since(actor.region).map(|since| Account { actor, since });
            match account.filter(|&it| is_present(it, recorded, members)) {
                Some(other) if own < Some(rank(other)) && (!is_new || 0 < seen) => continue,
                Some(_) => upto = upto.min(seen),
                // It may not know that it has ended, and still confirm.
                None => upto = 0,
            }
            awaited.push(actor.region);
        }
        (Self { version: version.number, members: members.clone(), upto }, awaited)
    }

    pub(crate) fn covers(&self, seq: u64, recorded: &Recorded, members: &Members) -> bool {
        seq <= self.upto && self.version == recorded.version().number && self.members == *members
    }
}

/// For each counter that a request with an id increases: the index of its last addition, and the increase.
pub fn increases(write: &Write) -> Vec<(usize, u64)> {
    let mut sums: BTreeMap<&Bytes, (usize, i128)> = BTreeMap::new();
    for (index, mutation) in write.mutations.iter().enumerate() {
        if let (Action::Add(amount), Some(_)) = (&mutation.action, write.request) {
            let entry = sums.entry(&mutation.key).or_default();
            *entry = (index, entry.1 + i128::from(*amount));
        }
    }
    // A larger sum overflows the share.
    let increase = |(index, sum)| Some((index, u64::try_from(sum).ok().filter(|&it| 0 < it)?));
    sums.into_values().filter_map(increase).collect()
}

/// The same request with its [`increases`] as restocks.
pub fn with_restocks(mut write: Write, clearance: &Clearance) -> Write {
    for (index, increase) in increases(&write) {
        let action = &mut write.mutations[index].action;
        if let Action::Add(amount) = *action {
            let clearance = clearance.clone();
            *action = Action::Restock(Box::new(Restock { amount, increase, clearance }));
        }
    }
    write
}

/// A restock that gives no rights yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pending {
    pub(crate) owner: Account,
    /// The owner's write that added or adopted it.
    pub(crate) seq: u64,
    pub(crate) tag: RequestTag,
    pub(crate) amount: u64,
}

/// A receipt, or without a tag, the reminder of a counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The user's key.
    pub key: Bytes,
    pub tag: Option<RequestTag>,
}

/// A mark is stored like a deleted entry of a set that begins with these bytes.
const MARK: &[u8] = b"\xffrestock";

impl Mark {
    pub fn receipt(key: &Bytes, request: RequestKey) -> Self {
        Self { key: key.clone(), tag: Some(request.tag(key, 0)) }
    }

    /// The key of its record.
    pub fn to_key(&self) -> Bytes {
        let tag = self.tag.iter().flat_map(|tag| tag.0.to_be_bytes());
        let part = Part::Member(MARK.iter().copied().chain(tag).collect());
        Element { key: self.key.clone(), path: Vec::new(), part }.to_key()
    }

    pub fn from_key(key: &[u8]) -> Option<Self> {
        let Element { key, path, part: Part::Member(member) } = Element::from_key(key)? else {
            return None;
        };
        let tag = match member.strip_prefix(MARK).filter(|_| path.is_empty())? {
            [] => None,
            tag => Some(RequestTag(u64::from_be_bytes(tag.try_into().ok()?))),
        };
        Some(Self { key, tag })
    }

    /// Tells which writes of a change, under any rule, are marks. Users do not see them.
    pub fn among(change: &Change) -> impl Fn(&Delta) -> bool + use<> {
        let is_share = |it: &Delta| matches!(it.sibling.content, Content::Count { .. });
        let is_of_counter = change.deltas.last().is_some_and(is_share);
        move |delta| is_of_counter && Self::from_key(&delta.key).is_some()
    }
}

/// What a region writes when it confirms, subtracts or adopts pending restocks.
#[derive(Debug)]
pub struct Confirmation {
    pub(crate) share: Share,
    pub(crate) receipts: Vec<RequestTag>,
}

impl Counter {
    /// The pending restocks. An adopted one is that of its heir.
    pub(crate) fn pending(&self) -> impl Iterator<Item = &Pending> + Clone {
        let all = self.shares.values().flat_map(|share| &share.pending);
        all.filter(move |it| !self.is_adopted(it.owner))
    }

    pub(super) fn is_adopted(&self, account: Account) -> bool {
        self.shares.values().any(|by| by.adopted.contains(&account))
    }

    /// Whether a pending restock needs this mark.
    pub fn needs(&self, mark: &Mark) -> bool {
        self.pending().any(|it| mark.tag.is_none_or(|tag| tag == it.tag))
    }

    /// The sequence number of an account's earliest pending restock.
    pub fn first_pending(&self, account: Account) -> Option<u64> {
        self.pending().filter(|it| it.owner == account).map(|it| it.seq).min()
    }

    /// What the shard with this policy does with its own and its inherited pending restocks, in a write
    /// with the number `seq`; `None` if there is nothing to do.
    ///
    /// # Errors
    /// Those of `has_receipt`.
    pub fn confirm<E>(
        &self,
        (recorded, members): (&Recorded, &Members),
        clearance: &Clearance,
        seq: u64,
        has_receipt: impl Fn(RequestTag) -> Result<bool, E>,
    ) -> Result<Option<Confirmation>, E> {
        let Some(mut share) = recorded.account().and_then(|it| self.share_of(it)) else {
            return Ok(None);
        };
        let (own, mut receipts, mut has_changed) = (share.owner, Vec::new(), false);
        share.pending.retain(|it| !recorded.uses(it.owner));
        let (mine, inherited): (Vec<&Pending>, Vec<_>) =
            self.pending().filter(|it| recorded.uses(it.owner)).partition(|it| it.owner == own);
        let others = self.pending().filter(|it| !recorded.uses(it.owner));
        // A rival may be fenced, and have confirmed its restock.
        let (rivals, orphans): (Vec<&Pending>, Vec<_>) =
            others.partition(|it| recorded.version().heir_entry(it.owner).is_none());
        for mut restock in mine.into_iter().chain(inherited).copied() {
            let tag = restock.tag;
            let rival = rivals.iter().filter(|it| it.tag == tag).map(|it| rank(it.owner)).min();
            let mut is_duplicate = receipts.contains(&tag) || has_receipt(tag)?;
            if restock.owner != own {
                // Like a repeated request, it yields to every execution that this region has.
                let is_own = |it: &Pending| it.owner == own && it.tag == tag;
                is_duplicate |= rival.is_some() || share.pending.iter().any(is_own);
                share.adopted.insert(restock.owner);
                (restock.owner, restock.seq, has_changed) = (own, seq, true);
            }
            // Only its heir knows that an ended account has confirmed nothing more.
            let is_first = rival.is_none_or(|rival| rank(own) < rival)
                && orphans.iter().all(|it| it.tag != tag)
                && clearance.covers(restock.seq, recorded, members);
            if is_duplicate {
                let total = share.total.checked_sub_unsigned(restock.amount);
                let Some(total) = total else { return Ok(None) };
                (share.total, has_changed) = (total, true);
            } else if is_first && receipts.len() < PENDING_MAX {
                receipts.push(tag);
                has_changed = true;
            } else {
                share.pending.push(restock);
            }
        }
        Ok(has_changed.then_some(Confirmation { share, receipts }))
    }
}
