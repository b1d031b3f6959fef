//! The change log, which links and watchers read by actor and sequence number.

mod stored;

use bytes::Bytes;
use tombolo_core::{
    Actor, Change, Content, Dot, HybridTime, NamespaceId, VersionVector, erasure::Erased,
    migrate::format5, record::Delta,
};

use self::stored::HEADER_BYTES;
pub(crate) use self::stored::{Logged, encode, encode_erased, is_chunk, join_chunks};
use crate::{
    ShardStore, StorageError,
    layout::{self, Keys},
    pairs::Cursor,
    shard::Shard,
};

/// A stored change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredChange {
    /// The encoded change, as written by `Change::to_bytes`.
    pub bytes: Bytes,
    pub decoded: Change,
    /// What erasures have removed from it.
    pub erased: Option<Erased>,
}

/// One actor's log at one moment, without its trimmed part.
struct Log<'a> {
    shard: &'a Shard,
    namespace: NamespaceId,
    actor: Actor,
    trimmed: u64,
    pairs: Cursor<'a>,
}

impl Log<'_> {
    /// Returns the changes in the current pair; none at the end of the log.
    fn current(&self) -> Result<Vec<Logged>, StorageError> {
        let Some((key, value)) = self.pairs.item() else {
            return self.pairs.check().map(|()| Vec::new());
        };
        let mut changes = self.shard.changes_in(key, value)?;
        changes.retain(|change| self.trimmed < change.first_seq);
        Ok(changes)
    }

    /// Moves to the first pair with a change that starts at or after `seq`. Returns those changes.
    fn seek(&mut self, seq: u64) -> Result<Vec<Logged>, StorageError> {
        let mut changes = self.seek_pair(seq)?;
        changes.retain(|change| seq <= change.first_seq);
        Ok(changes)
    }

    fn seek_pair(&mut self, seq: u64) -> Result<Vec<Logged>, StorageError> {
        // Past the trimmed part, to avoid its deleted keys.
        let seq = seq.max(self.trimmed.saturating_add(1));
        self.pairs.seek(Keys::new(self.shard.id).change(self.namespace, self.actor, seq));
        self.current()
    }

    /// Returns the first change that starts at or after `seq`.
    fn at_or_after(&mut self, seq: u64) -> Result<Option<Logged>, StorageError> {
        Ok(self.seek(seq)?.into_iter().next())
    }

    /// Returns the last change that starts at or before `seq`.
    fn at_or_before(&mut self, seq: u64) -> Result<Option<Logged>, StorageError> {
        if seq <= self.trimmed {
            return Ok(None);
        }
        let found = self.seek_pair(seq)?.into_iter().rfind(|change| change.first_seq <= seq);
        if found.is_some() {
            return Ok(found);
        }
        self.pairs.seek_for_prev(Keys::new(self.shard.id).change(self.namespace, self.actor, seq));
        Ok(self.current()?.pop())
    }

    fn last(&mut self) -> Result<Option<Logged>, StorageError> {
        self.pairs.seek_to_last();
        Ok(self.current()?.pop())
    }

    /// Returns the size from the first change that starts at or after `seq`.
    fn bytes_from(&mut self, seq: u64) -> Result<u64, StorageError> {
        let Some(first) = self.at_or_after(seq)? else { return Ok(0) };
        Ok(self.last()?.map_or(0, |last| last.end.saturating_sub(first.start())))
    }
}

/// One actor's changes at one moment, from the newest to the oldest.
pub(crate) struct ChangesBack<'a> {
    log: Log<'a>,
    /// The changes of the current pair that were not returned yet.
    unread: Vec<Logged>,
}

impl ChangesBack<'_> {
    /// Returns the next change; `None` at the beginning of the log.
    pub(crate) fn next(&mut self) -> Result<Option<StoredChange>, StorageError> {
        if self.unread.is_empty() {
            self.log.pairs.advance();
            self.unread = self.log.current()?;
        }
        self.unread.pop().map(|logged| self.log.shard.decode_change(logged)).transpose()
    }
}

impl Shard {
    /// Returns the changes of an actor that start at or before `seq`.
    pub(crate) fn changes_back(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        seq: u64,
    ) -> Result<ChangesBack<'_>, StorageError> {
        let mut log = self.log(namespace, actor);
        // The first pair from `seq` on may also have earlier changes.
        let last = log.seek_pair(seq)?.last().map_or(seq, |change| change.first_seq);
        log.pairs.seek_for_prev(Keys::new(self.id).change(namespace, actor, last));
        let mut unread = log.current()?;
        unread.retain(|change| change.first_seq <= seq);
        Ok(ChangesBack { log, unread })
    }

    fn log(&self, namespace: NamespaceId, actor: Actor) -> Log<'_> {
        let trimmed = self.view.read().trimmed.get(&namespace).map_or(0, |it| it.get(actor));
        let mut keys = Keys::new(self.id);
        let start = keys.change(namespace, actor, trimmed).to_vec();
        let end = keys.change(namespace, actor, u64::MAX).to_vec();
        Log { shard: self, namespace, actor, trimmed, pairs: self.pairs.iterate(start..end, true) }
    }

    /// Returns the changes in a pair of a log, including trimmed ones.
    pub(crate) fn changes_in(&self, key: &[u8], value: &[u8]) -> Result<Vec<Logged>, StorageError> {
        let seq = layout::change_seq(key).ok_or_else(|| StorageError::key(self.id, "change"))?;
        stored::decode(seq, value).map_err(|error| StorageError::value(self.id, "change", &error))
    }

    pub(crate) fn decode_change(&self, logged: Logged) -> Result<StoredChange, StorageError> {
        let erased = logged.erased();
        let bytes = if erased.is_some() { logged.encoded.slice(1..) } else { logged.encoded };
        let invalid = |error| StorageError::value(self.id, "change", &error);
        if format5::is_change(&bytes) {
            let (decoded, _) = format5::decode_change(bytes).map_err(invalid)?;
            return Ok(StoredChange { bytes: decoded.to_bytes(), decoded, erased });
        }
        let decoded = Change::from_bytes(bytes.clone()).map_err(invalid)?;
        Ok(StoredChange { bytes, decoded, erased })
    }

    /// Returns all changes of the first pair that has one from this dot on, including trimmed ones.
    pub(crate) fn pair_from(
        &self,
        namespace: NamespaceId,
        from: Dot,
    ) -> Result<Vec<Logged>, StorageError> {
        Log { trimmed: 0, ..self.log(namespace, from.actor) }.seek_pair(from.seq)
    }

    /// Returns the number of bytes ever appended to a log; 0 if it is empty.
    pub(crate) fn log_end(
        &self,
        namespace: NamespaceId,
        actor: Actor,
    ) -> Result<u64, StorageError> {
        Ok(self.log(namespace, actor).last()?.map_or(0, |last| last.end))
    }

    /// Returns the encoded change that starts at `first_seq`, if the log still has all of it.
    pub(crate) fn logged(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        first_seq: u64,
    ) -> Result<Option<Bytes>, StorageError> {
        let found = self.log(namespace, actor).at_or_after(first_seq)?;
        let found =
            found.filter(|logged| logged.first_seq == first_seq && logged.erased().is_none());
        found.map(|logged| Ok(self.decode_change(logged)?.bytes)).transpose()
    }

    /// Returns the last change that starts at or before `seq`.
    pub(crate) fn change_at_or_before(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        seq: u64,
    ) -> Result<Option<Change>, StorageError> {
        let found = self.log(namespace, actor).at_or_before(seq)?;
        found.map(|logged| Ok(self.decode_change(logged)?.decoded)).transpose()
    }
}

impl ShardStore {
    /// Returns an actor's changes, in order and without a gap, starting with the one whose first
    /// sequence number is `from_seq`. At least one, if there is any, ending when `max_bytes` are
    /// reached. Empty if `from_seq` is after the end.
    ///
    /// # Errors
    /// [`StorageError::Trimmed`] if the log no longer has all of that change. The caller must repair.
    pub fn changes(
        &self,
        namespace: NamespaceId,
        actor: Actor,
        from_seq: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredChange>, StorageError> {
        self.changes_without(None, namespace, Dot { actor, seq: from_seq }, max_bytes)
    }

    /// Like [`changes`](Self::changes), for a reader that can do without what erasures have removed.
    ///
    /// # Errors
    /// [`StorageError::Trimmed`] also if the first change has lost more than that.
    pub fn changes_without(
        &self,
        dispensable: Option<Erased>,
        namespace: NamespaceId,
        Dot { actor, seq: from_seq }: Dot,
        max_bytes: usize,
    ) -> Result<Vec<StoredChange>, StorageError> {
        let shard = &*self.inner;
        // Read before the log, so that a change appended in between is not missed.
        let applied_seq = self.applied_seq(namespace, actor);
        let mut log = shard.log(namespace, actor);
        shard.check_unsealed(namespace)?;
        let mut next = log.seek(from_seq)?;
        let (mut changes, mut bytes, mut expected) = (Vec::new(), 0, from_seq);
        let is_trimmed = !next.is_empty() || from_seq <= applied_seq;
        'pairs: while !next.is_empty() {
            for logged in next {
                if logged.first_seq != expected || dispensable < logged.erased() {
                    break 'pairs;
                }
                bytes += HEADER_BYTES + logged.encoded.len();
                let change = shard.decode_change(logged)?;
                expected = change.decoded.last().seq + 1;
                changes.push(change);
                if max_bytes <= bytes {
                    break 'pairs;
                }
            }
            log.pairs.advance();
            next = log.current()?;
        }
        if changes.is_empty() && is_trimmed {
            return Err(StorageError::Trimmed { namespace, actor, from_seq });
        }
        Ok(changes)
    }

    /// Like [`changes`](Self::changes), but returns the writes from any dot on; none if the log no
    /// longer has it. Some of them may be [erased](Delta::is_erased).
    ///
    /// # Errors
    /// If they cannot be read.
    pub fn logged_writes(
        &self,
        namespace: NamespaceId,
        from: Dot,
        max_bytes: usize,
    ) -> Result<Vec<Delta>, StorageError> {
        let first = self.inner.change_at_or_before(namespace, from.actor, from.seq)?;
        let first = first.map_or(from, |change| change.first());
        let changes = match self.changes_without(Some(Erased::Keys), namespace, first, max_bytes) {
            Err(StorageError::Trimmed { .. }) => Vec::new(),
            changes => changes?,
        };
        let writes = changes.into_iter().flat_map(|change| change.decoded.deltas);
        Ok(writes.filter(|it| from.seq <= it.sibling.dot.seq).collect())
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
        let Some(logged) = self.inner.log(namespace, dot.actor).at_or_before(dot.seq)? else {
            return Ok(None);
        };
        let StoredChange { decoded, erased, .. } = self.inner.decode_change(logged)?;
        let write = decoded.deltas.into_iter().find(|delta| delta.sibling.dot == dot);
        Ok(write.filter(|write| erased.is_none() || write.sibling.content != Content::Tombstone))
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
        let found = self.inner.log(namespace, actor).at_or_after(from_seq)?;
        found.map(|logged| Ok(self.inner.decode_change(logged)?.decoded.made())).transpose()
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
        self.inner.log(namespace, actor).bytes_from(from_seq)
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
        let size = |(actor, _)| Ok((actor, self.log_bytes_from(namespace, actor, 0)?));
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
        let mut log = shard.log(namespace, actor);
        let Some(Logged { end, .. }) = log.last()? else { return Ok(0) };
        let (mut low, mut high) = (log.trimmed, self.applied_seq(namespace, actor));
        // Binary search. Changes up to `low` are trimmed; the one that contains `high` is retained,
        // or the last.
        let mut point = 0;
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            let Some(logged) = log.at_or_before(middle)? else {
                low = middle;
                continue;
            };
            let (before, change) = (logged.start(), shard.decode_change(logged)?.decoded);
            if end.saturating_sub(before) > keep_bytes {
                point = change.last().seq;
                low = middle.max(point).min(high);
            } else {
                high = middle.min(change.first_seq).saturating_sub(1).max(low);
            }
        }
        Ok(point)
    }

    fn applied_seq(&self, namespace: NamespaceId, actor: Actor) -> u64 {
        self.inner.view.read().frontiers.get(&namespace).map_or(0, |frontier| frontier.get(actor))
    }
}

#[cfg(test)]
mod tests;
