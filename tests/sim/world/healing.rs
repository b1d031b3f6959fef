//! Healing: ends all faults, delivers all messages, and checks the invariants of converged regions.

use std::time::Duration;

use tombolo_core::{RegionId, Rule, ShardState};

use crate::{
    invariant::Invariant,
    link::{Link, Reply, Stream},
    oracle::Finding,
    region::{NAMESPACE, Region},
};

use super::World;

/// Maximum number of rounds until healed regions have converged.
const ROUNDS_MAX: usize = 400;

impl World {
    /// Ends all faults, waits until the regions have converged, and checks the final invariants.
    pub(super) fn heal(&mut self) -> Result<(), Finding> {
        self.partitions.clear();
        let mut rounds = 0;
        while !self.has_converged() {
            rounds += 1;
            if rounds > ROUNDS_MAX {
                return Err((Invariant::Convergence, self.describe_differences()));
            }
            self.round()?;
        }
        for region in self.participants() {
            let frontier = region.data.frontier();
            self.documents.check_ledger(&region.data, |dot| self.oracle.has(&frontier, dot))?;
            if self.rule != Rule::Siblings {
                self.oracle.check_ledger(&region.data)?;
            }
        }
        for _ in 0..ROUNDS_MAX / 8 {
            if self.tombstone().is_none() && self.check_all_closed().is_ok() {
                break;
            }
            for at in 0..self.regions.len() {
                self.collect(at);
            }
            self.round()?;
        }
        if let Some(tombstone) = self.tombstone() {
            return Err((Invariant::NoTombstones, tombstone));
        }
        self.check_all_closed()?;
        self.check_sessions()?;
        if !self.severed.is_empty() {
            // Relayed changes may arrive twice.
            return Ok(());
        }
        self.check_single_delivery()
    }

    /// Checks that every region has closed all ended incarnations.
    fn check_all_closed(&self) -> Result<(), Finding> {
        for region in self.participants() {
            let (id, closed, members) =
                (region.id, region.data.closed(NAMESPACE), region.members());
            let mut ended = members.iter().filter_map(|(id, _)| members.last_ended(id));
            if let Some(open) = ended.find(|actor| !closed.contains(actor)) {
                let text = format!("region {id} has not closed {open}");
                return Err((Invariant::ClosedSound, text));
            }
        }
        Ok(())
    }

    /// A remaining tombstone.
    fn tombstone(&self) -> Option<String> {
        let regions = self.participants();
        regions.flat_map(|it| it.data.memory.records.iter().map(|record| (it.id, record))).find_map(
            |(id, ((_, key), record))| {
                let context = record.context();
                record.is_dead().then(|| format!("region {id}: {key:?} with the context {context}"))
            },
        )
    }

    /// Writes once in each region, and checks that each region receives every change once.
    fn check_single_delivery(&mut self) -> Result<(), Finding> {
        // Until the selection of relays is stable.
        for _ in 0..8 {
            self.round()?;
        }
        self.received.fill(0);
        let regions: Vec<usize> =
            (0..self.regions.len()).filter(|&at| self.participates(&self.regions[at])).collect();
        for &at in &regions {
            self.write(at, &[(0, false)], false, None);
            self.commit(at)?;
        }
        for _ in 0..ROUNDS_MAX {
            self.round()?;
            if self.has_converged() {
                break;
            }
        }
        for &at in &regions {
            let (received, expected) = (self.received[at], regions.len() as u64 - 1);
            if received != expected {
                let id = self.regions[at].id;
                return Err((
                    Invariant::OncePerLink,
                    format!("region {id} received {received} changes instead of {expected}"),
                ));
            }
        }
        if !self.has_converged() {
            return Err((Invariant::Convergence, self.describe_differences()));
        }
        Ok(())
    }

    /// Delivers messages, and commits all proposals.
    fn round(&mut self) -> Result<(), Finding> {
        self.now += Duration::from_millis(500);
        for at in 0..self.regions.len() {
            while self.receive_decision(at, 0) {}
            self.tick(at);
            self.propose_seal(at, self.wanted_shards);
        }
        for (puller, source) in self.pairs() {
            for _ in 0..4 {
                self.request_arrives(puller, source);
                self.late_acknowledgement_arrives(puller, source);
                self.send(puller, source);
                self.repair_request_arrives(puller, source);
            }
            self.send_reports(puller, source);
            for _ in 0..6 {
                self.reply_arrives(puller, source);
                self.repair_reply_arrives(puller, source)?;
            }
            self.apply(puller, source);
            self.commit(puller)?;
        }
        self.commit_all()?;
        self.check()
    }

    /// Whether all participating regions have the same changes, and no work is left.
    fn has_converged(&self) -> bool {
        if self.has_recovering_region() {
            return false;
        }
        let mut regions = self.participants();
        let Some(first) = regions.next() else { return true };
        let frontier = first.data.frontier();
        let is_idle_stream =
            |it: &Stream| it.pending.is_empty() && it.repair.is_none() && it.trimmed.is_none();
        let is_settled = |region: &Region| {
            region.is_active()
                && region.data.shard_count() == self.wanted_shards
                && *region.members() == self.decided
                && region.queue.is_empty()
                && region.data.is_folded()
                && region.data.frontier() == frontier
                && region.leader.streams.values().all(is_idle_stream)
        };
        let is_idle = |link: &Link| {
            let is_change = |reply: &Reply| matches!(reply, Reply::Changes(_));
            !link.replies.iter().any(is_change) && link.requests.is_empty()
        };
        let needs_no_relay = |region: &Region| {
            let mut streams = region.leader.streams.values();
            !self.severed.is_empty()
                || streams.all(|it| it.relay_request.changes.iter().all(|id| self.is_excluded(*id)))
        };
        is_settled(first)
            && needs_no_relay(first)
            && regions.all(|it| is_settled(it) && needs_no_relay(it))
            && self.links.values().all(is_idle)
    }

    fn is_excluded(&self, id: RegionId) -> bool {
        self.regions.iter().any(|region| region.id == id && !self.participates(region))
    }

    fn describe_differences(&self) -> String {
        let regions = self.participants().map(|region| {
            let streams = region.leader.streams.iter().filter_map(|(source, stream)| {
                let id = self.regions[*source].id;
                let missing = stream.pending.waits_for().map(ToString::to_string);
                let repair = stream.repair.as_ref().map(|_| " repairing".to_owned());
                let trimmed = stream.trimmed.as_ref().map(|it| format!(" trimmed {it}"));
                let state = [missing, repair, trimmed].into_iter().flatten().collect::<String>();
                (!state.is_empty()).then(|| format!("; from {id}: {state}"))
            });
            let streams: String = streams.collect();
            let (id, data) = (region.id, &region.data);
            let (frontier, folded) = (data.frontier(), data.is_folded());
            let folding = if folded { "" } else { ", folding" };
            format!("region {id} {:?} has {frontier}{folding}{streams}", region.member())
        });
        format!("the regions do not converge: {}", regions.collect::<Vec<_>>().join(" | "))
    }
}
