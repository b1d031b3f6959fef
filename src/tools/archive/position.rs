//! How far the change logs of a region were read, across its splits.

use std::collections::BTreeMap;

use tombolo_backup::{Chain, Cursor, Segment, SegmentIndex};
use tombolo_client::Client;
use tombolo_core::{NamespaceId, ShardId, VersionVector, split::ShardTree};
use tombolo_proto::v1::{ExportChangesRequest, ExportChangesResponse};

use crate::{Error, SHARD_SPLIT};

#[derive(Clone, Debug)]
pub(crate) struct Position {
    pub(crate) tree: ShardTree,
    /// By shard and namespace.
    pub(crate) cursors: BTreeMap<u32, BTreeMap<u32, Cursor>>,
}

pub(crate) fn shard_id(number: u32) -> ShardId {
    ShardId(u16::try_from(number).unwrap_or(u16::MAX))
}

impl Position {
    pub(crate) fn new(tree: ShardTree, shards: impl IntoIterator<Item = ShardId>) -> Self {
        Self {
            tree,
            cursors: shards.into_iter().map(|id| (id.0.into(), BTreeMap::new())).collect(),
        }
    }

    /// The position after a segment, from the indexes since the last checkpoint.
    pub(crate) async fn after(
        tree: ShardTree,
        chain: &Chain<'_>,
        last: &Segment,
    ) -> Result<Self, Error> {
        let mut indexes = vec![last.index.clone()];
        while let Some(number) =
            indexes.last().filter(|index| !index.is_checkpoint).map(|index| index.number)
        {
            indexes.push(chain.segment(number.saturating_sub(1)).await?.index);
        }
        let mut position = Self::new(tree, []);
        indexes.iter().rev().for_each(|index| position.add(index));
        Ok(position)
    }

    pub(crate) fn add(&mut self, index: &SegmentIndex) {
        if index.is_checkpoint {
            self.cursors.clear();
        }
        for (&shard, cursors) in &index.cursors {
            self.cursors.entry(shard).or_default().extend(cursors.clone());
        }
    }

    /// The cursors that differ from those of an earlier position; `None` if a shard or a cursor has gone or a shard is new.
    pub(crate) fn since(&self, earlier: &Self) -> Option<BTreeMap<u32, BTreeMap<u32, Cursor>>> {
        let mut changed = self.cursors.clone();
        for (shard, cursors) in &mut changed {
            let before = earlier
                .cursors
                .get(shard)
                .filter(|before| before.keys().all(|id| cursors.contains_key(id)))?;
            cursors.retain(|id, cursor| before.get(id) != Some(cursor));
        }
        changed.retain(|_, cursors| !cursors.is_empty());
        (self.cursors.len() == earlier.cursors.len()).then_some(changed)
    }

    /// Drops the other namespaces, and the catalog's shard if it has split.
    pub(crate) fn restrict(&mut self, namespace: NamespaceId) {
        if self.has_split(self.tree.catalog()) {
            self.cursors.remove(&self.tree.catalog().0.into());
        }
        self.cursors.values_mut().for_each(|cursors| cursors.retain(|&id, _| id == namespace.0));
    }

    pub(crate) fn shards(&self) -> Vec<u32> {
        self.cursors.keys().copied().collect()
    }

    pub(crate) fn frontier(&self, shard: u32, namespace: u32) -> VersionVector {
        let cursor = self.cursors.get(&shard).and_then(|cursors| cursors.get(&namespace));
        cursor
            .and_then(|cursor| VersionVector::from_bytes(cursor.0.frontier.clone()).ok())
            .unwrap_or_default()
    }

    /// Whether this has writes that another region's position lacks, in the namespaces that both have, except the
    /// `unwanted` ones. One of the regions may have split further.
    pub(crate) fn exceeds(&self, other: &Self, unwanted: &[u32]) -> bool {
        let exceeds_in = |shard: u32, namespace: u32| {
            let own = shard_id(shard);
            let is_related = |id| self.tree.is_within(id, own) || self.tree.is_within(own, id);
            let mut related = other.shards();
            related.retain(|id| {
                is_related(shard_id(*id)) && other.cursors[id].contains_key(&namespace)
            });
            let writes = self.frontier(shard, namespace);
            related.into_iter().any(|id| !other.frontier(id, namespace).covers_all(&writes))
        };
        self.cursors.iter().any(|(&shard, cursors)| {
            let mut wanted = cursors.keys().filter(|namespace| !unwanted.contains(namespace));
            wanted.any(|&namespace| exceeds_in(shard, namespace))
        })
    }

    /// Reads the next changes of a shard, with the options in `request`. If the shard has split, its children take its
    /// place, and there may be no response.
    pub(crate) async fn read(
        &mut self,
        client: &Client,
        shard: u32,
        request: &ExportChangesRequest,
    ) -> Result<Option<ExportChangesResponse>, Error> {
        let cursors = self
            .cursors
            .get(&shard)
            .into_iter()
            .flatten()
            .map(|(&id, cursor)| (id, cursor.0.clone()));
        let is_catalog = shard_id(shard) == self.tree.catalog() && request.namespace_id.is_none();
        let request = ExportChangesRequest { shard, cursors: cursors.collect(), ..request.clone() };
        let response = match client.admin().export_changes(request).await {
            Err(error) if error.reason() == Some(SHARD_SPLIT) && self.split(shard, is_catalog) => {
                return Ok(None);
            }
            response => response?,
        };
        if response.catalog_only {
            self.split(shard, true);
        }
        let cursors = self.cursors.entry(shard).or_default();
        cursors.retain(|id, _| !response.ended_namespace_ids.contains(id));
        cursors.extend(
            response
                .namespaces
                .iter()
                .map(|it| (it.namespace_id, Cursor(it.cursor.clone().unwrap_or_default()))),
        );
        Ok(Some(response))
    }

    fn has_split(&self, id: ShardId) -> bool {
        self.cursors
            .keys()
            .any(|&other| shard_id(other) != id && self.tree.is_within(shard_id(other), id))
    }

    /// Returns false if the shard has split before. The catalog's shard keeps the system's namespaces.
    fn split(&mut self, shard: u32, is_catalog: bool) -> bool {
        let Some(children) =
            self.tree.children(shard_id(shard)).filter(|_| !self.has_split(shard_id(shard)))
        else {
            return false;
        };
        let cursors = self.cursors.remove(&shard).unwrap_or_default();
        let (system, of_users): (BTreeMap<_, _>, BTreeMap<_, _>) =
            cursors.into_iter().partition(|(id, _)| NamespaceId(*id).is_system());
        self.cursors.extend(children.map(|child| (child.0.into(), of_users.clone())));
        self.cursors.extend(is_catalog.then_some((shard, system)));
        true
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{Actor, RegionId};

    use super::*;

    /// Each cursor is a shard, a namespace, and its number of writes.
    fn position(cursors: &[(u32, u32, u64)]) -> Position {
        let mut position = Position::new(ShardTree::new(1), []);
        for &(shard, namespace, writes) in cursors {
            let actor = Actor { region: RegionId(2), incarnation: 1 };
            let mut cursor = Cursor(Default::default());
            cursor.0.frontier = VersionVector::from_iter([(actor, writes)]).to_bytes();
            position.cursors.entry(shard).or_default().insert(namespace, cursor);
        }
        position
    }

    #[test]
    fn one_write_of_a_common_namespace_exceeds_a_position_also_across_a_split() {
        let restored = position(&[(0, 16, 5)]);
        assert!(position(&[(0, 16, 6)]).exceeds(&restored, &[]));
        assert!(!position(&[(0, 16, 5), (0, 17, 9)]).exceeds(&restored, &[]));
        assert!(!position(&[(0, 16, 6)]).exceeds(&restored, &[16]));
        let split = position(&[(1, 16, 5), (2, 16, 6)]);
        assert!(split.exceeds(&restored, &[]) && !restored.exceeds(&split, &[]));
    }
}
