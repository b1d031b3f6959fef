//! Reads the data of a shard for a backup.
//!
//! Invariants:
//! * A namespace with a policy is exported only if the shard has all of it. Otherwise its cut says that it
//!   is missing.
//! * The policy in a cut is at least as new as the records, and as the catalog in the same export.
//! * Users' namespaces come from a pin, which may be much older than the catalog. One that it lacks was empty.
//! * A namespace that was deleted after the pin is still exported, because other shards may have been.
//! * Only its schema and module may be older than the records: that catalog has them.
//! * After its split, the catalog's shard still has a cut for each policy, without records: a restore
//!   needs the policies that match the catalog.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use tombolo_core::{
    NamespaceId, Record, VersionVector,
    catalog::Namespace,
    level,
    merkle::Tree,
    policy::{NamespacePolicy, Stage},
    repair::RecordDiff,
};
use tombolo_edge::{ask::encode, gateway::Gateway, reason::Reason};
use tombolo_proto::v1::{self as pb, export_shard_response::Body};
use tombolo_shard::{
    Shard,
    catalog::{Namespaces, PolicyView},
};
use tombolo_storage::{NamespaceSnapshot, StorageError};
use tonic::Status;

use super::{policy::describe, snapshots::NamespaceSnapshots};

/// Size of a message, unless it has only one record. A log entry has room for it.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Limit on attempts to take a snapshot while policies change.
pub(super) const SNAPSHOT_ATTEMPTS: usize = 8;

/// One export of a shard.
pub(super) struct Export {
    pub(super) gateway: Arc<Gateway>,
    pub(super) shard: Shard,
    pub(super) request: pb::ExportShardRequest,
}

impl Export {
    /// Fails if the caller would store the data of a cluster with policies without them.
    pub(super) fn check_caller(&self, uses_policies: bool) -> Result<(), Status> {
        if uses_policies && !self.request.keeps_policies {
            let text = "the cluster uses namespace policies, which this program would leave out of the \
                        backup: use the version of `tombolo` that the servers run";
            return Err(Reason::RequestInvalid.status(text, &[]));
        }
        Ok(())
    }

    /// Sends the data of the shard, until `send` returns false.
    pub(super) fn run(
        &self,
        pinned: &NamespaceSnapshots<'_>,
        pinned_catalog: &Namespaces,
        mut send: impl FnMut(Body) -> bool,
    ) -> Result<(), Status> {
        let (shard, system) = (&self.shard, Namespace::system());
        let region = shard.topology().region;
        let earlier = self.gateway.shards().catalog().current();
        let (catalog, namespaces, policies) = self.snapshot_catalog()?;
        let mut catalog = Some(catalog).filter(|it| !it.frontier().is_empty());
        let mut ids: BTreeSet<_> = shard.store().frontiers().into_keys().collect();
        ids.retain(|id| id.is_system());
        ids.extend(pinned.keys().chain(policies.namespaces.keys()));
        for id in ids {
            let listed = policies.namespaces.get(&id).map(|it| &it.policy);
            let known = if listed.is_some() { &namespaces } else { &earlier };
            let is_system = system.iter().find(|system| system.id == id);
            let existing = is_system.or_else(|| known.with_id(id).map(Arc::as_ref));
            let is_whole = pinned.get(&id).is_some_and(|pinned| pinned.is_held);
            let deleted = pinned_catalog.with_id(id).filter(|_| is_whole).map(Arc::as_ref);
            let Some(namespace) = existing.or(deleted) else { continue };
            let listed = listed.filter(|_| existing.is_some());
            let present = catalog.take_if(|_| id == NamespaceId::CATALOG);
            let present =
                present.or_else(|| is_system.map(|_| shard.store().namespace_snapshot(id)));
            let (snapshot, recorded, is_held) = match (&present, pinned.get(&id)) {
                (Some(snapshot), _) => (Some(snapshot), None, true),
                (None, Some(it)) => (Some(&it.snapshot), it.recorded.clone(), it.is_held),
                (None, None) => {
                    // If the children of a split shard lack the data, their own cuts say so.
                    let is_held = listed.is_some_and(|it| {
                        it.version.holds(region) || it.version.leavers.contains_key(&region)
                    });
                    (
                        None,
                        shard.store().policy(id).filter(|it| it.stage != Stage::Suspended),
                        is_held,
                    )
                }
            };
            let policy = match (listed, &recorded) {
                (Some(listed), Some(recorded)) if is_held => Some(listed.join(&recorded.policy)),
                (Some(listed), _) => Some(listed.clone()),
                (None, recorded) => recorded.as_ref().map(|it| it.policy.clone()),
            };
            // Version 0 only says that a shard was frozen.
            let mut policy = policy.filter(|it| !is_held || it.version.number > 0);
            if let Some(policy) = policy.as_mut().filter(|_| existing.is_some()) {
                use_listed_attachments(policy, listed);
            }
            self.check_caller(policies.is_in_use || policy.is_some())?;
            // Not the level at which this region writes: another one may have reached that first.
            let needed = shard.topology().levels.of(shard.topology().region);
            let head = pb::NamespaceCut {
                namespace_id: id.0,
                name: namespace.name.clone(),
                rule: u32::from(namespace.rule.to_byte()),
                policy: policy.map(|it| describe(shard.topology(), &it, is_held)),
                level: level::of_region(needed),
                ..Default::default()
            };
            let sent = match snapshot {
                _ if !is_held => send(Body::Cut(head)),
                Some(snapshot) => self.send_namespace(head, snapshot, &mut send)?,
                None => send(Body::Cut(empty_cut(head))),
            };
            if !sent {
                return Ok(());
            }
        }
        Ok(())
    }

    /// The last message, by which the caller tells a namespace without data from one that was deleted before the pin.
    pub(super) fn empty_namespaces(
        &self,
        pinned: &NamespaceSnapshots<'_>,
        pinned_catalog: &Namespaces,
    ) -> Option<pb::ExportShardResponse> {
        let ids = pinned_catalog.iter().map(|namespace| namespace.id);
        let empty_namespace_ids =
            ids.filter(|id| !pinned.contains_key(id)).map(|id| id.0).collect();
        self.request
            .lists_empty
            .then(|| pb::ExportShardResponse { empty_namespace_ids, ..Default::default() })
    }

    /// Sends a cut and its records. Returns false if the caller has gone.
    fn send_namespace(
        &self,
        head: pb::NamespaceCut,
        snapshot: &NamespaceSnapshot<'_>,
        send: &mut impl FnMut(Body) -> bool,
    ) -> Result<bool, Status> {
        let (shard, id) = (&self.shard, NamespaceId(head.namespace_id));
        if !snapshot.is_exact() {
            let text = format!("shard {} is still merging the result of a repair", shard.id());
            return Err(Reason::Overloaded.status(text, &[]));
        }
        if snapshot.integrity().loss.is_some() {
            return Err(self
                .gateway
                .status(tombolo_shard::ShardError::RecordsLost { shard: shard.id() }));
        }
        Ok(send(Body::Cut(cut(head, snapshot)))
            && send_items(snapshot, send)?
            && super::marks::export(&self.gateway, shard, id, send)?)
    }

    /// Fails if the replica has split, closed or found damage, so that what was sent may be incomplete.
    pub(super) fn finish(self) -> Result<(), Status> {
        let id = self.shard.id();
        if !self.request.catalog_only && self.shard.is_sealed() {
            return Err(self.gateway.routing.split_status(id));
        }
        self.shard.check_not_rebuilding().map_err(|error| self.gateway.status(error))?;
        self.shard.check_open().map_err(|_| {
            let text = format!("shard {id} has moved to another node during the export");
            Reason::NoLeader.in_shard(text, id)
        })
    }

    /// A snapshot of the catalog, which only its own shard has, and the namespaces and policies in it.
    fn snapshot_catalog(
        &self,
    ) -> Result<(NamespaceSnapshot<'_>, Arc<Namespaces>, Arc<PolicyView>), Status> {
        let (shards, policies) = (self.gateway.shards(), &self.shard.topology().policies);
        let stamps = |view: &PolicyView| -> Vec<_> {
            view.namespaces.iter().map(|(&id, it)| (id, it.policy.stamp())).collect()
        };
        for _ in 0..SNAPSHOT_ATTEMPTS {
            let before = policies.current();
            let snapshot = self.shard.store().namespace_snapshot(NamespaceId::CATALOG);
            shards.reload_catalog().map_err(|error| self.gateway.status(error))?;
            let (namespaces, after) = (shards.catalog().current(), policies.current());
            if stamps(&before) == stamps(&after) {
                return Ok((snapshot, namespaces, after));
            }
        }
        Err(changing())
    }
}

/// Replaces a schema or module that is newer than the snapshot of the catalog, which has `listed`: a restored
/// region would refuse all writes without the file. The backup then has the files that were in force when its
/// catalog was read, and neither kind says anything about stored values. No cluster sees this policy under its
/// stamp: a new one writes the next version, and a recovered region takes that of its peers.
fn use_listed_attachments(policy: &mut NamespacePolicy, listed: Option<&NamespacePolicy>) {
    let (settings, listed) = (&mut policy.version.settings, listed.map(|it| &it.version.settings));
    settings.schema = settings.schema.take().and_then(|_| listed?.schema.clone());
    settings.merge = settings.merge.take().and_then(|_| listed?.merge.clone());
}

pub(super) fn changing() -> Status {
    Reason::Overloaded.status("the policies of namespaces keep changing", &[])
}

fn cut(head: pb::NamespaceCut, snapshot: &NamespaceSnapshot<'_>) -> pb::NamespaceCut {
    pb::NamespaceCut {
        frontier: snapshot.frontier().to_bytes(),
        branches: encode(snapshot.branches()),
        tree: encode_tree(snapshot.tree()),
        ..head
    }
}

fn empty_cut(head: pb::NamespaceCut) -> pb::NamespaceCut {
    let (frontier, tree) = (VersionVector::new().to_bytes(), encode_tree(&Tree::default()));
    pb::NamespaceCut { frontier, tree, ..head }
}

fn encode_tree(tree: &Tree) -> Bytes {
    tree.nodes().into_iter().flat_map(u64::to_le_bytes).collect()
}

/// Sends the records with a value, the tombstones, and the ledger. Returns false if the caller has
/// gone.
fn send_items(
    snapshot: &NamespaceSnapshot<'_>,
    send: &mut impl FnMut(Body) -> bool,
) -> Result<bool, Status> {
    let nothing = VersionVector::new();
    let mut page = Page { items: pb::BackupItems::default(), bytes: 0, send };
    let mut add =
        |key, record: Record| page.add_record(RecordDiff::new(key, &record, &nothing).to_bytes());
    let records = snapshot.each_record(&mut add).and_then(|()| snapshot.each_tombstone(&mut add));
    records.map_err(|error| unreadable(&error))?;
    let nodes: Vec<u8> = (0..=u8::MAX).collect();
    let ledger = snapshot.each_missing_ledger_entry(&nothing, &nodes, |entry| {
        let encoded = entry.to_bytes();
        let is_open = page.make_room(encoded.len());
        page.items.ledger.push(encoded);
        is_open
    });
    ledger.map_err(|error| unreadable(&error))?;
    Ok(page.send_rest())
}

/// Records and ledger entries for one message.
struct Page<'a, F> {
    items: pb::BackupItems,
    bytes: usize,
    send: &'a mut F,
}

impl<F: FnMut(Body) -> bool> Page<'_, F> {
    fn add_record(&mut self, encoded: Bytes) -> bool {
        let is_open = self.make_room(encoded.len());
        self.items.records.push(encoded);
        is_open
    }

    /// Sends the present items if the next one would exceed the limit. Returns false if the caller has
    /// gone.
    fn make_room(&mut self, bytes: usize) -> bool {
        let has_room = self.bytes == 0 || self.bytes + bytes <= MESSAGE_BYTES_MAX;
        let is_open = has_room || self.send_rest();
        self.bytes += bytes;
        is_open
    }

    fn send_rest(&mut self) -> bool {
        self.bytes = 0;
        (self.send)(Body::Items(std::mem::take(&mut self.items)))
    }
}

fn unreadable(error: &StorageError) -> Status {
    Reason::Internal.status(format!("cannot read the data for the backup: {error}"), &[])
}
