//! Relays: selects the region that forwards another region's changes while the direct path is down, slow or
//! roundabout.
//!
//! Every region has the changes of all regions in its change log, and can serve them. If the path
//! A–C is down while A–B and B–C work, C pulls A's changes from B. So every connected graph of
//! regions converges.
//!
//! Invariants:
//! * While all paths are up and keep pace, nothing is relayed: a change crosses each link once.
//! * If a peer stays ahead of an origin's path, both send for a short time. The path pauses only while the peer is
//!   clearly faster, so a slow path does no more harm than a dead one, and a slow peer does none.
//! * One peer at a time relays an origin: the one that has most of its changes. It is replaced when
//!   it is down, or when another peer has been ahead of it for a while, so that relays do not flap.
//!
//! Times are durations since an arbitrary fixed point, and never decrease.
//!
//! Not here: opening streams (`tombolo-replication`).

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    id::{NamespaceId, RegionId},
    vector::VersionVector,
};

/// The outcome of a race between a path and a detour holds for this long. A race sends its changes twice.
const RACE_INTERVAL: Duration = Duration::from_secs(60);
/// Even a thin link carries this much in a race.
const TRICKLE_BYTES: u64 = 8 << 10;

/// The data of other regions that a peer should forward.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RelayRequest {
    /// The regions whose changes only this peer forwards.
    pub changes: BTreeSet<RegionId>,
    /// The regions whose reports ([`crate::reports`]) every peer forwards, because there is no path
    /// to them. A single peer would not suffice: it may have no path either, and depend on this
    /// region.
    pub reports: BTreeSet<RegionId>,
    /// Whether another peer forwards this peer's own changes, so that it should not send them.
    pub omits_own: bool,
}

/// The paths of one shard to all other regions, and the relay of each region whose path is down.
#[derive(Clone, Debug)]
pub struct Relays {
    relay_after: Duration,
    paths: BTreeMap<RegionId, Path>,
    /// By origin.
    relays: BTreeMap<RegionId, Relay>,
}

#[derive(Clone, Debug)]
struct Relay {
    peer: RegionId,
    /// The time since which another peer has had more of the origin's changes.
    behind_since: Option<Duration>,
}

#[derive(Clone, Debug)]
struct Path {
    /// The time since which no stream is open; `None` while one is.
    down_since: Option<Duration>,
    /// The latest frontiers that the region reported.
    frontiers: BTreeMap<NamespaceId, VersionVector>,
    /// Whether it leads through another region, which had better relay the changes.
    is_distant: bool,
    detour: Option<Detour>,
    /// No detour is tried before this time.
    settled_until: Duration,
}

/// A peer that forwards the changes of an origin whose path is up.
#[derive(Clone, Debug)]
struct Detour {
    peer: RegionId,
    /// Whether the path is paused. Otherwise, the two race.
    has_won: bool,
    /// The beginning of the race, or its end if the detour has won.
    since: Duration,
    /// The origin's bytes that have arrived since then, over the path and over the detour.
    direct_bytes: u64,
    relayed_bytes: u64,
    relayed_at: Duration,
}

impl Detour {
    const fn new(peer: RegionId, has_won: bool, now: Duration) -> Self {
        Self { peer, has_won, since: now, direct_bytes: 0, relayed_bytes: 0, relayed_at: now }
    }
}

impl Relays {
    /// Paths to `peers`, all down since `now`. An origin is relayed once its path has been down for
    /// `relay_after`.
    pub fn new(
        peers: impl IntoIterator<Item = RegionId>,
        relay_after: Duration,
        now: Duration,
    ) -> Self {
        let down = || Path {
            down_since: Some(now),
            frontiers: BTreeMap::new(),
            is_distant: false,
            detour: None,
            settled_until: Duration::ZERO,
        };
        let paths = peers.into_iter().map(|peer| (peer, down())).collect();
        Self { relay_after, paths, relays: BTreeMap::new() }
    }

    /// Says that the paths to these regions lead through other regions.
    #[must_use]
    pub fn with_distant(mut self, distant: &BTreeSet<RegionId>) -> Self {
        for (region, path) in &mut self.paths {
            path.is_distant = distant.contains(region);
        }
        self
    }

    /// Records that `peer` has had changes of `origin` for a while which have not arrived here.
    pub fn overtaken(&mut self, origin: RegionId, peer: RegionId, now: Duration) {
        let is_near = |path: &Path| path.down_since.is_none() && !path.is_distant;
        if self.paths.get(&peer).is_some_and(is_near)
            && let Some(path) = self.paths.get_mut(&origin).filter(|path| is_near(path))
            && path.settled_until <= now
        {
            path.detour.get_or_insert(Detour::new(peer, false, now));
        }
    }

    /// Records that `peer` has sent changes of `origin`.
    pub fn record_received(&mut self, origin: RegionId, peer: RegionId, bytes: u64, now: Duration) {
        let Some(detour) = self.paths.get_mut(&origin).and_then(|path| path.detour.as_mut()) else {
            return;
        };
        if peer == origin {
            detour.direct_bytes += bytes;
        } else if peer == detour.peer {
            (detour.relayed_bytes, detour.relayed_at) = (detour.relayed_bytes + bytes, now);
        }
    }

    /// Records that the stream from `peer` is open.
    pub fn up(&mut self, peer: RegionId) {
        if let Some(path) = self.paths.get_mut(&peer) {
            path.down_since = None;
        }
    }

    /// Records that the stream from `peer` has ended.
    pub fn down(&mut self, peer: RegionId, now: Duration) {
        if let Some(path) = self.paths.get_mut(&peer) {
            path.down_since.get_or_insert(now);
        }
        for path in self.paths.values_mut() {
            path.detour.take_if(|detour| detour.peer == peer);
        }
    }

    /// Records what `peer` has applied.
    pub fn record_frontier(
        &mut self,
        peer: RegionId,
        namespace: NamespaceId,
        frontier: VersionVector,
    ) {
        if let Some(path) = self.paths.get_mut(&peer) {
            path.frontiers.insert(namespace, frontier);
        }
    }

    /// The data of other regions that `peer` should forward.
    pub fn relayed_by(&mut self, peer: RegionId, now: Duration) -> RelayRequest {
        let Self { relay_after, paths, relays } = self;
        let is_long = |since: Duration| now.saturating_sub(since) >= *relay_after;
        paths.values_mut().for_each(|path| path.judge_detour(*relay_after, now));
        let is_down = |path: &Path| path.down_since.is_some_and(is_long);
        for (&origin, path) in &*paths {
            if !is_down(path) && !path.is_distant {
                relays.remove(&origin);
                continue;
            }
            let helps =
                |other: &Path| other.down_since.is_none() && (is_down(path) || !other.is_distant);
            let up = || paths.iter().filter(|(_, other)| helps(other));
            let best = up()
                .map(|(&other, path)| (path.events_of(origin), !path.is_distant, Reverse(other)))
                .max()
                .map(|(events, _, Reverse(other))| (events, other));
            let Some((events, best)) = best else {
                relays.remove(&origin);
                continue;
            };
            let present = relays.entry(origin).or_insert(Relay { peer: best, behind_since: None });
            let is_up = up().any(|(&other, _)| other == present.peer);
            let has = paths.get(&present.peer).map_or(0, |path| path.events_of(origin));
            // Regions report at different times, so a short lead is not significant.
            let since = if has < events {
                *present.behind_since.get_or_insert(now)
            } else {
                present.behind_since = None;
                now
            };
            if !is_up || is_long(since) {
                *present = Relay { peer: best, behind_since: None };
            }
        }
        let relayed = relays.iter().map(|(&origin, relay)| (origin, relay.peer));
        let detours =
            paths.iter().filter_map(|(&origin, path)| Some((origin, path.detour.as_ref()?.peer)));
        let changes = relayed.chain(detours).filter(|&(_, relay)| relay == peer);
        let reports = paths.iter().filter(|&(&origin, path)| origin != peer && is_down(path));
        let is_replaced = |path: &Path| {
            path.detour.as_ref().is_some_and(|detour| detour.has_won)
                || (path.is_distant && relays.contains_key(&peer))
        };
        RelayRequest {
            changes: changes.map(|(origin, _)| origin).collect(),
            reports: reports.map(|(&origin, _)| origin).collect(),
            omits_own: paths
                .get(&peer)
                .is_some_and(|path| path.down_since.is_none() && is_replaced(path)),
        }
    }
}

impl Path {
    /// Ends a race that has lasted `race_time`, or begins the next one.
    fn judge_detour(&mut self, race_time: Duration, now: Duration) {
        let has_lasted = |since: Duration, time| now.saturating_sub(since) >= time;
        self.detour.take_if(|_| self.down_since.is_some_and(|since| has_lasted(since, race_time)));
        let Some(detour) = &mut self.detour else { return };
        if detour.has_won {
            // The peer may have lost its own path to the origin.
            if has_lasted(detour.since, RACE_INTERVAL) || has_lasted(detour.relayed_at, race_time) {
                *detour = Detour::new(detour.peer, false, now);
            }
        } else if has_lasted(detour.since, race_time)
            && detour.direct_bytes + detour.relayed_bytes > 0
        {
            if detour.relayed_bytes > detour.direct_bytes + detour.direct_bytes / 2 {
                *detour = Detour::new(detour.peer, true, now);
            } else {
                // A peer that has only kept pace with a trickle may still win against a backlog.
                let is_trickle = detour.direct_bytes < TRICKLE_BYTES;
                self.settled_until = now + if is_trickle { Duration::ZERO } else { RACE_INTERVAL };
                self.detour = None;
            }
        }
    }

    /// The number of events of `origin` that the region has.
    fn events_of(&self, origin: RegionId) -> u64 {
        let entries = self.frontiers.values().flat_map(VersionVector::iter);
        entries.filter(|(actor, _)| actor.region == origin).map(|(_, seq)| seq).sum()
    }
}
