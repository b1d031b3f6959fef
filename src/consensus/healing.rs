//! Heals a replica whose data has a [`Finding`], while the node runs.
//!
//! From the finding on, the replica serves nothing and applies nothing. It still votes and stores entries. It may even
//! lead, because a sound replica with a shorter log cannot, but it hands over as soon as one can. The first way that
//! works is taken:
//! 1. A snapshot of a sound replica replaces the data.
//! 2. The damaged leaves are mended with the records of other damaged replicas.
//! 3. No voter can do either. The one with the best data records what it has lost, and the others copy it.
//!
//! Afterwards it applies the entries that it has withheld.
//!
//! Invariants:
//! * Data is replaced only by a copy that has passed its audit, and is not older.
//! * No loss is recorded while a voter is silent, because it may have the records.
//!
//! Not here: damaged files ([`crate::rebuild`]), and regaining records from other regions (`tombolo-replication`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering::SeqCst};
use std::time::Duration;

use futures::future::try_join_all;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tombolo_core::{NamespaceId, NodeId, Record};
use tombolo_proto::internal::v1::{self as pb, ReplicaState};
use tombolo_storage::{Diagnosis, Finding, LeafRecords, Position, ShardStore};
use tombolo_tasks::Failure;
use tonic::Status;

use crate::checks::ask;
use crate::group::{Group, SILENCE_MAX};
use crate::network::snapshot::{Partial, blocking};
use crate::types::log_id_from_position;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// After this time without a snapshot, leaves are mended although a sound replica exists. The disk may be full.
const SNAPSHOT_PATIENCE: Duration = Duration::from_secs(30);
/// How long a received snapshot waits for the log.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

type Answers = BTreeMap<u64, pb::CompareReplicaResponse>;

/// The state of one replica's healing.
#[derive(Default)]
pub(crate) struct Healing {
    /// The last entry that openraft takes for applied. Locked while the data changes.
    pub(crate) handed: Mutex<u64>,
    /// Whether some of these entries were withheld.
    pub(crate) is_behind: AtomicBool,
    /// The [`ReplicaState`] from which it cannot heal by itself; 0 while it still tries.
    final_state: AtomicI32,
}

impl Healing {
    /// Whether entries must be withheld.
    pub(crate) fn is_running(&self, data: &ShardStore) -> bool {
        data.has_finding() || self.is_behind.load(SeqCst)
    }

    pub(crate) fn set_final_state(&self, state: ReplicaState) {
        self.final_state.store(state.into(), SeqCst);
    }
}

pub(crate) fn state_of(group: &Group) -> ReplicaState {
    let replica = group.replica();
    if !replica.lacks_data() {
        return if replica.data.applied().is_some() {
            ReplicaState::Sound
        } else {
            ReplicaState::Lacking
        };
    }
    let state = ReplicaState::try_from(replica.healing.final_state.load(SeqCst));
    state.unwrap_or_default().max(ReplicaState::Healing)
}

/// Answers a replica that mends a leaf.
pub(crate) async fn read_leaf(
    data: ShardStore,
    request: pb::ReadLeafRequest,
) -> Result<pb::ReadLeafResponse, Status> {
    let leaf = u16::try_from(request.leaf)
        .map_err(|_| Status::invalid_argument("the number of the leaf is out of range"))?;
    let found = blocking(move || data.leaf_records(NamespaceId(request.namespace), leaf)).await?;
    let (keys, records) = found.into_iter().map(|(key, record)| (key, record.to_bytes())).unzip();
    Ok(pb::ReadLeafResponse { keys, records })
}

/// Heals each finding of a replica, until it stops.
pub(crate) async fn run(group: Group) {
    if !group.wait_until_restored().await {
        return;
    }
    let (replica, mut findings) = (group.replica(), group.store().watch_finding());
    loop {
        replica.healing.set_final_state(ReplicaState::Unspecified);
        while !replica.healing.is_running(&replica.data) {
            if findings.changed().await.is_err() {
                return;
            }
        }
        let mut healer = Healer {
            group: &group,
            began: Instant::now(),
            diagnosis: None,
            asked: None,
            concluded: None,
        };
        let mut worker = group.tasks().worker("healing").every(RETRY_INTERVAL);
        while let Some(pass) = worker.next_pass().await {
            match healer.step().await {
                Ok(true) => break,
                Ok(false) => {}
                // The status already reports the finding.
                Err(status) => {
                    let failure = Failure::new(status.message()).expected_if(true);
                    pass.fail_in(group.shard(), "heal the data", &failure);
                }
            }
        }
        tracing::info!(shard = %group.shard(), "the damaged replica is healed");
    }
}

/// The healing of one finding.
struct Healer<'a> {
    group: &'a Group,
    began: Instant,
    diagnosis: Option<Diagnosis>,
    /// The replicas with whose records the leaves were last mended.
    asked: Option<BTreeSet<u64>>,
    /// The finding that mending has last ended, and the entry that was applied then.
    concluded: Option<(Finding, Option<Position>)>,
}

impl Healer<'_> {
    /// Returns whether the replica is healed.
    async fn step(&mut self) -> Result<bool, Status> {
        let (group, replica) = (self.group, self.group.replica());
        if let Some(finding) = replica.data.finding() {
            replica.snapshots.withhold(true);
            let data = replica.data.clone();
            blocking(move || data.save_finding()).await?;
            self.replace_or_mend(&finding).await?;
        }
        if replica.data.has_finding() {
            return Ok(false);
        }
        replica.healing.set_final_state(ReplicaState::Unspecified);
        (self.diagnosis, self.asked) = (None, None);
        replica.snapshots.clear();
        replica.snapshots.withhold(false);
        replica.checks.reset();
        if let Err(error) = replica.apply_withheld().await {
            group.fail(format!("applying the log of the healed shard {}: {error}", group.shard()));
        }
        Ok(!replica.healing.is_running(&replica.data))
    }

    async fn replace_or_mend(&mut self, finding: &Finding) -> Result<(), Status> {
        let (group, own) = (self.group, self.group.node().0);
        let voters = BTreeSet::from_iter(group.latest_members().voter_ids());
        let mut answers = ask(group, BTreeSet::from_iter(group.members()), false).await;
        // One that lags behind this replica's log cannot catch up: only a sound leader sends snapshots.
        let purged = group.replica().purged().map_or(0, |it| it.index);
        for answer in
            answers.values_mut().filter(|it| it.state() == ReplicaState::Sound && it.last < purged)
        {
            answer.set_state(ReplicaState::Lacking);
        }
        // Nodes that have not answered are asked last.
        let is_source =
            |node: &u64| answers.get(node).is_none_or(|it| it.state() == ReplicaState::Sound);
        let mut sources =
            Vec::from_iter(voters.iter().chain(answers.keys()).copied().filter(is_source));
        sources.retain(|node| *node != own);
        sources.sort_by_key(|node| {
            Reverse((answers.get(node).map(|it| (it.is_checked, it.applied)), *node))
        });
        sources.dedup();
        let successors = sources.iter().filter(|it| voters.contains(it)).map(|it| NodeId(*it));
        let successors = BTreeSet::from_iter(successors);
        if !successors.is_empty() {
            group.transfer_leadership_to(&successors, SILENCE_MAX / 2).await;
        }
        let mut result = Ok(());
        for &node in &sources {
            let Err(status) = self.replace_from(node).await else { return Ok(()) };
            result =
                result.and(Err(Status::unavailable(format!("node {node}: {}", status.message()))));
        }
        if self.began.elapsed() < SNAPSHOT_PATIENCE
            && sources.iter().any(|it| answers.contains_key(it))
        {
            return result;
        }
        if self.concluded == Some((finding.clone(), group.store().applied())) {
            return result
                .and(Err(Status::unavailable("only the data of another replica can mend it")));
        }
        let diagnosis = self.mend(&answers).await?;
        let state = match diagnosis.is_whole() {
            true if !finding.is_outvoted => return self.conclude(diagnosis).await,
            true => ReplicaState::Outvoted,
            false if diagnosis.is_unverifiable => ReplicaState::Unverifiable,
            false => ReplicaState::Incomplete,
        };
        // The others rely on the state, so it must not precede an attempt with their records.
        let has_asked_all = voters.iter().all(|it| answers.contains_key(it));
        group.replica().healing.set_final_state(if has_asked_all {
            state
        } else {
            ReplicaState::Unspecified
        });
        // The answers are from before the attempt, so the choice needs another round.
        if answers.get(&own).is_none_or(|it| it.state() != state)
            || !is_chosen(own, &voters, &answers)
        {
            return result
                .and(Err(Status::unavailable("no replica that responds has the missing records")));
        }
        if !diagnosis.is_whole() {
            let leaves = diagnosis.leaves.len();
            tracing::error!(shard = %group.shard(), leaves, "no node of this region has the damaged records");
        }
        self.conclude(diagnosis).await
    }

    async fn replace_from(&self, node: u64) -> Result<(), Status> {
        let group = self.group;
        let replica = group.replica();
        if !replica.incoming.release().await {
            return Err(Status::unavailable("the leader is sending a snapshot"));
        }
        let applied = replica
            .data
            .applied()
            .ok_or_else(|| Status::internal("the replica has applied no entry"))?;
        let begins = log_id_from_position(applied);
        let mut partial = Partial::resume(&replica.data).await?;
        let copy = group.transport().fetch_snapshot(node, group, &begins, &mut partial).await?;
        let (end, deadline) =
            (copy.position().map_or(0, |it| it.index), Instant::now() + LOG_TIMEOUT);
        let handed = loop {
            let handed = replica.healing.handed.lock().await;
            let applied = replica.data.applied().map_or(0, |it| it.index);
            // openraft must know that the copy's entries are committed, or it could purge too much.
            if (applied..=applied.max(*handed)).contains(&end) {
                break handed;
            } else if end < applied || deadline <= Instant::now() {
                return Err(Status::unavailable("its data does not fit the log of this node"));
            }
            drop(handed);
            replica.commits.expect();
            tokio::time::sleep(RETRY_INTERVAL / 5).await;
        };
        // After a crash, the log must not lack entries that the data has.
        crate::log_store::until_synced(group.log()).await?;
        let data = replica.data.clone();
        blocking(move || data.install(copy)).await?;
        drop(handed);
        tracing::info!(shard = %group.shard(), node, "replaced the damaged data with that of another node");
        Ok(())
    }

    /// Mends what the replicas that have answered can supply, unless they were asked already.
    async fn mend(&mut self, answers: &Answers) -> Result<Diagnosis, Status> {
        let (group, data) = (self.group, self.group.store().clone());
        // A run that began before the finding must have ended.
        drop(group.replica().healing.handed.lock().await);
        let diagnosis = match &mut self.diagnosis {
            Some(diagnosis) => diagnosis,
            none => none.insert(blocking(move || data.diagnose()).await?),
        };
        let has_data = |(node, it): (&u64, &pb::CompareReplicaResponse)| {
            (*node != group.node().0 && it.applied > 0).then_some(*node)
        };
        let nodes = BTreeSet::from_iter(answers.iter().filter_map(has_data));
        if self.asked.as_ref().is_none_or(|asked| !nodes.is_subset(asked)) {
            for place in diagnosis.mendable() {
                let copies =
                    try_join_all(nodes.iter().map(|&node| copy_of(group, node, place))).await?;
                let data = group.store().clone();
                if blocking(move || data.mend_leaf(place, copies)).await? {
                    diagnosis.leaves.remove(&place);
                }
            }
            self.asked = Some(nodes);
        }
        Ok(diagnosis.clone())
    }

    async fn conclude(&mut self, diagnosis: Diagnosis) -> Result<(), Status> {
        self.concluded = self.group.store().finding().map(|it| (it, self.group.store().applied()));
        let (_handed, data) =
            (self.group.replica().healing.handed.lock().await, self.group.store().clone());
        blocking(move || data.conclude(&diagnosis)).await.inspect_err(|_| self.concluded = None)
    }
}

async fn copy_of(
    group: &Group,
    node: u64,
    place: (NamespaceId, u16),
) -> Result<LeafRecords, Status> {
    let pb::ReadLeafResponse { keys, records } =
        group.transport().read_leaf(node, group.shard(), place).await?;
    Ok(keys
        .into_iter()
        .zip(records)
        .filter_map(|(key, it)| Some((key, Record::from_bytes(it).ok()?)))
        .collect())
}

/// Whether no voter can heal, and this one has the best data. Of several that cannot tell what they lack, each may
/// have the last copy of some records, so an operator must choose.
fn is_chosen(own: u64, voters: &BTreeSet<u64>, answers: &Answers) -> bool {
    let rank = |node: &u64| {
        let answer = answers.get(node).filter(|it| ReplicaState::Lacking <= it.state())?;
        Some((answer.state(), answer.applied, Reverse(*node)))
    };
    let Some(mut ranks) = voters.iter().map(rank).collect::<Option<Vec<_>>>() else { return false };
    ranks.sort_unstable();
    match ranks[..] {
        [.., (ReplicaState::Unverifiable, ..), (ReplicaState::Unverifiable, ..)] | [] => false,
        [.., (_, _, best)] => best.0 == own,
    }
}
