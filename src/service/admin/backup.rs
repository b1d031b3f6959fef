//! `BackupService`: reads all data of a region for a backup, restores it in a new region, and records
//! when the last backup was made.
//!
//! An export reads the replica of one host, after it has caught up with the leader. An
//! import copies the data like a region that joins: it stages the records, then advances the
//! frontier and merges them.
//!
//! Invariants:
//! * Each namespace of a shard is exported at one moment.
//! * Exports with the pins of one `PinRegion` tear no commit over several shards (`cut`).
//! * A region imports only before it has data, and in an incarnation that has no writes in the backup.
//!   Its own writes never get the dots of those in the backup.
//! * Two backups are never mixed: keys that are deleted in one could return from the other.
//! * A region that has others takes no writes after the import, until it has been recovered and has
//!   copied what they have. The catalog comes only from them. No decision of the other regions uses the
//!   incarnation of the import, so it never runs at the same time as the copying.
//! * Regions in the catalog of the backup are not imported, nor their labels and progress: they belong to
//!   the old cluster.
//! * A shard that has split refuses users' data in both directions, so no caller takes it for empty.
//! * A namespace with a policy is imported only into a holder (`policy`).
//!
//! Not here: whether the other regions have given up writes of the backup. That is decided when the
//! region is recovered ([`tombolo_core::members::Handshake::abandoned_write`]).

mod changes;
mod cut;
mod export;
mod large_records;
mod marks;
mod origins;
mod policy;
mod received;
mod relay;
mod rounds;
mod snapshots;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use tokio::{runtime::Handle, sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tombolo_core::{
    Actor, HybridTime, MemberState, NamespaceId, Rule, ShardId, VersionVector,
    branch::Branches,
    catalog::{
        BackupReport, CompleteBackup, ContinuousBackup, FailedBackup, PolicyEntry as _, Region,
        RegionBackups, RegionLabels, VerifiedBackup,
    },
    codec::{Codec as _, Reader},
    command::{Advance, AdvanceOutcome, Stage, StartOver},
    ledger::LedgerEntry,
    level,
    policy::Progress,
    repair::RecordDiff,
};
use tombolo_edge::{
    ask::{Question, ask_all_shards, ask_shard},
    convert::{timestamp, timestamp_ms},
    gateway::{CallOptions, Gateway},
    hosts::Route,
    memory::Uncounted,
    methods::IMPORT_BYTES_MAX,
    reason::Reason,
    reply_limit::ReplyLimit,
    status::catalog_error_status,
};
use tombolo_proto::v1::{
    self as pb,
    backup_service_server::{BackupService, BackupServiceServer},
    record_backup_request::Report,
};
use tombolo_shard::{Consistency, IMPORT, NO_SOURCE, Shard, ShardError};
use tombolo_tasks::{Pace, spawn_low_priority};
use tonic::{Request, Response, Status};

pub use self::{
    changes::ReadChanges,
    cut::PinShard,
    origins::{AskOrigins, AwaitOrigins},
    received::{CheckPin, FindLaterParts},
    snapshots::BackupSnapshots,
};
use self::{
    export::Export,
    large_records::{check_no_large_records, divide, import_large_records},
    relay::Relay,
    snapshots::{NamespaceSnapshots, Pin},
};

/// Limit on the texts of a report, which every region stores.
const REPORT_CHARS_MAX: usize = 1000;
/// Messages that wait for the connection.
const MESSAGES_BUFFERED: usize = 4;
/// A node that is slower gets the next renewal of its pins.
const KEEP_TIMEOUT: Duration = Duration::from_secs(2);

type ExportStream = BoxStream<'static, Result<pb::ExportShardResponse, Status>>;

/// Implements `BackupService`.
pub struct BackupApi {
    gateway: Arc<Gateway>,
    snapshots: Arc<BackupSnapshots>,
}

impl BackupApi {
    /// The tonic service.
    pub fn service(
        gateway: Arc<Gateway>,
        snapshots: Arc<BackupSnapshots>,
    ) -> BackupServiceServer<Self> {
        let api = Self { gateway, snapshots };
        BackupServiceServer::new(api).max_decoding_message_size(IMPORT_BYTES_MAX)
    }

    /// Fails if the caller would count the ids of shards from 0, although they split.
    fn check_caller(&self, knows_splits: bool) -> Result<(), Status> {
        let founding = self.gateway.topology().tree().founding();
        if knows_splits || self.gateway.shards().wanted_count() == founding {
            return Ok(());
        }
        let text = "the cluster has split its shards, which this program cannot back up or restore: \
                    use the version of `tombolo` that the servers run";
        Err(Reason::RequestInvalid.status(text, &[]))
    }

    /// The pin that an export names, if this node has it.
    fn kept_pin(&self, id: ShardId, request: &pb::ExportShardRequest) -> Option<Arc<Pin>> {
        let wanted = request.pin?;
        self.snapshots.find(wanted.id, id).filter(|it| it.steps == Some(wanted.commit_steps))
    }

    /// The snapshots that an export reads: those that it names, or else new ones.
    async fn pin_for(
        &self,
        shard: &Shard,
        request: &pb::ExportShardRequest,
        deadline: Instant,
    ) -> Result<Arc<Pin>, Status> {
        let id = shard.id();
        if let Some(kept) = self.kept_pin(id, request) {
            return Ok(kept);
        }
        let pin =
            Pin::take(&self.gateway, shard, (!request.from_survivors).then_some(deadline)).await?;
        let is_equal = match request.pin {
            Some(lost) if pin.steps != Some(lost.commit_steps) => false,
            Some(pb::ShardPin { received_digest: Some(digest), .. }) => {
                received::has_digest(&self.snapshots, &pin, digest, deadline).await
            }
            Some(_) | None => true,
        };
        if !is_equal {
            let text = format!(
                "shard {id} has no snapshot for this backup, and may since have taken part in a commit over \
                 several shards"
            );
            return Err(Reason::PinLost.in_shard(text, id));
        }
        Ok(Arc::new(pin))
    }

    /// Begins to read this node's replica.
    async fn export(
        &self,
        shard: Shard,
        request: pb::ExportShardRequest,
        limit: ReplyLimit,
        call: &CallOptions,
    ) -> Result<ExportStream, Status> {
        let consistency =
            if request.from_survivors { Consistency::Local } else { Consistency::Linearizable };
        let namespace =
            if request.catalog_only { NamespaceId::CATALOG } else { NamespaceId::DEFAULT };
        catch_up(&self.gateway, &shard, namespace, &consistency, call.deadline).await?;
        if !request.from_survivors {
            self.gateway.refresh_catalog(call.deadline).await?;
        }
        self.check_caller(request.knows_splits)?;
        if request.catalog_only
            && !(shard.is_sealed() && shard.id() == shard.topology().catalog_shard())
        {
            let text = "`catalog_only` is for the catalog's shard after its split";
            return Err(Reason::RequestInvalid.status(text, &[]));
        }
        if !request.catalog_only && !request.from_survivors {
            await_policies(&shard, call.deadline).await;
        }
        let export = Export { gateway: Arc::clone(&self.gateway), shard, request };
        export.check_caller(export.shard.topology().policies.current().is_in_use)?;
        let pin = self.pin_for(&export.shard, &request, call.deadline).await?;
        let ((sender, messages), runtime) = (mpsc::channel(MESSAGES_BUFFERED), Handle::current());
        let (errors, catalog) = (sender.clone(), Arc::clone(&pin.catalog));
        let send_all = move |snapshots: &NamespaceSnapshots<'_>| {
            // A slow caller must not keep the files of a dropped replica.
            let deliver = |message| {
                runtime.block_on(async {
                    tokio::select! {
                        biased;
                        () = export.shard.closed() => false,
                        () = export.shard.sealed(), if !request.catalog_only => false,
                        sent = sender.send(Ok(message)) => sent.is_ok(),
                    }
                })
            };
            let mut pace = Pace::default();
            let result = export.run(snapshots, &catalog, |body| {
                pace.pause();
                limit.split_export(body).into_iter().all(&deliver)
            });
            if let Some(message) = export.empty_namespaces(snapshots, &catalog) {
                deliver(message);
            }
            export.finish().and(result)
        };
        let read = move || {
            let result = pin.read(send_all);
            drop(pin);
            if let Err(status) = result {
                let _ = errors.blocking_send(Err(status));
            }
        };
        // Clients' requests go first.
        spawn_low_priority("backup", read).map_err(|error| {
            Reason::Overloaded.status(format!("cannot start a thread: {error}"), &[])
        })?;
        Ok(ReceiverStream::new(messages).boxed())
    }

    /// Imports a message on the leader.
    async fn import(
        &self,
        shard: &Shard,
        request: &pb::ImportShardRequest,
        call: &CallOptions,
    ) -> Result<pb::ImportShardResponse, Status> {
        let failed = |error| self.gateway.status(error);
        if request.check_empty {
            if request.incarnation > 0 {
                return Err(
                    Reason::RequestInvalid.status("`check_empty` cannot have an incarnation", &[])
                );
            }
            self.check_unused(u32::MAX, call).await?;
        }
        let local = self.begin(shard, request, call).await?;
        if request.finish && request.incarnation > 0 {
            if request.cut.is_some() {
                return Err(Reason::RequestInvalid.status("`finish` cannot have a cut", &[]));
            }
            shard.restore().finish(local, call.deadline).await.map_err(failed)?;
            let topology = self.gateway.topology();
            if shard.id() == topology.catalog_shard() && topology.peers().is_empty() {
                let policies = &self.gateway.control().policies;
                policies.publish_restored_policies(call.deadline).await.map_err(failed)?;
            }
        }
        let (incarnation, restoring) = (local.incarnation, shard.restore().is_running());
        let level = level::of_region(shard.topology().levels.of(local.region));
        let response = pb::ImportShardResponse {
            incarnation,
            restoring,
            skipped: false,
            level,
            catalog_only: shard.is_sealed() && shard.id() == shard.topology().catalog_shard(),
        };
        let skipped = pb::ImportShardResponse { skipped: true, ..response };
        let cut = request.cut.as_ref().filter(|_| request.incarnation > 0);
        let Some(cut) = cut else { return Ok(response) };
        let namespace = NamespaceId(cut.namespace_id);
        if namespace.is_system() && !self.gateway.topology().peers().is_empty() {
            return Ok(skipped);
        }
        policy::check_level(shard, cut, level)?;
        let rule = u8::try_from(cut.rule).ok().and_then(Rule::from_byte);
        let rule = rule.ok_or_else(|| invalid("the conflict rule is unknown"))?;
        let check_not_overtaken = || {
            let catalog = self.gateway.shards().catalog_shard();
            if shard.actor() == local && !catalog.restore().is_overtaken() {
                return Ok(());
            }
            let text = "the recovery of this region has begun before the end of its restore";
            Err(Reason::RegionNotEmpty.status(text, &[]))
        };
        check_not_overtaken()?;
        if request.record_policy {
            let _lock = shard.restore().lock_imports().await;
            check_not_overtaken()?;
            policy::record(&self.gateway, shard, (cut, rule), request.rehome, call.deadline)
                .await?;
            return Ok(response);
        }
        shard.check_unsealed(namespace).map_err(failed)?;
        if !policy::admit(&self.gateway, shard, cut, call.deadline).await? {
            return Ok(skipped);
        }
        let source_frontier = VersionVector::from_bytes(cut.frontier.clone());
        let source_frontier = source_frontier.map_err(|it| invalid(&it.to_string()))?;
        if shard.frontier(namespace).covers_all(&source_frontier) {
            return Ok(skipped);
        }
        let is_beginning = request.items.is_none() && !request.complete;
        let items = request.items.clone().unwrap_or_default();
        let mut stage = Stage {
            namespace,
            local,
            source: if is_beginning { NO_SOURCE } else { IMPORT },
            time: shard.clock().now(),
            outdated_keys: Vec::new(),
            diffs: decode_records(namespace, items.records)?,
            ledger: decode(items.ledger, LedgerEntry::from_bytes)?,
        };
        stage.retain_owned(shard.store().position(), rule);
        if is_beginning {
            check_no_large_records(shard, &stage)?;
        }
        import_large_records(&self.gateway, shard, &mut stage, rule, call.deadline).await?;
        for part in divide(shard, stage) {
            if shard.stage(part, call.deadline).await.map_err(failed)?.is_none() {
                return Err(Reason::Overloaded.status("earlier data is still being merged", &[]));
            }
        }
        marks::import(&self.gateway, shard, namespace, items.marks).await?;
        if !request.complete {
            return Ok(response);
        }
        shard.restore().note_rule(namespace, rule, call.deadline).await.map_err(failed)?;
        let mut branches = Reader::new("branches", cut.branches.clone());
        let branches = Branches::decode(&mut branches).map_err(|it| invalid(&it.to_string()))?;
        // Fails if the namespace has data already.
        let since = VersionVector::new();
        let time = shard.clock().now();
        let advance = Advance {
            namespace,
            rule,
            local,
            source: IMPORT,
            time,
            since,
            source_frontier,
            branches,
            forgotten: tombolo_core::codec::Added(None),
        };
        let lock = shard.restore().lock_imports().await;
        let advanced = shard.execute_from_source(advance, call.deadline).await;
        drop(lock);
        match advanced.map_err(failed)? {
            AdvanceOutcome::Done(_) => {}
            outcome => {
                let text = format!(
                    "shard {} has data of another backup, or was changed during the import; begin \
                     again with empty data directories ({outcome:?})",
                    shard.id()
                );
                return Err(Reason::RegionNotEmpty.status(text, &[]));
            }
        }
        let folded = tokio::time::timeout_at(call.deadline, shard.wait_folded(namespace)).await;
        folded.map_err(|_| Reason::Deadline.status("the data is still being merged", &[]))?;
        Ok(response)
    }

    /// Begins the incarnation in which the shard is imported, unless it has begun or is 0. Returns the
    /// one in which the shard is.
    async fn begin(
        &self,
        shard: &Shard,
        request: &pb::ImportShardRequest,
        call: &CallOptions,
    ) -> Result<Actor, Status> {
        let (region, incarnation) = (self.gateway.topology().region, request.incarnation);
        let local = Actor { region, incarnation };
        self.gateway.read_latest(shard, NamespaceId::CATALOG, call.deadline).await?;
        if shard.id() != shard.topology().catalog_shard() {
            shard
                .check_unsealed(NamespaceId::DEFAULT)
                .map_err(|error| self.gateway.status(error))?;
        }
        let present = shard.own_member();
        if incarnation == 0 {
            return Ok(Actor { region, incarnation: present.incarnation });
        }
        let peers = self.gateway.topology().peers();
        if let Some(peer) = peers.first().filter(|_| present.state != MemberState::Joining) {
            let text = format!(
                "this region is {:?} and has others, such as `{}`: to restore a backup in it, start it \
                 with empty data directories and `join = true`, or, if all others are lost, without \
                 them in its configuration",
                present.state, peer.name
            );
            return Err(Reason::RegionNotEmpty.status(text, &[]));
        }
        if incarnation == present.incarnation {
            return Ok(local);
        }
        self.check_unused(incarnation, call).await?;
        let _lock = shard.restore().lock_imports().await;
        if request.await_finish {
            let announced = shard.restore().announce(incarnation, call.deadline).await;
            announced.map_err(|error| self.gateway.status(error))?;
        }
        let (known, members) = (BTreeMap::new(), shard.store().members());
        let start = StartOver { local, known, members };
        let started = shard.start_over(start, call.deadline).await;
        started.map_err(|error| self.gateway.status(error))?;
        Ok(local)
    }

    /// Fails if any shard has other data than that of the restore in this incarnation.
    async fn check_unused(&self, incarnation: u32, call: &CallOptions) -> Result<(), Status> {
        let answers = ask_all_shards(&self.gateway, &IsUsed { incarnation }, call.deadline).await;
        if let Some((used, _)) = answers.all()?.into_iter().find(|&(_, is_used)| is_used) {
            return Err(not_empty(used));
        }
        Ok(())
    }
}

/// Prepares a replica for a snapshot. Fails if the region does not have all data yet.
async fn catch_up(
    gateway: &Gateway,
    shard: &Shard,
    namespace: NamespaceId,
    consistency: &Consistency,
    deadline: Instant,
) -> Result<(), Status> {
    gateway.prepare_read(shard, namespace, consistency, deadline).await?;
    let member = shard.own_member();
    if member.state != MemberState::Active {
        return Err(gateway.status(ShardError::NotActive { shard: shard.id(), member }));
    }
    Ok(())
}

/// Until the shard has recorded a new namespace's policy, the namespace would count as missing.
async fn await_policies(shard: &Shard, deadline: Instant) {
    let policies = shard.topology().policies.current();
    for &namespace in policies.namespaces.keys() {
        shard.policies().settled_policy(namespace, deadline).await;
    }
}

/// Whether a shard has other data than that of the restore in this incarnation.
#[derive(Clone, prost::Message)]
pub struct IsUsed {
    #[prost(uint32, tag = "1")]
    incarnation: u32,
}

impl Question for IsUsed {
    const NAME: &'static str = "is used";
    const INCLUDES_CATALOG: bool = true;
    const ROUTE: Route = Route::Leader;
    type Answer = bool;
    type Context = Gateway;

    async fn answer(&self, _: &Gateway, shard: &Shard, _: Instant) -> Result<bool, Status> {
        let has_writes = shard.store().frontiers().iter().any(|(id, frontier)| {
            let mut actors = frontier.iter().map(|(actor, _)| actor);
            actors.any(|actor| !id.is_system() || actor.region != shard.topology().region)
        });
        let present = shard.own_member().incarnation;
        Ok(self.incarnation < present || (has_writes && present != self.incarnation))
    }
}

fn not_empty(shard: ShardId) -> Status {
    let text = format!(
        "shard {shard} has data: a backup can only be restored in a new region, or a namespace of it under \
         another name"
    );
    Reason::RegionNotEmpty.status(text, &[])
}

fn invalid(problem: &str) -> Status {
    Reason::RequestInvalid.status(format!("damaged backup: {problem}"), &[])
}

fn decode<T, E: ToString>(
    encoded: Vec<Bytes>,
    decode: impl Fn(Bytes) -> Result<T, E>,
) -> Result<Vec<T>, Status> {
    let decoded = encoded.into_iter().map(decode).collect::<Result<_, _>>();
    decoded.map_err(|error| invalid(&error.to_string()))
}

fn decode_records(namespace: NamespaceId, encoded: Vec<Bytes>) -> Result<Vec<RecordDiff>, Status> {
    let mut diffs = decode(encoded, RecordDiff::from_bytes)?;
    if namespace == NamespaceId::CATALOG {
        let of_regions =
            [Region::catalog_keys(), RegionLabels::catalog_keys(), Progress::all_catalog_keys()];
        diffs.retain(|diff| !of_regions.iter().any(|keys| keys.contains(&diff.key)));
    }
    Ok(diffs)
}

#[tombolo_proto::handlers]
impl BackupService for BackupApi {
    type ExportShardStream = ExportStream;

    async fn pin_region(
        &self,
        request: Request<pb::PinRegionRequest>,
    ) -> Result<Response<pb::PinRegionResponse>, Status> {
        let deadline = self.gateway.call_options(&request).deadline;
        cut::pin_region(&self.snapshots, deadline).await.map(Response::new)
    }

    async fn keep_pins(
        &self,
        request: Request<pb::KeepPinsRequest>,
    ) -> Result<Response<pb::KeepPinsResponse>, Status> {
        match *request.get_ref() {
            pb::KeepPinsRequest { id, release: true } => self.snapshots.release(id),
            pb::KeepPinsRequest { id, release: false } => self.snapshots.renew(id),
        }
        self.gateway.routing.call_other_nodes(&request, KEEP_TIMEOUT).await;
        Ok(Response::new(pb::KeepPinsResponse {}))
    }

    async fn export_shard(
        &self,
        request: Request<pb::ExportShardRequest>,
    ) -> Result<Response<Self::ExportShardStream>, Status> {
        let (call, limit) = (&self.gateway.call_options(&request), ReplyLimit::of(&request));
        let message = request.get_ref();
        self.check_caller(message.knows_splits)?;
        let id = self.gateway.routing.shard_of_number(message.shard.into())?;
        let relay = Relay { gateway: &self.gateway, shard: id, message, limit, call };
        let mut response = Response::new(if let Some(pin) = self.kept_pin(id, message) {
            self.export(pin.shard.clone(), *message, limit, call).await?
        } else if let Some(messages) = relay.to_pin().await {
            messages
        } else if let Some(shard) = self.gateway.routing.local_for(id, call) {
            self.export(shard, *message, limit, call).await?
        } else {
            relay.to_any_host().await?
        });
        // A backup reads nothing while it stores a part, and cannot resume.
        response.extensions_mut().insert(Uncounted);
        Ok(response)
    }

    async fn export_changes(
        &self,
        request: Request<pb::ExportChangesRequest>,
    ) -> Result<Response<pb::ExportChangesResponse>, Status> {
        let (deadline, request) =
            (self.gateway.call_options(&request).deadline, request.into_inner());
        let id = self.gateway.routing.shard_of_number(request.shard.into())?;
        ask_shard(&self.snapshots.regions, id, &ReadChanges { request }, deadline)
            .await
            .map(Response::new)
    }

    async fn import_shard(
        &self,
        request: Request<pb::ImportShardRequest>,
    ) -> Result<Response<pb::ImportShardResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.get_ref();
        self.check_caller(message.knows_splits)?;
        let id = self.gateway.routing.shard_of_number(message.shard.into())?;
        let Some(shard) = self.gateway.routing.local_for(id, call) else {
            let reply = self.gateway.routing.forward_to_host(id, call, message).await?;
            return Ok(Response::new(reply));
        };
        let local = || self.import(&shard, message, call);
        self.gateway.routing.forward(&shard, call, message, local).await.map(Response::new)
    }

    async fn record_backup(
        &self,
        request: Request<pb::RecordBackupRequest>,
    ) -> Result<Response<pb::RecordBackupResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let (message, shards) = (request.get_ref(), self.gateway.shards());
        let report = message.report.clone().ok_or_else(|| {
            Reason::RequestInvalid.status("the request has no report of a backup", &[])
        })?;
        let local = || async {
            let report = decode_report(report.clone(), shards.clock().now());
            let recorded = self.gateway.catalog().record_backup(&report, call.deadline).await;
            let recorded = recorded.map(|()| pb::RecordBackupResponse {});
            recorded.map_err(|error| catalog_error_status(self.gateway.topology(), error))
        };
        self.gateway.routing.on_catalog_leader(call, message, local).await.map(Response::new)
    }
}

/// The report as the region stores it at `now`. A clock that is ahead must not make a backup appear
/// newer than it is.
fn decode_report(report: Report, now: HybridTime) -> BackupReport {
    let text = |text: String| text.chars().take(REPORT_CHARS_MAX).collect();
    let past = |time: Option<_>| {
        time.and_then(timestamp_ms).and_then(|ms| HybridTime::new(ms, 0)).unwrap_or(now).min(now)
    };
    match report {
        Report::Continuous(it) => {
            BackupReport::Continuous((!it.place.is_empty()).then(|| ContinuousBackup {
                place: text(it.place),
                archived: past(it.archive_time),
                restorable: past(it.restorable_time),
            }))
        }
        Report::Complete(it) => {
            let begun = past(it.begin_time);
            BackupReport::Complete(CompleteBackup {
                name: text(it.name),
                place: text(it.place),
                begun,
                records: it.records,
                bytes: it.bytes,
            })
        }
        Report::Verified(it) => BackupReport::Verified(VerifiedBackup {
            name: text(it.name),
            place: text(it.place),
            time: now,
        }),
        Report::Failed(it) => BackupReport::Failed(FailedBackup {
            place: text(it.place),
            time: now,
            problem: text(it.problem),
        }),
    }
}

pub(crate) fn encode_backups(backups: RegionBackups) -> pb::RegionBackups {
    let RegionBackups { region: _, complete, verified, failed, continuous } = backups;
    pb::RegionBackups {
        continuous: continuous.map(|it| pb::ContinuousBackup {
            place: it.place,
            archive_time: Some(timestamp(it.archived)),
            restorable_time: Some(timestamp(it.restorable)),
        }),
        complete: complete.map(|it| pb::CompleteBackup {
            name: it.name,
            place: it.place,
            begin_time: Some(timestamp(it.begun)),
            records: it.records,
            bytes: it.bytes,
        }),
        verified: verified.map(|it| pb::VerifiedBackup {
            name: it.name,
            place: it.place,
            verify_time: Some(timestamp(it.time)),
        }),
        failed: failed.map(|it| pb::FailedBackup {
            place: it.place,
            fail_time: Some(timestamp(it.time)),
            problem: it.problem,
        }),
    }
}
