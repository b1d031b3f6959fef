//! The parts and verdicts of commits over several shards ([`tombolo_core::commit`]). Parts are also in memory.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use tombolo_core::{
    NamespaceId,
    codec::Codec,
    commit::{Attempt, Marks, Parts, Prepared, Verdict},
};

use crate::{
    ShardStore, StorageError,
    layout::{self, Keys, Kind, Meta},
    pairs::Batch,
    shard::{Shard, View, decode_meta, encode_meta},
};

/// The state of commits during a run.
pub(crate) struct CommitChanges {
    /// All of them, whether the run has changed them or not.
    pub(crate) parts: Arc<Parts>,
    changed_parts: BTreeMap<Attempt, NamespaceId>,
    /// `None` for a removed one.
    pub(crate) verdicts: BTreeMap<Attempt, Option<Verdict>>,
    pub(crate) marks: Option<Marks>,
}

impl CommitChanges {
    pub(crate) fn new(view: &View) -> Self {
        let parts = Arc::clone(&view.parts);
        Self { parts, changed_parts: BTreeMap::new(), verdicts: BTreeMap::new(), marks: None }
    }

    pub(crate) fn put_part(&mut self, attempt: Attempt, prepared: Prepared) {
        self.changed_parts.insert(attempt, prepared.part.write.namespace);
        Arc::make_mut(&mut self.parts).insert(attempt, prepared);
    }

    pub(crate) fn remove_part(&mut self, attempt: Attempt) -> Option<Prepared> {
        self.changed_parts.insert(attempt, self.parts.get(attempt)?.part.write.namespace);
        Arc::make_mut(&mut self.parts).remove(attempt)
    }

    pub(crate) fn write(&self, keys: &mut Keys, batch: &mut Batch) {
        for (&attempt, &namespace) in &self.changed_parts {
            batch.set(keys.part(namespace, attempt), self.parts.get(attempt).map(encode_meta));
        }
        for (&attempt, verdict) in &self.verdicts {
            batch.set(keys.verdict(attempt), verdict.as_ref().map(encode_meta));
        }
        if let Some(marks) = &self.marks {
            batch.put(keys.meta(Meta::Commits), encode_meta(marks));
        }
    }

    pub(crate) fn publish(self, view: &mut View) {
        view.parts = self.parts;
        view.commit_marks = self.marks.unwrap_or(view.commit_marks);
    }
}

impl Shard {
    pub(crate) fn load_parts(&self) -> Result<Arc<Parts>, StorageError> {
        let mut parts = Parts::default();
        self.each_pair(Keys::new(self.id).kind_range(Kind::Part), usize::MAX, |key, value| {
            self.decode_pair("part", key, value).map(|(attempt, it)| parts.insert(attempt, it))
        })?;
        Ok(Arc::new(parts))
    }

    pub(crate) fn verdict(&self, attempt: Attempt) -> Result<Option<Verdict>, StorageError> {
        let value = self.pairs.get(Keys::new(self.id).verdict(attempt))?;
        value.map(|it| decode_meta(self.id, "verdict", it)).transpose()
    }

    pub(crate) fn decode_pair<T: Codec>(
        &self,
        what: &'static str,
        key: &[u8],
        value: &[u8],
    ) -> Result<(Attempt, T), StorageError> {
        let attempt = layout::attempt_in(key).ok_or_else(|| StorageError::key(self.id, what))?;
        Ok((attempt, decode_meta(self.id, what, Bytes::copy_from_slice(value))?))
    }
}

impl ShardStore {
    /// Returns the prepared parts. They change together with the applied position.
    pub fn parts(&self) -> Arc<Parts> {
        Arc::clone(&self.inner.view.read().parts)
    }

    /// Cheaper than [`parts`](Self::parts), for a test that every write makes.
    pub fn has_parts(&self) -> bool {
        !self.inner.view.read().parts.is_empty()
    }

    pub fn commit_marks(&self) -> Marks {
        self.inner.view.read().commit_marks
    }

    /// Returns at most `limit` verdicts in order, from this attempt on.
    ///
    /// # Errors
    /// If the shard cannot be read.
    pub fn verdicts(
        &self,
        from: Attempt,
        limit: usize,
    ) -> Result<Vec<(Attempt, Verdict)>, StorageError> {
        let (mut keys, mut found) = (Keys::new(self.id()), Vec::new());
        let range = keys.verdict(from).to_vec()..keys.kind_range(Kind::Verdict).end;
        self.inner.each_pair(range, limit, |key, value| {
            self.inner.decode_pair("verdict", key, value).map(|it| found.push(it))
        })?;
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{
        Command, Outcome,
        commit::{Part, Step},
        execute, level,
        split::{ShardMap, ShardTree},
        testing::MemoryState,
    };

    use super::*;
    use crate::testing::*;

    #[test]
    fn parts_and_verdicts_survive_a_restart_and_a_snapshot_and_an_erasure_drops_parts() {
        let attempt = |number: u8| Attempt { time: time(10), number: number.into() };
        let part = |number, key| {
            let (write, map) = (write(10, vec![put(key, "v")]), ShardMap::new(ShardTree::new(1)));
            Box::new(Part::divide(&write, request_id(1, number), time(10), &map).remove(0))
        };
        let verdict = Verdict::Committed([(7, 1)].into());
        let steps = [
            Step::Prepare { attempt: attempt(1), part: part(1, "a"), decider: 9 },
            Step::Decide { attempt: attempt(2), part: part(2, "b"), verdict, failure: None },
            Step::Resolve(attempt(3)),
            Step::Forget(vec![attempt(3)]),
        ];
        let commands = steps.map(|it| Command::Step(Box::new(it)));
        let ((dir, store, shard), mut model) =
            (fresh(), MemoryState { level: level::NEWEST, ..empty() });
        assert_eq!(run(&shard, &commands), commands.map(|it| execute(&mut model, &it).unwrap()));
        let (_other_dir, other, copy) = fresh();
        copy.install(copy_of(&shard, &other)).unwrap();
        store.flush().unwrap();
        drop((store, shard));

        let (_store, shard) = open(dir.path());
        for shard in [shard, copy] {
            assert_eq!((&*shard.parts(), shard.commit_marks()), (&model.parts, model.commit_marks));
            assert_eq!(
                shard.verdicts(attempt(0), 9).unwrap(),
                Vec::from_iter(model.verdicts.clone())
            );
            assert_eq!(run_write(&shard, write(11, vec![put("a", "w")])), Outcome::Locked);
            run(&shard, &[erase_deleted(LWW, LOCAL)]);
            assert!(shard.parts().is_empty() && dump(&shard).parts.is_empty());
        }
    }
}
