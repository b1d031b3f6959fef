//! Restocks that clients repeat in several regions, and the check that no more is sold than they added.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tombolo_core::{
    Command, Dot, RequestId,
    bounded::restock::{Clearance, Mark, with_restocks},
    command::Write,
    typed::Action,
};

use super::{
    World,
    rights::{amount_of, mutation},
};
use crate::{policy::Mutant, region::NAMESPACE};

#[derive(Clone, Debug, Default)]
pub(super) struct Restocks {
    /// What each write of a client has added, with its request.
    pub(super) executed: BTreeMap<Dot, (i64, Option<RequestId>)>,
    /// The receipt of the request that its client may still repeat. Leaders keep it that long.
    pub(super) young_receipt: Option<Bytes>,
}

impl World {
    fn clearance(&mut self, at: usize) -> Clearance {
        let (counted, is_hasty) =
            (self.standing(at, |it| it.counted()), self.has_bug(Mutant::ConfirmAtOnce));
        let region = &mut self.regions[at];
        let (others, recorded) = (&region.others - &counted, region.recorded().clone());
        let (members, local) = (region.state.members.clone(), region.frontier());
        let reports = &mut region.leader.reports;
        let required = reports.required_among(counted, others, &members, &local).into_iter();
        let seen = |actor| (actor, reports.effective(actor, &local).get(recorded.local));
        Clearance::new(&recorded, &members, false, required.filter(|_| !is_hasty).map(seen)).0
    }

    /// Whether additions have their form of release level 2, to which this mutant belongs.
    pub(super) fn lacks_restocks(&self) -> bool {
        self.has_bug(Mutant::ReverseInFull)
    }

    /// The write as its leader proposes it.
    pub(super) fn with_restocks(&mut self, at: usize, write: Write) -> Write {
        let Some(request) = write.request_key().filter(|_| !self.lacks_restocks()) else {
            return write;
        };
        self.restocks.young_receipt =
            Some(Mark::receipt(&write.mutations[0].key, request).to_key());
        with_restocks(write, &self.clearance(at))
    }

    /// Like a leader, finds the counter only by its reminder, and writes nothing during the start check.
    pub(super) fn confirm_restocks(&mut self, at: usize) {
        let is_reminder = |key: &Bytes| Mark::from_key(key).is_some_and(|it| it.tag.is_none());
        if self.regions[at].is_trusted()
            && self.regions[at].state.records_in(NAMESPACE).any(|(key, _)| is_reminder(key))
        {
            let mutations = vec![mutation(Action::Confirm(Box::new(self.clearance(at))))];
            self.propose(at, Command::Write(Write { mutations, ..self.new_write(at) }));
        }
    }

    /// Records the write of a share whose total has changed by `difference`. Returns what it should add.
    pub(super) fn record_share(&mut self, dot: Dot, command: &Command, difference: i64) -> i64 {
        let Command::Write(write) = command else { return difference };
        if write.mutations.iter().any(|it| matches!(it.action, Action::Confirm(_))) {
            self.counts.count(if difference < 0 { "reversals" } else { "confirmations" });
            return difference;
        }
        let amount = amount_of(command).unwrap_or(0);
        self.restocks.executed.insert(dot, (amount, write.request));
        amount
    }

    /// The stock according to the requests that a region has applied, each counted once.
    pub(super) fn true_stock(&self, at: usize) -> i64 {
        let (frontier, mut requests) = (self.regions[at].frontier(), BTreeSet::new());
        let applied = self.restocks.executed.iter().filter(|(dot, _)| frontier.covers(**dot));
        let once = applied.filter(|(_, (_, request))| request.is_none_or(|it| requests.insert(it)));
        once.map(|(_, (amount, _))| amount).sum()
    }
}
