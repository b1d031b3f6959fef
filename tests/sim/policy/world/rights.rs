//! One bounded counter: sales, transfers of rights, and the check of its sum.

use std::sync::Arc;

use bytes::Bytes;
use tombolo_core::{
    Command, Content, Members, Record, RegionId, RequestId, Rule,
    bounded::{Counter, Transfer},
    command::Write,
    execute,
    policy::{Account, NamespacePolicy, Recorded, Stage},
    testing::MemoryState,
    typed::{Action, Mutation},
};

use super::World;
use crate::{
    invariant::Invariant,
    policy::{Mutant, step::ALL},
    region::NAMESPACE,
};

pub(super) const KEY: &str = "stock";
/// More rights than any history creates.
const PLENTY: i64 = 1_000_000;

impl World {
    fn mutate(&mut self, at: usize, rule: Rule, action: Action, request: Option<RequestId>) {
        if self.admits(at, KEY) {
            let mutations = vec![mutation(action)];
            let write = Write { rule, request, mutations, ..self.new_write(at) };
            let write = self.with_restocks(at, write);
            self.propose(at, Command::Write(write));
        }
    }

    pub(super) fn add(&mut self, at: usize, amount: i64, request: Option<u64>) {
        let request = request.map(|number| RequestId { client: 1, number });
        self.mutate(at, Rule::Bounded, Action::Add(amount), request);
    }

    pub(super) fn clear(&mut self, at: usize) {
        let rule = if self.has_bug(Mutant::AllowDeletion) { Rule::Counter } else { Rule::Bounded };
        self.mutate(at, rule, Action::Clear, None);
    }

    fn counter(&self, at: usize) -> Counter {
        let state = &self.regions[at].state;
        Counter::new(state.records_in(NAMESPACE), &state.members)
    }

    /// The request arrives twice. The rights arrive by replication.
    pub(super) fn ask_rights(&mut self, at: usize, from: usize, need: u64) {
        let (region, giver) = (&self.regions[at], self.regions[from].actor());
        let Some(to) = region.recorded().account() else { return };
        let is_reachable = self.can_talk(at, from) && self.accepts(from, region.actor());
        if at == from || !is_reachable || region.stage() != Stage::Holding {
            return;
        }
        let give = Action::Give(Transfer { to, need, seen: self.counter(at).given(giver, to) });
        self.mutate(from, Rule::Bounded, give.clone(), None);
        let given = self.counter(from).given(giver, to);
        self.mutate(from, Rule::Bounded, give, None);
        if given != self.counter(from).given(giver, to) {
            self.fail(Invariant::RequestOnce, format!("{from} gives rights twice"));
        }
        self.replies.insert((giver, to), given);
    }

    /// The rights that a mutant pretends to have while it executes a command, as a record.
    pub(super) fn pretended_rights(&self, at: usize, command: &Command) -> Option<(Bytes, Record)> {
        let to = self.regions[at].recorded().account()?;
        let is_in_stock = || amount_of(command).is_some_and(|it| 0 <= self.stored_sum(at) + it);
        let amount = match (self.mutant?, command) {
            (Mutant::ReverseInFull, Command::Ingest(_)) => PLENTY,
            (Mutant::CheckOnlySum, _) if is_in_stock() => PLENTY,
            (Mutant::CreditFromReply, _) if is_in_stock() => {
                let (counter, replies) = (self.counter(at), self.replies.iter());
                let own = replies.filter(|((_, account), _)| *account == to);
                own.map(|(&(giver, _), given)| (given - counter.given(giver, to)).max(0)).sum()
            }
            _ => return None,
        };
        // A region outside the cluster creates them, and gives them away.
        let actor = Members::new().actor(RegionId(99));
        let mut policy = NamespacePolicy::initial(&self.namespace);
        policy.version.added.insert(to.actor.region, to.since);
        let mut state = MemoryState {
            members: self.regions[at].state.members.clone(),
            ..MemoryState::default()
        };
        state.policies.insert(NAMESPACE, Arc::new(Recorded::new(policy, actor, Stage::Holding)));
        let give = Action::Give(Transfer { to, need: amount.unsigned_abs(), seen: 0 });
        let mutations = vec![mutation(Action::Add(amount)), mutation(give)];
        let Ok(_) =
            execute(&mut state, &Command::Write(Write { actor, mutations, ..self.new_write(at) }));
        state.records.pop_first().map(|((_, key), record)| (key, record))
    }

    /// The account that a mutant inherits although it may lack some of its writes.
    pub(super) fn premature_inheritance(&self, at: usize) -> Option<Account> {
        let recorded = self.regions[at].recorded();
        let is_due = |&(ended, &heir): &(&Account, &Account)| {
            self.has_bug(Mutant::InheritBeforeClosed)
                && ended.is_range()
                && recorded.uses(heir)
                && !recorded.inherited.contains(ended)
        };
        recorded.version().heirs.iter().find(is_due).map(|(&ended, _)| ended)
    }

    fn stored_sum(&self, at: usize) -> i64 {
        sum_in(&self.regions[at].state)
    }

    pub(super) fn check_sum(&mut self, at: usize) {
        if !self.regions[at].owns(KEY) {
            return;
        }
        let (region, sum) = (&self.regions[at], self.stored_sum(at));
        let expected: i64 = self.oracle.applied(&region.frontier()).map(|write| write.amount).sum();
        if sum < 0 {
            self.fail(Invariant::NeverNegative, format!("the sum in {at} is {sum}"));
        } else if self.true_stock(at) < 0 && !self.lacks_restocks() {
            self.fail(
                Invariant::NeverNegative,
                format!("{at} sees {} too many sold", -self.true_stock(at)),
            );
        } else if sum != expected && !self.has_bug(Mutant::AllowDeletion) {
            self.fail(Invariant::NoLostWrite, format!("the sum in {at} is {sum}, not {expected}"));
        } else if self.mutant.is_none() {
            // A duplicated subtraction counts twice until it is reversed, so readers may see less.
            let (shown, stock) = (region.state.shown_sum(NAMESPACE), self.true_stock(at));
            if !(0..=i128::from(stock)).contains(&shown) {
                self.fail(Invariant::RequestOnce, format!("{at} shows {shown} of {stock}"));
            }
        }
    }

    /// Checks that after healing and reclaiming, one region can sell all that is left.
    pub(super) fn sell_out(&mut self) {
        for lost in self.among(ALL) {
            self.reclaim(lost);
        }
        self.settle();
        let Some(at) = self.among(ALL).find(|&at| self.admits(at, KEY)) else { return };
        let (stock, expected) = (self.stored_sum(at), self.true_stock(at));
        if stock != expected && self.mutant.is_none() {
            self.fail(Invariant::RequestOnce, format!("the stock is {stock}, not {expected}"));
        }
        for from in self.among(ALL) {
            self.ask_rights(at, from, PLENTY.unsigned_abs());
        }
        self.work(at, ALL, ALL);
        self.add(at, -stock, None);
        if self.stored_sum(at) != 0 {
            let balances = self.counter(at).balances();
            self.fail(
                Invariant::Settles,
                format!("{at} cannot sell the last {stock}: {balances:?}"),
            );
        }
    }
}

/// The sum of the stored totals.
pub(super) fn sum_in(state: &MemoryState) -> i64 {
    let siblings = state.records_in(NAMESPACE).flat_map(|(_, record)| record.siblings());
    siblings.map(|it| total_of(&it.content)).sum()
}

pub(super) fn mutation(action: Action) -> Mutation {
    Mutation { key: Bytes::from(KEY), path: Vec::new(), action, context: None, expire: None }
}

/// What a client's command adds to the counter.
pub(super) fn amount_of(command: &Command) -> Option<i64> {
    let Command::Write(write) = command else { return None };
    match &write.mutations.first()?.action {
        Action::Add(amount) => Some(*amount),
        Action::Restock(restock) => Some(restock.amount),
        _ => None,
    }
}

/// The total in a share of a counter.
pub(super) const fn total_of(content: &Content) -> i64 {
    if let Content::Count { count, .. } = content { count.total } else { 0 }
}
