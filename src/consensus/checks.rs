//! Compares the replicas of a shard with each other.
//!
//! The leader proposes a [`Compare`] after its election, for a replica that has just loaded its data, and every ten
//! seconds under writes. Each replica then notes a [`Checkpoint`], asks the voters for theirs, and judges itself. One
//! that a majority contradicts gets a finding ([`crate::healing`]). Without a majority, the replicas are *in dispute*:
//! they serve nothing, and scrub, because one that contradicts its own trees is wrong.
//!
//! Not here: the digests (`tombolo-storage`), and when to scrub (`tombolo-upkeep`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tombolo_core::Command;
use tombolo_core::command::Compare;
use tombolo_proto::internal::v1 as pb;
use tombolo_storage::{Checkpoint, Finding};

use crate::group::{Group, SILENCE_MAX};
use crate::healing;

/// Between two comparisons under writes or in a dispute.
const INTERVAL: Duration = Duration::from_secs(10);
/// Between two comparisons that replicas ask for.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Followers apply an entry later than their leader.
const ASK_PAUSE_MIN: Duration = Duration::from_millis(100);
/// How long a replica waits for the checkpoint of a voter, and for that of its scrub.
const PATIENCE: [Duration; 2] = [Duration::from_secs(3), Duration::from_hours(24)];
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What a replica knows from comparisons.
#[derive(Default)]
pub(crate) struct Checks {
    /// The last checkpoint in which it agreed with the others; 0 if none since its data was loaded or replaced.
    agreed: AtomicU64,
    /// The last entry with a write that it has applied as the leader.
    led: AtomicU64,
    is_disputed: AtomicBool,
    is_wanted: AtomicBool,
    /// The region's incarnation when this replica was found to have led with a wrong frontier; 0 once a leader knows.
    misled_in: AtomicU32,
    wake: Notify,
    /// See [`Group::wait_until_misled`].
    misled: Notify,
}

impl Checks {
    pub(crate) fn is_checked(&self) -> bool {
        self.agreed.load(SeqCst) > 0
    }

    pub(crate) fn is_disputed(&self) -> bool {
        self.is_disputed.load(SeqCst)
    }

    pub(crate) fn note_write(&self, index: u64) {
        self.led.store(index, SeqCst);
    }

    /// Follows data that was replaced or mended.
    pub(crate) fn reset(&self) {
        self.agreed.store(0, SeqCst);
        self.led.store(0, SeqCst);
        self.is_disputed.store(false, SeqCst);
        self.is_wanted.store(true, SeqCst);
        self.wake.notify_one();
    }
}

/// The region's incarnation, as far as this replica has applied its log.
fn incarnation(group: &Group) -> u32 {
    let (members, own) = (group.store().members(), group.transport().identities.local());
    let own = members.iter().find(|(id, _)| u32::from(id.0) == own.region_number);
    own.map(|(_, member)| member).unwrap_or_default().incarnation
}

/// Whether a leader must learn that this replica has misled. A later recovery has already given the region new dots.
fn has_misled(group: &Group) -> bool {
    let misled_in = group.replica().checks.misled_in.load(SeqCst);
    misled_in != 0 && incarnation(group) <= misled_in
}

/// Answers another replica, or this one.
pub(crate) fn respond(
    group: &Group,
    request: &pb::CompareReplicaRequest,
) -> pb::CompareReplicaResponse {
    let (checks, is_leader) = (&group.replica().checks, group.leadership().borrow().is_leader);
    if is_leader && request.wants_check {
        checks.is_wanted.store(true, SeqCst);
        checks.wake.notify_one();
    }
    // Only such a leader can record that the region has regressed.
    let is_leader = is_leader && group.rebuilding().is_none();
    if is_leader && request.has_misled {
        checks.misled.notify_one();
    }
    let encode = |&Checkpoint { index, frontiers, roots, pairs }| pb::Checkpoint {
        index,
        frontiers,
        roots,
        pairs,
    };
    pb::CompareReplicaResponse {
        state: healing::state_of(group).into(),
        checkpoints: group.store().watch_checkpoints().borrow().iter().map(encode).collect(),
        is_checked: checks.is_checked(),
        is_leader,
        applied: group.store().applied().map_or(0, |it| it.index),
        last: group.last_index(),
    }
}

/// The answers of those of `nodes` that respond, this one included.
pub(crate) async fn ask(
    group: &Group,
    nodes: impl IntoIterator<Item = u64>,
    wants_check: bool,
) -> BTreeMap<u64, pb::CompareReplicaResponse> {
    let request = pb::CompareReplicaRequest {
        wants_check,
        has_misled: has_misled(group),
        ..Default::default()
    };
    let ask = async |node| match node == group.node().0 {
        true => Some((node, respond(group, &request))),
        false => Some((
            node,
            group.transport().compare_replica(node, group.shard(), request.clone()).await.ok()?,
        )),
    };
    let answers: BTreeMap<_, _> =
        join_all(nodes.into_iter().map(ask)).await.into_iter().flatten().collect();
    if request.has_misled && answers.values().any(|it| it.is_leader) {
        group.replica().checks.misled_in.store(0, SeqCst);
    }
    answers
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Agreed,
    /// With the checkpoint of the majority.
    Outvoted(Checkpoint),
    Disputed,
    /// No other voter has the checkpoint.
    Unknown,
}

/// Judges a checkpoint by those of the voters, among which it is if `is_voter`. `None` if the missing ones can still
/// change the verdict, and are worth waiting for.
fn judge(
    own: Checkpoint,
    voters: &[Option<Checkpoint>],
    is_voter: bool,
    is_final: bool,
) -> Option<Verdict> {
    let known = || voters.iter().flatten().copied();
    let count = |checkpoint| known().filter(|it| *it == checkpoint).count();
    if let Some(majority) = known().find(|it| voters.len() < 2 * count(*it)) {
        return Some(if majority == own { Verdict::Agreed } else { Verdict::Outvoted(majority) });
    }
    (is_final || known().count() == voters.len()).then(|| match count(own) {
        equal if equal < known().count() => Verdict::Disputed,
        equal if usize::from(is_voter) < equal => Verdict::Agreed,
        _ => Verdict::Unknown,
    })
}

/// The task of one replica.
pub(crate) struct Checker {
    group: Group,
    /// Without and with a scrub: the newest checkpoint, and since when it awaits its verdict.
    newest: [Option<(Checkpoint, Option<Instant>)>; 2],
    /// The term, index and time of the last comparison that this replica has proposed.
    proposed: Option<(u64, u64, Instant)>,
    /// When it last asked for one, and how long it then waits.
    asked: Option<(Instant, Duration)>,
    /// In a dispute: the voters that have differed from this replica, and have neither agreed nor given in since.
    opponents: BTreeSet<u64>,
}

impl Checker {
    pub(crate) async fn run(group: Group) {
        let worker = group.tasks().worker("replica checks").waking_on(group.leadership());
        let mut worker = worker.waking_on(group.store().watch_checkpoints());
        let checks = Arc::clone(&group.replica().checks);
        let mut checker = Self {
            group,
            newest: [None; 2],
            proposed: None,
            asked: None,
            opponents: BTreeSet::new(),
        };
        while let Some(mut pass) = worker.next_pass_or(checks.wake.notified()).await {
            pass.pause_for(checker.step().await);
        }
    }

    /// Returns the pause before the next step.
    async fn step(&mut self) -> Duration {
        if self.group.replica().lacks_data() {
            self.newest = [None; 2];
            self.opponents.clear();
            return POLL_INTERVAL;
        }
        let mut pause = self.propose().await;
        for scrubs in [false, true] {
            pause = pause.min(self.settle(scrubs).await.unwrap_or(pause));
        }
        pause.min(self.ask_for_check().await.unwrap_or(pause))
    }

    async fn propose(&mut self) -> Duration {
        let (group, leadership) = (&self.group, *self.group.leadership().borrow());
        if !leadership.is_leader {
            return INTERVAL;
        }
        let (checks, applied) =
            (&group.replica().checks, group.store().applied().map_or(0, |it| it.index));
        if let Some((_, index, at)) = self.proposed.filter(|it| it.0 == leadership.term) {
            let interval = if checks.is_wanted.load(SeqCst) { INTERVAL_MIN } else { INTERVAL };
            if at.elapsed() < interval {
                return interval - at.elapsed();
            } else if interval == INTERVAL && applied <= index && !checks.is_disputed() {
                return INTERVAL;
            }
        }
        checks.is_wanted.store(false, SeqCst);
        let Some(index) = group.compare(false).await else {
            self.proposed = None;
            return POLL_INTERVAL;
        };
        self.proposed = Some((leadership.term, index, Instant::now()));
        INTERVAL_MIN
    }

    /// Judges the newest checkpoint of one kind. Returns the pause before the next attempt, if one is needed.
    async fn settle(&mut self, scrubs: bool) -> Option<Duration> {
        let (group, newest) = (&self.group, &mut self.newest[usize::from(scrubs)]);
        let all = group.store().watch_checkpoints();
        let own = all.borrow().iter().rfind(|it| it.pairs.is_some() == scrubs).copied()?;
        if newest.is_none_or(|it| it.0 != own) {
            // Frequent comparisons must not postpone every verdict.
            let since = newest.and_then(|it| it.1).filter(|_| !scrubs);
            *newest = Some((own, since.or_else(|| Some(Instant::now()))));
        }
        let waited = newest.as_ref()?.1?.elapsed();
        if waited < ASK_PAUSE_MIN {
            return Some(ASK_PAUSE_MIN - waited);
        }
        let voters = Vec::from_iter(group.latest_members().voter_ids());
        let answers = ask(group, voters.iter().copied(), false).await;
        let checkpoint_of = |answer: &pb::CompareReplicaResponse| {
            let is_same =
                |it: &&pb::Checkpoint| (it.index, it.pairs.is_some()) == (own.index, scrubs);
            let &pb::Checkpoint { index, frontiers, roots, pairs } =
                answer.checkpoints.iter().find(is_same)?;
            // One that has just been outvoted must not cause a dispute among the others.
            (answer.state() == pb::ReplicaState::Sound).then_some(Checkpoint {
                index,
                frontiers,
                roots,
                pairs,
            })
        };
        let theirs = Vec::from_iter(voters.iter().map(|node| checkpoint_of(answers.get(node)?)));
        let is_final = PATIENCE[usize::from(scrubs)] <= waited;
        let Some(verdict) = judge(own, &theirs, group.has_voter(group.node()), is_final) else {
            return Some((waited / 2).clamp(ASK_PAUSE_MIN, Duration::from_mins(10)));
        };
        *newest = Some((own, None));
        if !scrubs {
            let has_majority =
                voters.len() < 2 * theirs.iter().filter(|it| **it == Some(own)).count();
            let is_opponent = |(node, checkpoint): &(&u64, &Option<Checkpoint>)| match checkpoint {
                Some(it) => *it != own && verdict == Verdict::Disputed,
                None => {
                    self.opponents.contains(node)
                        && answers.get(node).is_none_or(|it| it.state() == pb::ReplicaState::Sound)
                }
            };
            let opponents =
                voters.iter().zip(&theirs).filter(is_opponent).filter(|_| !has_majority);
            self.opponents = opponents.map(|(node, _)| *node).collect();
        }
        // The data may have been replaced meanwhile.
        if all.borrow().contains(&own) {
            self.act(own, &verdict);
        }
        None
    }

    fn act(&self, own: Checkpoint, verdict: &Verdict) {
        let (checks, shard, index) = (&self.group.replica().checks, self.group.shard(), own.index);
        if *verdict == Verdict::Disputed && own.pairs.is_some() {
            // Readers may see no difference, so it is not worth stopping the shard.
            tracing::warn!(%shard, index, "scrubs of the replicas differ, and no majority agrees");
        } else if own.pairs.is_none() {
            let is_disputed = !self.opponents.is_empty();
            self.group
                .replica()
                .snapshots
                .withhold(is_disputed || self.group.store().has_finding());
            if !checks.is_disputed.swap(is_disputed, SeqCst) && is_disputed {
                tracing::error!(%shard, index, "the replicas differ, and no majority agrees");
                self.group.store().request_scrub();
            }
        }
        match verdict {
            Verdict::Agreed if !checks.is_disputed() => {
                checks.agreed.fetch_max(index, SeqCst);
            }
            Verdict::Outvoted(majority) => {
                let has_led = checks.agreed.load(SeqCst) < checks.led.load(SeqCst);
                if has_led && majority.frontiers != own.frontiers {
                    checks.misled_in.store(incarnation(&self.group), SeqCst);
                }
                let text = format!(
                    "its data differs from that of the other replicas at log entry {index}"
                );
                self.group.store().report(Finding { text, is_outvoted: true });
            }
            Verdict::Agreed | Verdict::Disputed | Verdict::Unknown => {}
        }
    }

    /// Asks the leader for a comparison while this replica has passed none, or has a message for it.
    async fn ask_for_check(&mut self) -> Option<Duration> {
        let (group, checks) = (&self.group, &self.group.replica().checks);
        if checks.is_checked() && !has_misled(group) {
            self.asked = None;
            return None;
        }
        let is_judging = self.newest[0].is_some_and(|it| it.1.is_some());
        let is_due = self.asked.is_none_or(|(at, pause)| pause <= at.elapsed());
        if is_due
            && !is_judging
            && group.compares()
            && group.not_ready_reason(SILENCE_MAX).is_none()
        {
            let leader = group.leadership().borrow().leader;
            ask(group, leader.map(|it| it.0), true).await;
            let pause = self.asked.map_or(POLL_INTERVAL, |it| INTERVAL.min(2 * it.1));
            self.asked = Some((Instant::now(), pause));
        }
        Some(if group.compares() { INTERVAL_MIN / 2 } else { POLL_INTERVAL })
    }
}

impl Group {
    /// Whether the replicas are compared, because the shard is not about to end.
    pub(crate) fn compares(&self) -> bool {
        self.store().sealed().is_none_or(|it| it.is_catalog())
    }

    /// Makes the replicas compare their data, and with `scrubs` read all of it. Returns the entry's index, unless
    /// that is not possible now.
    pub async fn compare(&self, scrubs: bool) -> Option<u64> {
        if !self.compares() {
            return None;
        }
        let proposed = self.proposals().propose(Command::Compare(Compare { scrubs }).to_bytes());
        Some(timeout(PATIENCE[0], proposed).await.ok()?.ok()?.log_id.index)
    }

    /// Whether the replicas differ, and no majority says which one is right.
    pub fn is_disputed(&self) -> bool {
        self.replica().checks.is_disputed()
    }

    /// Waits until this leader learns that an earlier one had a wrong frontier, and may have given out wrong dots.
    pub async fn wait_until_misled(&self) {
        self.replica().checks.misled.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    #[test]
    fn a_majority_of_the_voters_decides() {
        let at = |roots| Checkpoint { index: 1, frontiers: 0, roots, pairs: None };
        // This replica has 1, and 0 is a voter without the checkpoint.
        for (roots, is_voter, at_once, at_last) in [
            (&[1][..], true, Some(Agreed), Agreed),
            (&[1, 2, 1], true, Some(Agreed), Agreed),
            (&[1, 2, 2], true, Some(Outvoted(at(2))), Outvoted(at(2))),
            (&[1, 2, 3], true, Some(Disputed), Disputed),
            (&[1, 2, 0], true, None, Disputed),
            (&[1, 0, 0], true, None, Unknown),
            (&[1, 0, 0], false, None, Agreed),
            (&[1, 1, 2, 0, 0], true, None, Disputed),
        ] {
            let voters = Vec::from_iter(roots.iter().map(|&it| (it > 0).then(|| at(it))));
            assert_eq!(judge(at(1), &voters, is_voter, false), at_once, "{roots:?}");
            assert_eq!(judge(at(1), &voters, is_voter, true), Some(at_last), "{roots:?}");
        }
    }
}
