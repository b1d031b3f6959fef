//! Reads the receiver's snapshot, and sends the digests of its records to the source.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tombolo_core::{
    VersionVector,
    merkle::{Tree, digest},
    staging::Basis,
};
use tombolo_proto::internal::v1 as pb;
use tombolo_storage::{NamespaceSnapshot, StorageError};

use super::{RepairError, broken};
use crate::{config::LEAF_PAGE_BYTES, gate::Gate, status::LinkKey};

/// Leaves that were read here and not compared yet, in addition to those in network buffers.
pub(super) const QUEUED_LEAVES_MAX: usize = 4096;

/// This side's state at the start of a comparison.
pub(super) struct LocalState {
    pub(super) applied: VersionVector,
    pub(super) is_exact: bool,
    pub(super) tree: Tree,
}

/// The data that a [`LocalReader`] reads.
pub(super) struct Selection {
    pub(super) leaves: Vec<u16>,
    /// Set if the differences are going to be staged. Records that are staged already are then
    /// compared as if they were merged.
    pub(super) basis: Option<Basis>,
}

/// Reads this side's snapshot on its own thread, and sends the digests of the records to the
/// source.
pub(super) struct LocalReader {
    pub(super) gate: Gate,
    pub(super) key: LinkKey,
    pub(super) requests: mpsc::Sender<pb::RepairRequest>,
    pub(super) local_data: mpsc::Sender<Result<LocalData, RepairError>>,
}

/// The data that a [`LocalReader`] has read, in this order.
pub(super) enum LocalData {
    /// Keys whose staged records are outdated. The last page is empty.
    Outdated(Vec<Bytes>),
    /// The keys and digests of a leaf.
    Leaf(u16, Vec<(Bytes, u64)>),
}

impl LocalReader {
    pub(super) fn run(
        self,
        state: oneshot::Sender<LocalState>,
        selection: oneshot::Receiver<Selection>,
    ) {
        let snapshot = self.gate.shard.store().namespace_snapshot(self.key.namespace);
        let local = LocalState {
            applied: snapshot.frontier().clone(),
            is_exact: snapshot.is_exact(),
            tree: snapshot.tree().clone(),
        };
        if state.send(local).is_err() {
            return;
        }
        // There is no selection if the comparison was sufficient.
        let Ok(selection) = selection.blocking_recv() else { return };
        if let Err(error) = self.read(&snapshot, selection) {
            let error = broken(format!("cannot read this region's data: {error}"));
            let _ = self.local_data.blocking_send(Err(error));
        }
    }

    /// Returns early if the repair has ended.
    fn read(
        &self,
        snapshot: &NamespaceSnapshot<'_>,
        selection: Selection,
    ) -> Result<(), StorageError> {
        let Selection { leaves, basis } = selection;
        if let Some(basis) = &basis
            && !self.read_outdated_keys(snapshot, &leaves, basis)?
        {
            return Ok(());
        }
        let (mut page, mut bytes) = (pb::RepairLeaves::default(), 0);
        for leaf in leaves {
            let keys = if let Some(basis) = &basis {
                snapshot.leaf_digests(leaf, basis)?
            } else {
                let records = snapshot.leaf(leaf)?.into_iter();
                records.map(|(key, record)| (key.clone(), digest(&key, &record))).collect()
            };
            let digests: Vec<u8> =
                keys.iter().flat_map(|(_, digest)| digest.to_le_bytes()).collect();
            bytes += digests.len() + 8;
            page.leaves.push(pb::RepairLeaf { leaf: u32::from(leaf), digests: digests.into() });
            if self.local_data.blocking_send(Ok(LocalData::Leaf(leaf, keys))).is_err() {
                return Ok(());
            }
            if bytes >= LEAF_PAGE_BYTES || page.leaves.len() >= QUEUED_LEAVES_MAX / 4 {
                bytes = 0;
                if !self.send(std::mem::take(&mut page)) {
                    return Ok(());
                }
            }
        }
        // Even without differing leaves, a request is needed for the ledger and the tombstones.
        if !page.leaves.is_empty() || basis.is_some() {
            self.send(page);
        }
        Ok(())
    }

    /// Returns whether the repair is still running.
    fn read_outdated_keys(
        &self,
        snapshot: &NamespaceSnapshot<'_>,
        leaves: &[u16],
        basis: &Basis,
    ) -> Result<bool, StorageError> {
        let leaves: BTreeSet<u16> = leaves.iter().copied().collect();
        let send = |page| self.local_data.blocking_send(Ok(LocalData::Outdated(page))).is_ok();
        let mut page = Vec::new();
        snapshot.each_outdated_key(&leaves, basis, |key| {
            page.push(key);
            page.len() < QUEUED_LEAVES_MAX || send(std::mem::take(&mut page))
        })?;
        Ok((page.is_empty() || send(page)) && send(Vec::new()))
    }

    /// Returns whether the repair is still running.
    fn send(&self, page: pb::RepairLeaves) -> bool {
        let request = pb::RepairRequest { body: Some(pb::repair_request::Body::Leaves(page)) };
        let bytes = request.encoded_len();
        if let Err(closed) = self.gate.release_hashes(self.key.namespace, bytes) {
            let _ = self.local_data.blocking_send(Err(closed.into()));
            return false;
        }
        self.gate.statuses.count_exchanged(self.key, bytes);
        self.requests.blocking_send(request).is_ok()
    }
}
