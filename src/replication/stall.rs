//! Finds links that have a backlog and make no progress.
//!
//! It compares the frontiers of both regions over time, and ignores what the link reports about itself.
//! So it also finds a stream that is open but delivers nothing, and a peer that does not pull. Only while data
//! moves over a full link may a backlog rest, because it waits for its turn or is one large change.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{Actor, VersionVector, policy::Stage, recent::Cursor};
use tombolo_shard::{DirtyNamespaces, Shard};

use crate::status::{LinkKey, LinkPhase, LinkStatuses};

/// A backlog that has not moved for this long is stalled. An election takes much less.
const STALLED_AFTER: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(1);

/// How long a link has been stalled in each direction; `None` if it is not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stall {
    /// This region does not apply changes that the peer has.
    pub receiving: Option<Duration>,
    /// The peer does not acknowledge changes of this region.
    pub sending: Option<Duration>,
}

/// For each actor of which a region lacks events: how many it has, and since when. The progress of one
/// actor must not hide that another is stuck.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog(BTreeMap<Actor, (u64, Instant)>);

impl Backlog {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records the present state. Returns how long the backlog has been stalled.
    fn update(
        &mut self,
        available: impl Iterator<Item = (Actor, u64)>,
        applied: &VersionVector,
        now: Instant,
    ) -> Option<Duration> {
        let lacking = available.filter(|&(actor, seq)| applied.get(actor) < seq);
        let position = |(actor, _)| {
            let seq = applied.get(actor);
            let unchanged = self.0.get(&actor).copied().filter(|&(before, _)| before == seq);
            (actor, unchanged.unwrap_or((seq, now)))
        };
        self.0 = lacking.map(position).collect();
        let longest = self.0.values().map(|&(_, since)| now.duration_since(since)).max();
        longest.filter(|&time| time >= STALLED_AFTER)
    }
}

impl LinkStatuses {
    /// Compares the frontiers of a link of `shard` with those of the last call.
    pub fn stall(&self, shard: &Shard, key: LinkKey) -> Stall {
        // Until the peer has contacted this leader, the link is not streaming.
        let Some(peer) = shard.peers().acknowledged(key.namespace, shard.actor_of(key.peer)) else {
            return Stall::default();
        };
        let (local, now) = (shard.frontier(key.namespace), Instant::now());
        let own = local.iter().filter(|(actor, _)| actor.region == shard.topology().region);
        let allowed = Allowance::of(shard, key);
        let stall = self.update_existing(key, |status| {
            if status.phase == LinkPhase::Splitting {
                return Stall::default();
            }
            let receiving = status.unapplied.update(peer.iter(), &local, now);
            let sending = status.unacknowledged.update(own, &peer, now);
            Stall {
                receiving: receiving.filter(|&time| {
                    time >= allowed.receiving && !self.transfers.receives_slowly(&peer, &local)
                }),
                sending: sending.filter(|&time| {
                    time >= allowed.sending && !self.transfers.is_slow_to(key.peer)
                }),
            }
        });
        stall.unwrap_or_default()
    }
}

/// How long a namespace's policy lets a backlog rest in each direction.
#[derive(Default)]
struct Allowance {
    receiving: Duration,
    sending: Duration,
}

impl Allowance {
    fn of(shard: &Shard, key: LinkKey) -> Self {
        let allowance = shard.holders().with_standing(key.namespace, |standing, _| {
            let (recorded, schedule) =
                (standing.recorded, standing.recorded.version().settings.schedule);
            // Under a rate limit, a change may wait for any amount of its causes.
            let receiving = if recorded.stage != Stage::Holding || schedule.bytes_per_second != 0 {
                Duration::MAX
            } else {
                STALLED_AFTER + Duration::from_millis(schedule.interval_ms)
            };
            let pulls = recorded.version().holds(key.peer)
                && standing.of(key.peer).is_none_or(|it| it.stage == Stage::Holding);
            Self { receiving, sending: if pulls { receiving } else { Duration::MAX } }
        });
        allowance.unwrap_or_default()
    }
}

/// Observes the links of a shard until `shutdown` fires.
pub(crate) async fn run(shard: Shard, statuses: Arc<LinkStatuses>, shutdown: CancellationToken) {
    let worker = shard.group().tasks().worker("stall detection");
    let mut worker = worker.after(INTERVAL).every(INTERVAL).until(shutdown);
    let (mut dirty, mut cursor) = (DirtyNamespaces::with_data(), Cursor::default());
    while let Some(_pass) = worker.next_pass().await {
        match statuses.changed(&mut cursor) {
            Some(keys) => {
                dirty.add(keys.iter().filter(|it| it.shard == shard.id()).map(|it| it.namespace))
            }
            None => dirty.add_all(),
        }
        dirty.due(std::slice::from_ref(&shard));
        let peers = shard.topology().others();
        dirty.settle_except(|namespace| {
            let mut has_backlog = false;
            for peer in &peers {
                let key = LinkKey { peer: peer.id, namespace, shard: shard.id() };
                statuses.stall(&shard, key);
                has_backlog |= statuses.update_existing(key, |it| it.has_backlog()) == Some(true);
            }
            has_backlog
        });
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::RegionId;

    use super::*;

    #[test]
    fn a_backlog_is_stalled_while_one_of_its_actors_makes_no_progress() {
        let vector = |seqs: [u64; 2]| -> VersionVector {
            let actor = |number| Actor { region: RegionId(number), incarnation: 1 };
            [1, 2].map(actor).into_iter().zip(seqs).collect()
        };
        let (mut backlog, start) = (Backlog::default(), Instant::now());
        let mut update = |seconds, available, applied| {
            let now = start + Duration::from_secs(seconds);
            backlog.update(vector(available).iter(), &vector(applied), now).map(|it| it.as_secs())
        };
        assert_eq!(update(0, [5, 5], [5, 5]), None);
        assert_eq!(update(100, [9, 9], [5, 5]), None, "the link was idle until now");
        assert_eq!(update(109, [9, 9], [6, 5]), None);
        assert_eq!(update(111, [9, 20], [7, 5]), Some(11), "only the first actor has advanced");
        assert_eq!(update(112, [9, 20], [7, 6]), None, "slow, but not stalled");
        assert_eq!(update(200, [9, 20], [9, 20]), None);
    }
}
