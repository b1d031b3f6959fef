//! Linearizable reads: confirms leadership, once for many readers.
//!
//! A reader requests a barrier: a log index such that a state which has applied it contains every
//! write that was acknowledged, or read anywhere, before the request. For that, this node must
//! still have been the leader after the request. It was if a majority, asked after the request, has
//! seen no later vote: a newer leader would have needed the vote of one of them. Readers that
//! arrive during such a round share the *next* one, because the current one may have started before
//! a write that they must see.
//!
//! Followers serve linearizable reads as well, and may apply an entry earlier than the leader. So
//! the barrier covers everything that the leader has told them to apply. A follower's readers share
//! rounds, too, in which it asks the leader for a barrier. The question has the follower's newest
//! vote, and so counts as its answer: among three voters, the leader need not ask anyone.
//!
//! openraft has a similar function, which must not be used: our transport lets the late answer to a
//! heartbeat count for the next one, so it could confirm a replaced leader.
//!
//! With lease reads, a valid lease ([`crate::lease`]) is sufficient proof, and no message is sent.
//!
//! Invariants:
//! * A round starts after all of its readers have arrived.
//! * A leader's barrier is already applied there, so that readers can use the store immediately.

mod step;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{self, AtomicU64};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tombolo_core::NodeId;
use tombolo_sabotage::Bug;

use self::step::STEP_MAX;
pub(crate) use self::step::Steps;
use crate::group::Replica;
use crate::lease::Lease;
use crate::network::client::{GroupNetwork, Transport};
use crate::types::{LeaderId, StoredMembership, Vote};

/// How long a leader waits for the voters that it needs, before it asks the others, too.
const PATIENCE: Duration = Duration::from_millis(10);
/// Pause before a peer that did not answer is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Confirms that a node was the leader at some moment after the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadBarrier {
    /// The last index covered by the barrier; it is applied on the leader.
    pub index: u64,
    pub term: u64,
}

/// The reason a read barrier failed. Every case is safe to retry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This node does not lead the group.
    #[error("not the leader of this shard")]
    NotLeader {
        /// The leader. `None` is normal during an election, and never final.
        leader: Option<NodeId>,
    },
    /// This node may be the leader, but a majority did not confirm it in time.
    #[error("a majority of this shard's replicas did not respond")]
    NoQuorum,
    /// The replica has stopped or was closed, and this handle stays so.
    #[error("this shard's replica is stopped")]
    Stopped,
}

type Answer = Result<ReadBarrier, ReadError>;

/// The readers that share rounds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Those of this leader.
    Leader,
    /// Those of its followers. Their rounds keep no step: two nodes' steps would wait for each other.
    Remote,
    /// Those of this follower.
    Follower,
}

#[derive(Default)]
struct Readers {
    waiting: Vec<oneshot::Sender<Answer>>,
    /// The number of the task that will take them.
    task: u64,
    /// When that task began its round; `None` if it has ended.
    busy_since: Option<Instant>,
}

#[derive(Default)]
struct State {
    /// By [`Kind`].
    readers: [Readers; 3],
    stopped: bool,
}

/// The pending reads of one group.
pub(crate) struct Reads {
    node: u64,
    replica: Replica,
    transport: Arc<Transport>,
    /// The newest commit index that this node has sent to followers.
    announced: Arc<AtomicU64>,
    /// Only if lease reads are enabled.
    lease: Option<Arc<Lease>>,
    /// How long a majority may take to confirm the leadership.
    limit: Duration,
    /// The voters that confirmed the last round.
    confirmed_by: Mutex<BTreeSet<u64>>,
    state: Mutex<State>,
}

/// This node's leadership, and the members of the group.
struct Leading {
    id: LeaderId,
    members: Arc<StoredMembership>,
}

/// Whether `condition` holds for a majority of the voters; during a membership change, for a
/// majority of both configurations.
pub(crate) fn has_majority(members: &StoredMembership, condition: impl Fn(&u64) -> bool) -> bool {
    let mut configs = members.get_joint_config().iter();
    configs.all(|voters| voters.len() / 2 < voters.iter().filter(|voter| condition(voter)).count())
}

impl Reads {
    pub(crate) fn new(node: u64, replica: Replica, network: GroupNetwork, limit: Duration) -> Self {
        let GroupNetwork { transport, announced, lease, .. } = network;
        let (confirmed_by, state) = (Mutex::default(), Mutex::default());
        Self { node, replica, transport, announced, lease, limit, confirmed_by, state }
    }

    /// Fails all reads, because the replica has stopped.
    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        state.readers.iter_mut().for_each(|readers| readers.waiting.clear());
    }

    /// Waits for a barrier. Cancel safe.
    pub(crate) async fn barrier(self: &Arc<Self>) -> Answer {
        if let Some(barrier) = self.leased()? {
            return Ok(barrier);
        }
        self.confirmed_barrier().await
    }

    /// Waits for a barrier that does not rely on a lease. Cancel safe.
    pub(crate) async fn confirmed_barrier(self: &Arc<Self>) -> Answer {
        // A follower's readers need no round to learn that.
        if let Err(error) = self.leading() {
            return Err(if self.state.lock().stopped { ReadError::Stopped } else { error });
        }
        let _stage = tombolo_trace::enter(tombolo_trace::Stage::ReadIndex);
        self.next_round(Kind::Leader).await
    }

    /// Waits for a barrier for the readers of `node`, whose newest vote was `vote` after they had arrived. Cancel safe.
    pub(crate) async fn barrier_for(self: &Arc<Self>, node: u64, vote: Vote) -> Answer {
        if let Some(barrier) = self.leased()? {
            return Ok(barrier);
        }
        let Leading { id, members } = self.leading()?;
        let announced = self.announced();
        let is_confirmed =
            [vote, self.replica.newest_vote()].iter().all(|newest| newest.leader_id == id)
                && (has_majority(&members, |voter| [node, self.node].contains(voter))
                    || Bug::MinorityRead.is_on())
                && self.transport.peer(node).is_ok()
                && !self.state.lock().stopped;
        if is_confirmed
            && let Ok(barrier) = timeout(self.limit, self.wait_until_applied(&id, announced)).await
        {
            return barrier;
        }
        self.next_round(Kind::Remote).await
    }

    /// Waits for a barrier of this follower's leader. Cancel safe.
    pub(crate) async fn index(self: &Arc<Self>) -> Answer {
        self.next_round(Kind::Follower).await
    }

    async fn next_round(self: &Arc<Self>, kind: Kind) -> Answer {
        let (answer, confirmed) = oneshot::channel();
        let task = {
            let mut state = self.state.lock();
            if state.stopped {
                return Err(ReadError::Stopped);
            }
            let readers = &mut state.readers[kind as usize];
            readers.waiting.push(answer);
            // A follower's rounds overlap if they are slow, because the leader may need a round of its own.
            let is_slow = |since: Instant| kind == Kind::Follower && STEP_MAX < since.elapsed();
            readers.busy_since.is_none_or(is_slow).then(|| {
                readers.busy_since = Some(Instant::now());
                readers.task += 1;
                readers.task
            })
        };
        if let Some(task) = task {
            // In its own task, because the reader that starts the round may be cancelled.
            self.replica.tasks.spawn("read barrier", self.clone().run_rounds(kind, task));
        }
        confirmed.await.unwrap_or(Err(ReadError::Stopped))
    }

    /// Returns the barrier of a valid lease.
    fn leased(&self) -> Result<Option<ReadBarrier>, ReadError> {
        let Some(lease) = self.lease.as_ref().filter(|_| !self.state.lock().stopped) else {
            return Ok(None);
        };
        let Leading { id, members } = self.leading()?;
        let is_valid = self.replica.newest_vote().leader_id == id
            && lease.is_valid(id.term, self.node, &members);
        Ok(self.covering(&id, self.announced())?.filter(|_| is_valid))
    }

    async fn run_rounds(self: Arc<Self>, kind: Kind, task: u64) {
        loop {
            let step = match kind {
                Kind::Leader | Kind::Follower => Some(self.transport.read_steps.enter().await),
                Kind::Remote => None,
            };
            let waiting = std::mem::take(&mut self.state.lock().readers[kind as usize].waiting);
            let answer = match kind {
                Kind::Leader | Kind::Remote => self.round().await,
                Kind::Follower => self.ask_leader().await,
            };
            drop(step);
            for reader in waiting {
                let _ = reader.send(answer.clone());
            }
            let readers = &mut self.state.lock().readers[kind as usize];
            if readers.task != task {
                return;
            }
            readers.busy_since = (!readers.waiting.is_empty()).then(Instant::now);
            if readers.busy_since.is_none() {
                return;
            }
        }
    }

    /// Awaits a slow leader until this replica has another one, because a new question would take as long.
    async fn ask_leader(&self) -> Answer {
        let mut metrics = self.replica.raft().server_metrics();
        let leader = metrics.borrow_watched().current_leader;
        let unknown = ReadError::NotLeader { leader: None };
        let Some(node) = leader.filter(|node| *node != self.node) else { return Err(unknown) };
        let vote = self.replica.newest_vote();
        tokio::select! {
            biased;
            answer = self.transport.read_index(node, self.replica.data.id(), vote) => {
                answer.map_err(|_| unknown)?.ok_or(ReadError::NotLeader { leader: Some(NodeId(node)) })
            }
            _ = metrics.wait_until(|metrics| metrics.current_leader != leader) => Err(unknown),
        }
    }

    async fn round(&self) -> Answer {
        let (leading, announced) = (self.leading()?, self.announced());
        while !self.state.lock().stopped {
            let confirmed = timeout(self.limit, self.confirm(&leading)).await;
            confirmed.unwrap_or(Err(ReadError::NoQuorum))?;
            // A new leader may have many entries to apply. It must still lead when it has.
            let applied = timeout(self.limit, self.wait_until_applied(&leading.id, announced));
            if let Ok(barrier) = applied.await {
                return barrier;
            }
        }
        Err(ReadError::Stopped)
    }

    fn leading(&self) -> Result<Leading, ReadError> {
        let metrics = self.replica.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return Err(ReadError::NotLeader { leader: metrics.current_leader.map(NodeId) });
        }
        Ok(Leading { id: metrics.vote.leader_id, members: metrics.membership_config.clone() })
    }

    /// The newest index that followers may have applied.
    fn announced(&self) -> u64 {
        self.announced.load(atomic::Ordering::Acquire)
    }

    async fn wait_until_applied(&self, leader: &LeaderId, announced: u64) -> Answer {
        let mut changes = self.replica.data.watch_applied();
        loop {
            if let Some(barrier) = self.covering(leader, announced)? {
                return Ok(barrier);
            }
            changes.changed().await.map_err(|_| ReadError::Stopped)?;
        }
    }

    /// Returns the barrier at what this leader has applied, unless something is missing: an entry
    /// of its own, and with it everything that earlier leaders acknowledged, or the entries up to
    /// `announced`. It has applied what it acknowledged itself.
    fn covering(
        &self,
        leader: &LeaderId,
        announced: u64,
    ) -> Result<Option<ReadBarrier>, ReadError> {
        let Some(applied) = self.replica.data.applied() else { return Ok(None) };
        let is_covered = announced <= applied.index;
        match (applied.term, applied.node).cmp(&(leader.term, leader.node_id)) {
            Ordering::Equal if is_covered => {
                Ok(Some(ReadBarrier { index: applied.index, term: applied.term }))
            }
            Ordering::Less | Ordering::Equal => Ok(None),
            Ordering::Greater => Err(ReadError::NotLeader { leader: None }),
        }
    }

    /// Waits until a majority, including this node, has seen no later vote. Asks no more voters than
    /// necessary, unless they take long.
    async fn confirm(&self, Leading { id, members }: &Leading) -> Result<(), ReadError> {
        let mut voters: Vec<u64> = members.voter_ids().collect();
        let last = self.confirmed_by.lock().clone();
        voters.sort_by_key(|voter| (*voter != self.node, !last.contains(voter)));
        let mut others = voters.split_off(voters.len() / 2 + 1);
        let ask = async |voter| (voter, self.newest_vote(voter).await);

        let mut answers: FuturesUnordered<_> = voters.into_iter().map(ask).collect();
        let mut patience = pin!(tokio::time::sleep(PATIENCE));
        let mut confirmed = BTreeSet::new();
        while !has_majority(members, |voter| confirmed.contains(voter)) {
            tokio::select! {
                Some((voter, newest)) = answers.next() => {
                    if *id < newest.leader_id {
                        return Err(ReadError::NotLeader { leader: None });
                    }
                    confirmed.insert(voter);
                }
                () = &mut patience, if !others.is_empty() => {
                    answers.extend(std::mem::take(&mut others).into_iter().map(ask));
                }
            }
        }
        *self.confirmed_by.lock() = confirmed;
        Ok(())
    }

    /// Asks a voter until it answers.
    async fn newest_vote(&self, voter: u64) -> Vote {
        if voter == self.node {
            return self.replica.newest_vote();
        }
        loop {
            match self.transport.newest_vote(voter, self.replica.group()).await {
                Ok(vote) => return vote,
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }
}
