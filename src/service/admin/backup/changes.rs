//! Reads a shard's change log for a continuous backup, or for an undo.
//!
//! Invariants:
//! * The changes continue the caller's cursor without a gap, and in the same history. Otherwise the call fails.
//! * A change follows those that it depends on, so every cursor is causally closed.
//! * The region keeps only its change log for the caller, and only if the caller names itself.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;
use tombolo_core::{
    Actor, Dot, MemberState, NamespaceId, VersionVector, branch::Branches, catalog::Namespace,
    erasure::Erased, readers::ReadWrites,
};
use tombolo_edge::{
    ask::{Question, encode},
    gateway::Gateway,
    hosts::Route,
    readers::{check_reader_name, register},
    reason::Reason,
};
use tombolo_peers::regions::RegionCalls;
use tombolo_proto::v1 as pb;
use tombolo_shard::{Consistency, Shard, ShardError, release_readers};
use tombolo_storage::{StorageError, StoredChange};
use tombolo_tasks::blocking;
use tonic::Status;

use super::{await_policies, catch_up};

/// Of one response, unless it has only one change.
const RESPONSE_BYTES: usize = 2 << 20;
/// Of one read of an actor's log.
const READ_BYTES: usize = 256 << 10;
/// How long a call waits for the writes in its marks, which are usually on their way.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The names of watchers begin with a number instead.
const READER_PREFIX: &str = "backup/";
/// A follower asks every few seconds, and its position is stored only this often.
const REGISTRATION_PAUSE: Duration = Duration::from_secs(10);

#[derive(Clone, prost::Message)]
pub struct ReadChanges {
    #[prost(message, required, tag = "1")]
    pub(super) request: pb::ExportChangesRequest,
}

impl Question for ReadChanges {
    const NAME: &'static str = "read changes for a backup";
    const ROUTE: Route = Route::Leader;
    type Answer = pb::ExportChangesResponse;
    type Context = RegionCalls;

    fn includes_catalog(&self) -> bool {
        self.request.namespace_id.is_none()
    }

    async fn answer(
        &self,
        regions: &RegionCalls,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Self::Answer, Status> {
        let (gateway, request) = (regions.gateway(), self.request.clone());
        let mut response = pb::ExportChangesResponse {
            shard: request.shard,
            catalog_only: shard.is_sealed(),
            ..Default::default()
        };
        let any = if response.catalog_only { NamespaceId::CATALOG } else { NamespaceId::DEFAULT };
        catch_up(gateway, shard, any, &Consistency::Linearizable, deadline).await?;
        if request.release_readers {
            let released = release_readers(shard, READER_PREFIX, deadline).await;
            released.map_err(|error| gateway.status(error))?;
        } else if !request.reader.is_empty() {
            keep_changes(gateway, shard, &request, deadline).await?;
        }
        if request.with_marks {
            response.marks = Box::pin(await_marks(regions, shard, &request, deadline)).await?;
            let known = gateway.topology().regions();
            let present =
                known.iter().filter(|region| region.member().state != MemberState::Removed);
            response.regions =
                present.map(|region| (region.id.0.into(), region.name.clone())).collect();
        }
        gateway.refresh_catalog(deadline).await?;
        if !response.catalog_only {
            await_policies(shard, deadline).await;
        }
        let (namespaces, ended) = select_namespaces(gateway, shard, &request);
        response.ended_namespace_ids = ended;
        let (was_sealed, replica) = (response.catalog_only, shard.clone());
        let read = blocking(move || read_logs(&replica, &namespaces, &request, response)).await;
        if shard.is_sealed() && !was_sealed {
            return Err(gateway.routing.split_status(shard.id()));
        }
        shard.check_not_rebuilding().map_err(|error| gateway.status(error))?;
        read.map_err(|failure| failure.status(gateway, shard))
    }
}

/// Registers the caller at its cursors.
async fn keep_changes(
    gateway: &Gateway,
    shard: &Shard,
    request: &pb::ExportChangesRequest,
    deadline: Instant,
) -> Result<(), Status> {
    check_reader_name(&request.reader)?;
    let mut positions = if request.from_now { shard.store().frontiers() } else { BTreeMap::new() };
    for (&id, cursor) in &request.cursors {
        let (frontier, _) = decode_cursor(cursor)
            .ok_or_else(|| ReadFailure::InvalidCursor.status(gateway, shard))?;
        positions.entry(NamespaceId(id)).or_insert(frontier);
    }
    let read =
        ReadWrites { positions, reads_all: request.namespace_id.is_none(), ..Default::default() };
    // A new chain must not rely on the position of the last one.
    let pause = if request.from_now { Duration::ZERO } else { REGISTRATION_PAUSE };
    let name = format!("{READER_PREFIX}{}", request.reader);
    // The backup must go on. It notices by itself if the log is trimmed too far.
    if let Err(status) = register(gateway, shard, &name, Some(read), pause, deadline).await {
        tombolo_log::warn!(shard = %shard.id(), "cannot keep the change log for a backup: {}", status.message());
    }
    Ok(())
}

/// Reads the marks of all regions, and waits a moment for their writes.
async fn await_marks(
    regions: &RegionCalls,
    shard: &Shard,
    request: &pb::ExportChangesRequest,
    deadline: Instant,
) -> Result<Vec<pb::OriginMark>, Status> {
    let gateway = regions.gateway();
    let mut marks =
        regions.read_marks(shard, request.namespace_id.map(NamespaceId), deadline).await?;
    // A region that recovers keeps writes that no other region may have. An undo also waits for a holder that joins,
    // because it accepts writes before this region hears that it is active.
    let (members, topology) = (shard.store().members(), shard.topology());
    let counted = request.namespace_id.map(|id| shard.holders().counted(NamespaceId(id)));
    for peer in topology.peers().iter() {
        let (region, state) = (peer.id.0.into(), members.get(peer.id).state);
        let is_awaited = match &counted {
            Some(counted) => counted.contains(&peer.id) && !state.is_excluded(),
            None => matches!(state, MemberState::Recovering | MemberState::Regressed),
        };
        if is_awaited && marks.iter().all(|mark| mark.region != region) {
            let problem = "it is not active".to_owned();
            marks.push(pb::OriginMark { region, problem, ..Default::default() });
        }
    }
    let (catalog, until) =
        (gateway.shards().catalog().current(), deadline.min(Instant::now() + ARRIVAL_TIMEOUT));
    let is_unknown =
        |&id: &u32| !NamespaceId(id).is_system() && catalog.with_id(NamespaceId(id)).is_none();
    if marks.iter().any(|mark| mark.frontiers.keys().any(is_unknown)) {
        // The writes of a deleted namespace never arrive. Those of a namespace that is unknown here still do.
        let deleted =
            gateway.shards().deleted_namespaces().await.map_err(|error| gateway.status(error))?;
        for mark in &mut marks {
            mark.frontiers.retain(|&id, _| !deleted.contains(&NamespaceId(id)));
        }
    }
    for (&id, writes) in marks.iter().flat_map(|mark| &mark.frontiers) {
        let writes = VersionVector::from_bytes(writes.clone()).unwrap_or_default();
        if !shard.frontier(NamespaceId(id)).covers_all(&writes)
            && shard.wait_applied(NamespaceId(id), &writes, until).await.is_err()
        {
            break;
        }
    }
    Ok(marks)
}

/// The namespaces that can be read now, and the ids of those that the caller has read, and that the region has given up.
fn select_namespaces(
    gateway: &Gateway,
    shard: &Shard,
    request: &pb::ExportChangesRequest,
) -> (Vec<Namespace>, Vec<u32>) {
    let (catalog, topology) = (gateway.shards().catalog().current(), gateway.topology());
    let system = Namespace::system().into_iter().filter(|_| shard.id() == topology.catalog_shard());
    let of_users = catalog
        .iter()
        .filter(|namespace| !shard.is_sealed() && shard.policies().holds(namespace.id));
    let mut readable =
        Vec::from_iter(system.chain(of_users.map(|namespace| Namespace::clone(namespace))));
    readable.retain(|namespace| request.namespace_id.is_none_or(|only| only == namespace.id.0));
    let has_ended = |id: NamespaceId| {
        let has_left = topology
            .policies
            .of(id)
            .is_some_and(|listed| !listed.policy.version.holds(topology.region));
        !id.is_system()
            && (catalog.with_id(id).is_none() || (has_left && !shard.policies().holds(id)))
    };
    (readable, request.cursors.keys().copied().filter(|&id| has_ended(NamespaceId(id))).collect())
}

enum ReadFailure {
    InvalidCursor,
    /// With the name of the namespace, and the reason.
    Missing(String, &'static str),
    Shard(ShardError),
}

impl ReadFailure {
    fn status(self, gateway: &Gateway, shard: &Shard) -> Status {
        match self {
            Self::InvalidCursor => Reason::RequestInvalid.status("a cursor cannot be read", &[]),
            Self::Missing(name, reason) => {
                let id = shard.id();
                let text = format!(
                    "shard {id} lacks the next changes of namespace `{name}`, because {reason}"
                );
                Reason::ChangesMissing
                    .status(text, &[("namespace", name), ("shard", id.to_string())])
            }
            Self::Shard(error) => gateway.status(error),
        }
    }
}

/// Adds the next changes to a response. Blocks on the disk.
fn read_logs(
    shard: &Shard,
    namespaces: &[Namespace],
    request: &pb::ExportChangesRequest,
    mut response: pb::ExportChangesResponse,
) -> Result<pb::ExportChangesResponse, ReadFailure> {
    let mut room = RESPONSE_BYTES;
    for namespace in namespaces {
        let (id, known) = (namespace.id, request.cursors.get(&namespace.id.0));
        let (frontier, branches) = (shard.frontier(id), shard.store().branches(id));
        let missing = |reason| ReadFailure::Missing(namespace.name.clone(), reason);
        let (before, theirs) = known
            .map_or(Some(Default::default()), decode_cursor)
            .ok_or(ReadFailure::InvalidCursor)?;
        let has_forked =
            before.iter().any(|(actor, seq)| branches.fork(&theirs, actor, seq, seq).is_some());
        let mut cursor = if request.from_now { frontier.clone() } else { before.clone() };
        let changes =
            match has_forked || !frontier.covers_all(&cursor) {
                true => Err(missing("the region has gone back to an earlier state")),
                false => read_log(shard, id, &mut cursor, &frontier, &mut room).map_err(|error| {
                    match error {
                        StorageError::Trimmed { .. } => {
                            missing("its change log was trimmed, an erasure has removed their keys, or a repair has brought them")
                        }
                        error => ReadFailure::Shard(error.into()),
                    }
                }),
            };
        // Its data may have been erased during the read. The next call reports that.
        if !shard.policies().holds(id) {
            continue;
        }
        let changes = changes?;
        response.more |= cursor != frontier;
        if known.is_none() || cursor != before {
            response.namespaces.push(pb::NamespaceChanges {
                namespace_id: id.0,
                name: namespace.name.clone(),
                rule: namespace.rule.to_byte().into(),
                changes,
                cursor: Some(encode_cursor(&cursor, &branches)),
            });
        }
    }
    Ok(pb::ExportChangesResponse { hybrid_time: shard.clock().now().to_bits(), ..response })
}

/// Merges the logs of all actors from `cursor` to `frontier`, as far as there is room.
fn read_log(
    shard: &Shard,
    namespace: NamespaceId,
    cursor: &mut VersionVector,
    frontier: &VersionVector,
    room: &mut usize,
) -> Result<Vec<bytes::Bytes>, StorageError> {
    let (mut found, mut logs) = (Vec::new(), BTreeMap::<Actor, VecDeque<StoredChange>>::new());
    while *room > 0 {
        let unread =
            Vec::from_iter(frontier.iter().filter(|&(actor, seq)| cursor.get(actor) < seq));
        for &(actor, _) in &unread {
            let log = logs.entry(actor).or_default();
            if log.is_empty() {
                let from = Dot { actor, seq: cursor.get(actor) + 1 };
                log.extend(shard.store().changes_without(
                    Some(Erased::Values),
                    namespace,
                    from,
                    READ_BYTES,
                )?);
            }
        }
        // A change has seen more events than each change that it depends on.
        let seen = |actor: &Actor| {
            Some(logs.get(actor)?.front()?.decoded.depends_on.events_beyond(&VersionVector::new()))
        };
        let next = unread
            .iter()
            .map(|(actor, _)| actor)
            .min_by_key(|actor| seen(actor).unwrap_or(u64::MAX));
        let Some(change) = next.and_then(|actor| logs.get_mut(actor)?.pop_front()) else { break };
        cursor.add(change.decoded.last());
        *room = room.saturating_sub(change.bytes.len());
        found.push(change.bytes);
    }
    Ok(found)
}

fn decode_cursor(cursor: &pb::ChangeCursor) -> Option<(VersionVector, Branches)> {
    let frontier = VersionVector::from_bytes(cursor.frontier.clone()).ok()?;
    // A namespace without writes has no branches in a backup.
    let branches = if frontier.is_empty() {
        Branches::default()
    } else {
        tombolo_edge::ask::decode(&cursor.branches).ok()?
    };
    Some((frontier, branches))
}

/// The branch of each actor's last write tells whether a later call reads the same history.
fn encode_cursor(frontier: &VersionVector, known: &Branches) -> pb::ChangeCursor {
    let mut last = Branches::default();
    for (actor, seq) in frontier.iter() {
        known.at(Dot { actor, seq }).into_iter().for_each(|branch| last.add(actor, branch));
    }
    pb::ChangeCursor { frontier: frontier.to_bytes(), branches: encode(&last) }
}
