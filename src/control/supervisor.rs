//! Opens the replicas that the roster gives to this node, and drops those that have moved away or split.
//!
//! The supervisor stores nothing: after a crash, the data, the log and the drop mark show what is left to
//! do. `docs/internals/placement.md` explains the steps.
//!
//! Invariants:
//! * The roster alone never justifies a drop, because a crash can make it older. The shard's leader must
//!   confirm that this node is not a member, after the replica has stopped. A stopped one is never promoted.
//! * A replica with data stays open while no leader answers: the group may need its vote.
//! * A replaced parent is the exception to both: it never returns, and its group may be gone.
//!
//! Not here: the work of a replica (`tombolo-shard`), and purging dropped data from files (`tombolo-upkeep`).

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use futures::future::{BoxFuture, try_join, try_join_all};
use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;
use tombolo_consensus::{Consensus, LeaderAnswer, StartError};
use tombolo_core::ShardId;
use tombolo_shard::{Role, Shard, Shards};
use tombolo_storage::Store;
use tombolo_tasks::{Failure, Pass};

use crate::split::{SplitStep, Splits, Splitter};

/// The time between two questions to a shard's leader.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// The time until a drop that has failed is repeated.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);

/// The time between two looks at a replica that gets no entries because the disk is nearly full.
const ROOM_INTERVAL: Duration = Duration::from_secs(5);
const DISCARDED_BYTES_MIN: u64 = 1 << 20;

/// The steps of a drop, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropStep {
    Close,
    AskAgain,
    DeleteData,
    DropLog,
}

/// Opens and drops the replicas of a node. Cheap to clone.
#[derive(Clone)]
pub struct Supervisor {
    shards: Shards,
    splits: Arc<Splits>,
    consensus: Consensus,
    store: Store,
    /// Each suspended drop has a receiver.
    suspended_before: watch::Sender<Option<DropStep>>,
}

/// The shards whose data a drop has deleted, and that have received none since.
pub fn deleted_shards(store: &Store) -> BTreeSet<ShardId> {
    &store.dropped_shards() - &store.stored_shards()
}

impl Supervisor {
    /// The node must have a replica for each open group.
    pub fn new(splits: Arc<Splits>, consensus: Consensus, store: Store) -> Self {
        let (shards, suspended_before) = (splits.shards.clone(), watch::Sender::default());
        Self { shards, splits, consensus, store, suspended_before }
    }

    /// Runs until `shutdown` fires. The node fails if a replica cannot be opened.
    pub async fn run(self, shutdown: CancellationToken) {
        let tree = self.shards.topology().tree();
        let all = try_join_all(tree.ids_at(tree.founding()).map(|id| self.supervise(id)));
        // Cancellation safe: the next start continues from any step.
        if let Some(Err(error)) = shutdown.run_until_cancelled(all).await
            && !matches!(error, StartError::Stopping)
        {
            self.shards.tasks().fail(&format!("cannot open a replica: {error}"));
        }
    }

    /// Whether this node has neither a replica of a shard, nor data or log entries of it.
    pub fn has_nothing_of(&self, id: ShardId) -> bool {
        self.consensus.group(id).is_none()
            && !self.consensus.has_log(id)
            && !self.store.stored_shards().contains(&id)
    }

    /// Makes drops wait before a step, or lets them continue.
    #[cfg(feature = "testing")]
    pub fn suspend_drops_before(&self, step: Option<DropStep>) {
        self.suspended_before.send_replace(step);
    }

    /// The number of drops that wait there.
    #[cfg(feature = "testing")]
    pub fn suspended_drops(&self) -> usize {
        self.suspended_before.receiver_count()
    }

    /// Supervises a shard, and after its split also its children.
    fn supervise(&self, id: ShardId) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async move {
            let has_split = CancellationToken::new();
            let own = async {
                self.follow_roster(id).await?;
                has_split.cancelled().await;
                self.drop_parent(id).await;
                Ok(())
            };
            let descendants = async {
                let Some(children) = self.shards.topology().tree().children(id) else {
                    return Ok(());
                };
                Box::pin(Splitter::new(&self.splits, &self.consensus, id, children).run()).await;
                has_split.cancel();
                try_join_all(children.map(|child| self.supervise(child))).await.map(drop)
            };
            try_join(own, descendants).await.map(drop)
        })
    }

    /// Opens and drops the replica of a shard, until its children have replaced it.
    async fn follow_roster(&self, id: ShardId) -> Result<(), StartError> {
        let rosters = self.shards.watch_located_nodes();
        let worker = self.shards.tasks().worker("replicas").every(ROOM_INTERVAL);
        let mut worker = worker.waking_on(rosters.clone());
        while let Some(pass) = worker.next_pass().await {
            let (roster, topology) = (rosters.borrow().clone(), self.shards.topology());
            if roster.has_retired(id) {
                break;
            }
            if Role::of(topology, &roster, id) == Role::Unassigned {
                self.drop_while_unassigned(id).await?;
            } else if roster.nodes.contains_key(&topology.node) {
                if let Some(shard) =
                    self.shards.replica(id).ok().filter(|it| self.is_worth_discarding(it))
                {
                    pass.check_in(id, "discard outdated data", self.discard(&shard).await);
                }
                // A new node also applies the rosters from before it joined.
                self.open(id).await?;
            }
        }
        Ok(())
    }

    /// Whether this full node has an outdated replica of a shard that has shrunk, and that a majority has elsewhere. It
    /// gets no entries, so deletions free nothing here.
    fn is_worth_discarding(&self, shard: &Shard) -> bool {
        let (id, roster, own) = (shard.id(), self.shards.roster(), self.shards.topology().node);
        let is_idle =
            !roster.is_everywhere(id) && roster.next(id).is_none() && !roster.is_splitting();
        let is_outdated = shard.group().is_withheld() && shard.group().rebuilding().is_none();
        if !is_idle || !is_outdated || !self.shards.headroom().is_low() {
            return false;
        }
        let Some(group) = self.shards.status_of(id).map(|it| it.group) else { return false };
        let survey = self.splits.placement.survey_region();
        let copies = group.voters.iter().filter(|&&it| it != own && survey.is_live(it, id)).count();
        // Sizes are estimates.
        let has_shrunk =
            group.bytes + group.bytes / 4 + DISCARDED_BYTES_MIN < shard.store().disk_bytes();
        has_shrunk && group.voters.len() < 2 * copies
    }

    async fn discard(&self, shard: &Shard) -> io::Result<()> {
        let id = shard.id();
        tombolo_log::warn!(shard = %id, "discarding outdated data to make room for a smaller copy");
        self.shards.close(id).await;
        self.consensus.close(id).await;
        self.consensus.purge_applied(shard.group()).await?;
        self.delete_data(id).await
    }

    async fn delete_data(&self, id: ShardId) -> io::Result<()> {
        let store = self.store.clone();
        let dropped = tombolo_tasks::blocking(move || store.drop_shard(id)).await;
        dropped.map(drop).map_err(io::Error::other)
    }

    fn is_unassigned(&self, id: ShardId) -> bool {
        self.shards.role(id) == Role::Unassigned && !self.shards.roster().has_retired(id)
    }

    async fn open(&self, id: ShardId) -> Result<(), StartError> {
        let (roster, own) = (self.shards.roster(), self.shards.topology().node);
        if self.shards.replica(id).is_ok() || roster.has_retired(id) {
            return Ok(());
        }
        let leads_first = match roster.first_hosts(id).filter(|hosts| hosts.contains(&own)) {
            Some(hosts) => self.consensus.begin_log(id, hosts)?,
            None => false,
        };
        let shard = self.shards.add(self.consensus.open(id).await?);
        if leads_first {
            shard.group().campaign_when_open();
        }
        tombolo_log::info!(shard = %id, "opened a replica");
        Ok(())
    }

    async fn drop_while_unassigned(&self, id: ShardId) -> Result<(), StartError> {
        let mut worker = self.shards.tasks().worker("drops").every(ASK_INTERVAL);
        let is_due = || self.is_unassigned(id) && !self.has_nothing_of(id);
        while is_due()
            && let Some(mut pass) = worker.next_pass().await
            && is_due()
        {
            let Some(answer) = self.close_unless_member(id, &pass).await? else { continue };
            if pass.check_in(id, "drop the replica", self.delete(id, answer, &pass).await).is_none()
            {
                pass.pause_for(FAILURE_PAUSE);
            }
        }
        Ok(())
    }

    /// Returns the answer that allows a drop, if there is one. The replica is then closed.
    async fn close_unless_member(
        &self,
        id: ShardId,
        pass: &Pass<'_>,
    ) -> Result<Option<LeaderAnswer>, StartError> {
        let was_open = self.shards.replica(id).is_ok();
        if was_open {
            if self.ask_leader(id, pass).await.is_none_or(|it| it.is_member) {
                return Ok(None);
            }
            self.begin(DropStep::Close).await;
            self.shards.close(id).await;
            self.consensus.close(id).await;
        }
        self.begin(DropStep::AskAgain).await;
        match self.ask_leader(id, pass).await {
            Some(answer) if !answer.is_member && self.is_unassigned(id) => return Ok(Some(answer)),
            // An earlier answer has allowed this drop.
            None if !was_open && deleted_shards(&self.store).contains(&id) => {}
            Some(_) | None => self.open(id).await?,
        }
        Ok(None)
    }

    /// Deletes the data of a closed replica, and then its log entries, unless the shard returns first.
    async fn delete(
        &self,
        id: ShardId,
        mut answer: LeaderAnswer,
        pass: &Pass<'_>,
    ) -> io::Result<()> {
        self.begin(DropStep::DeleteData).await;
        tombolo_log::info!(shard = %id, leader = %answer.leader, "a replica has moved: deleting its data");
        self.delete_data(id).await?;
        self.begin(DropStep::DropLog).await;
        tombolo_log::info!(shard = %id, "a replica has moved: deleting its log entries");
        while !self.consensus.drop_log(id, &answer).await? {
            sleep(ASK_INTERVAL).await;
            if !self.is_unassigned(id) {
                return Ok(());
            }
            answer = self.ask_leader(id, pass).await.unwrap_or(answer);
        }
        tombolo_log::info!(shard = %id, "dropped a replica");
        Ok(())
    }

    async fn drop_parent(&self, id: ShardId) {
        // Once the data store has that roster, no start opens the parent again. `self` has the sender.
        let mut applied = self.shards.catalog_shard().store().watch_roster();
        let _ = applied.wait_for(|roster| roster.has_retired(id)).await;
        let mut worker = self.shards.tasks().worker("drops").every(ASK_INTERVAL);
        while !self.has_nothing_of(id)
            && let Some(mut pass) = worker.next_pass().await
        {
            if self.splits.begin(SplitStep::DropParent).is_ok()
                && pass.check_in(id, "drop the parent", self.delete_parent(id).await).is_none()
            {
                pass.pause_for(FAILURE_PAUSE);
            }
        }
    }

    async fn delete_parent(&self, id: ShardId) -> io::Result<()> {
        self.shards.close(id).await;
        self.consensus.close(id).await;
        if self.consensus.group(id).is_some() {
            return Err(io::Error::other(StartError::Stopping));
        }
        // This also flushes the roster.
        self.delete_data(id).await?;
        self.consensus.drop_whole_log(id).await?;
        tombolo_log::info!(shard = %id, "dropped a shard that has split");
        Ok(())
    }

    async fn ask_leader(&self, id: ShardId, pass: &Pass<'_>) -> Option<LeaderAnswer> {
        let answer = self.consensus.ask_leader(id).await;
        // Expected: the status reports a shard without a leader.
        pass.check_in(id, "ask the leader", answer.map_err(|it| Failure::new(it).expected_if(true)))
    }

    async fn begin(&self, step: DropStep) {
        if *self.suspended_before.borrow() == Some(step) {
            // `self` has the sender.
            let _ = self.suspended_before.subscribe().wait_for(|it| *it != Some(step)).await;
        }
    }
}
