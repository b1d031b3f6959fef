//! The change log, which links and watchers read by actor and sequence number.
//!
//! The header of each change has the number of bytes that its actor's log had received up to and
//! including it. So the size of any part of a log is the difference of two headers.

use bytes::Bytes;
use rocksdb::DBRawIterator;
use tombolo_core::{
    Actor, Change, Dot, HybridTime, NamespaceId, VersionVector, format5, record::Delta,
};

use crate::{
    ShardStore, StorageError,
    layout::{self, Keys},
    shard::Shard,
};

const CHANGE_VERSION: u8 = 1;
/// Length of the header: version and log end.
pub(crate) const HEADER_BYTES: usize = 9;

/// A stored change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredChange {
    /// The encoded change, as written by `Change::to_bytes`.
    pub bytes: Bytes,
    pub decoded: Change,
}

pub(crate) fn encode_header(log_end_bytes: u64) -> [u8; HEADER_BYTES] {
    let mut header = [CHANGE_VERSION; HEADER_BYTES];
    header[1..].copy_from_slice(&log_end_bytes.to_le_bytes());
    header
}

impl Shard {
    /// Decodes a header: the size of the log up to and including this change.
    pub(crate) fn log_end_of(&self, value: &[u8]) -> Result<u64, StorageError> {
        match value.split_first_chunk::<HEADER_BYTES>() {
            Some(([CHANGE_VERSION, end @ ..], _)) => Ok(u64::from_le_bytes(*end)),
            Some(_) | None => Err(StorageError::Corrupt {
                shard: Some(self.id),
                location: "change".to_owned(),
                detail: "the header has a wrong length or an unknown version".to_owned(),
            }),
        }
    }

    fn decode_change(&self, value: &[u8]) -> Result<StoredChange, StorageError> {
        self.log_end_of(value)?;
        let bytes = Bytes::copy_from_slice(&value[HEADER_BYTES..]);
        let invalid = |error| StorageError::value(self.id, "change", &error);
        if format5::is_change(&bytes) {
            let (decoded, _) = format5::decode_change(bytes).map_err(invalid)?;
            return Ok(StoredChange { bytes: decoded.to_bytes(), decoded });
        }
        let decoded = Change::from_bytes(bytes.clone()).map_err(invalid)?;
        Ok(StoredChange { bytes, decoded })
    }

    /// Iterates over an actor's changes, starting at `from_seq`.
    fn log(&self, namespace: NamespaceId, actor: Actor, from_seq: u64) -> DBRawIterator<'_> {
        let mut keys = Keys::new(self.id);
        let start = keys.change(namespace, actor, from_seq).to_vec();
        let end = keys.change(namespace, actor, u64::MAX).to_vec();
        self.iterate(start..end, true)
    }

    /// Returns the number of bytes ever appended to a log; 0 if it is empty.
    pub(crate) fn log_end(
        &self,
        namespace: NamespaceId,
        actor: Actor,
    ) -> Result<u64, StorageError> {
        let mut pairs = self.log(namespace, actor, 0);
        pairs.seek_to_last();
        match pairs.value() {
            Some(value) => self.log_end_of(value),
            None => self.check(&pairs).map(|()| 0),
        }
    }

    /// Returns the encoded change that starts at `first_seq`, if the log still has it.
    pub(crate) fn logged(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        first_seq: u64,
    ) -> Result<Option<Bytes>, StorageError> {
        let value = self.get(Keys::new(self.id).change(namespace, actor, first_seq))?;
        value.map(|value| Ok(self.decode_change(&value)?.bytes)).transpose()
    }

    /// Returns the first and last sequence number of the last change that starts at or before
    /// `seq`.
    pub(crate) fn change_at_or_before(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        seq: u64,
    ) -> Result<Option<(u64, u64)>, StorageError> {
        let mut pairs = self.log(namespace, actor, 0);
        pairs.seek_for_prev(Keys::new(self.id).change(namespace, actor, seq));
        match pairs.value() {
            Some(value) => {
                let change = self.decode_change(value)?.decoded;
                Ok(Some((change.first_seq, change.last().seq)))
            }
            None => self.check(&pairs).map(|()| None),
        }
    }

    fn first_seq(&self, key: &[u8]) -> Result<u64, StorageError> {
        layout::change_seq(key).ok_or_else(|| StorageError::key(self.id, "change"))
    }
}

impl ShardStore {
    /// Returns an actor's changes, in order and without a gap, starting with the one whose first
    /// sequence number is `from_seq`. At least one, if there is any, ending when `max_bytes` are
    /// reached. Empty if `from_seq` is after the end.
    ///
    /// # Errors
    /// [`StorageError::Trimmed`] if the log no longer has that change. The caller must repair.
    pub fn changes(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        from_seq: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredChange>, StorageError> {
        let shard = &*self.inner;
        // Read before the log, so that a change appended in between is not missed.
        let applied_seq = self.applied_seq(namespace, actor);
        let mut pairs = shard.log(namespace, actor, from_seq);
        pairs.seek_to_first();
        let (mut changes, mut bytes, mut expected) = (Vec::new(), 0, from_seq);
        while let Some((key, value)) = pairs.item() {
            let is_next = shard.first_seq(key)? == expected;
            if !is_next || (max_bytes <= bytes && !changes.is_empty()) {
                break;
            }
            let change = shard.decode_change(value)?;
            bytes += value.len();
            expected = change.decoded.last().seq + 1;
            changes.push(change);
            pairs.next();
        }
        shard.check(&pairs)?;
        let is_trimmed = pairs.valid() || from_seq <= applied_seq;
        if changes.is_empty() && is_trimmed {
            return Err(StorageError::Trimmed { namespace, actor, from_seq });
        }
        Ok(changes)
    }

    /// Returns the delta of one write, if the log still has it.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn logged_write(
        &self,
        namespace: NamespaceId,
        dot: Dot,
    ) -> Result<Option<Delta>, StorageError> {
        let shard = &*self.inner;
        let mut pairs = shard.log(namespace, dot.actor, 0);
        pairs.seek_for_prev(Keys::new(shard.id).change(namespace, dot.actor, dot.seq));
        let Some(value) = pairs.value() else { return shard.check(&pairs).map(|()| None) };
        let deltas = shard.decode_change(value)?.decoded.deltas;
        Ok(deltas.into_iter().find(|delta| delta.sibling.dot == dot))
    }

    /// Returns the time of the first change at or after `from_seq`; `None` if there is none. Its
    /// age is the lag of a peer that has all earlier changes.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn oldest_change_time(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        from_seq: u64,
    ) -> Result<Option<HybridTime>, StorageError> {
        let shard = &*self.inner;
        let mut pairs = shard.log(namespace, actor, from_seq);
        pairs.seek_to_first();
        match pairs.value() {
            Some(value) => Ok(Some(shard.decode_change(value)?.decoded.time())),
            None => shard.check(&pairs).map(|()| None),
        }
    }

    /// Returns the size of an actor's log from the change that contains `from_seq`, in bytes before
    /// compression, as far as the log is not trimmed.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn log_bytes_from(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        from_seq: u64,
    ) -> Result<u64, StorageError> {
        let shard = &*self.inner;
        let Some((_, end)) = self.log_bytes(namespace, actor)? else { return Ok(0) };
        let mut pairs = shard.log(namespace, actor, from_seq);
        pairs.seek_to_first();
        let Some(first) = pairs.value() else { return shard.check(&pairs).map(|()| 0) };
        // The log may be trimmed between the two reads. Then the result is 0.
        Ok(end.saturating_sub(shard.log_end_of(first)?.saturating_sub(first.len() as u64)))
    }

    /// Returns the size of a namespace's change log, in bytes before compression. Takes a few
    /// seeks.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn change_log_bytes(&self, namespace: NamespaceId) -> Result<u64, StorageError> {
        Ok(self.log_sizes(namespace)?.into_iter().map(|(_, size)| size).sum())
    }

    fn log_sizes(&self, namespace: NamespaceId) -> Result<Vec<(Actor, u64)>, StorageError> {
        let size = |(actor, _)| {
            let size = self.log_bytes(namespace, actor)?.map_or(0, |(start, end)| end - start);
            Ok((actor, size))
        };
        self.frontier(namespace).iter().map(size).collect()
    }

    /// Returns the position up to which a namespace's change log must be trimmed to retain at most
    /// `keep_bytes`; empty if it is not larger. All actors' logs are trimmed by the same
    /// proportion.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn trim_position(
        &self,
        namespace: NamespaceId,
        keep_bytes: u64,
    ) -> Result<VersionVector, StorageError> {
        let sizes = self.log_sizes(namespace)?;
        let total: u64 = sizes.iter().map(|(_, size)| size).sum();
        if total <= keep_bytes {
            return Ok(VersionVector::new());
        }
        let mut upto = VersionVector::new();
        for (actor, size) in sizes {
            let keep = u128::from(size) * u128::from(keep_bytes) / u128::from(total);
            let keep = u64::try_from(keep).unwrap_or(u64::MAX);
            upto.advance(actor, self.trim_point(namespace, actor, keep)?);
        }
        Ok(upto)
    }

    /// Returns the sequence number up to which an actor's log must be trimmed to retain at most
    /// `keep_bytes`; 0 if it is not larger.
    fn trim_point(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        keep_bytes: u64,
    ) -> Result<u64, StorageError> {
        let shard = &*self.inner;
        let Some((_, end)) = self.log_bytes(namespace, actor)? else { return Ok(0) };
        let (mut low, mut high) =
            (self.trimmed(namespace).get(actor), self.applied_seq(namespace, actor));
        // Binary search. Changes up to `low` are trimmed; the one that contains `high` is retained,
        // or the last.
        let mut point = 0;
        let mut pairs = shard.log(namespace, actor, 0);
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            pairs.seek_for_prev(Keys::new(shard.id).change(namespace, actor, middle));
            let Some(value) = pairs.value() else {
                shard.check(&pairs)?;
                low = middle;
                continue;
            };
            let upto = shard.log_end_of(value)?;
            let before = upto.saturating_sub(value.len() as u64);
            let change = shard.decode_change(value)?.decoded;
            if end.saturating_sub(before) > keep_bytes {
                point = change.last().seq;
                low = middle.max(point).min(high);
            } else {
                high = middle.min(change.first_seq).saturating_sub(1).max(low);
            }
        }
        Ok(point)
    }

    /// Returns the start and the end of an actor's log, in bytes ever appended to it.
    fn log_bytes(
        &self,
        namespace: NamespaceId,
        actor: Actor,
    ) -> Result<Option<(u64, u64)>, StorageError> {
        let shard = &*self.inner;
        let mut pairs = shard.log(namespace, actor, 0);
        pairs.seek_to_last();
        let Some(last) = pairs.value() else { return shard.check(&pairs).map(|()| None) };
        let end = shard.log_end_of(last)?;
        // Seeks past the trimmed part, to avoid its deleted keys.
        let trimmed = self.trimmed(namespace).get(actor);
        pairs.seek(Keys::new(shard.id).change(namespace, actor, trimmed));
        let Some(first) = pairs.value() else { return shard.check(&pairs).map(|()| None) };
        let start = shard.log_end_of(first)?.saturating_sub(first.len() as u64);
        Ok(Some((start, end)))
    }

    fn applied_seq(&self, namespace: NamespaceId, actor: Actor) -> u64 {
        self.inner.view.read().frontiers.get(&namespace).map_or(0, |frontier| frontier.get(actor))
    }
}

#[cfg(test)]
mod tests;
