//! Restores of backups: in a region that is then recovered, and in a new cluster.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_core::{
    Actor, Command, Content, HybridTime, Member, MemberState, Members, RegionId, Rule, ShardId,
    ShardState,
    bounded::{Surplus, restock::Clearance},
    command::{Close, Operation, RecordPolicy, StartOver, TakeStep, Write},
    execute,
    members::RESTORED_INCARNATION_MIN,
    policy::{NamespacePolicy, Next, Stage, Step},
    reports::Reports,
    testing::{MemoryRepair, MemoryState},
    typed::Action,
};

use super::{
    World,
    rights::{mutation, sum_in},
};
use crate::{
    invariant::{Invariant, live_dots},
    policy::{
        Mutant,
        catalog::Catalog,
        region::{FIRST_SHARD, Image, Region, Started, id_of, tree},
        step::KEYS,
    },
    region::NAMESPACE,
};

/// The source of imported data.
const BACKUP: Actor = Actor { region: RegionId(u16::MAX), incarnation: 1 };

impl World {
    /// The data and the policy in a region's backup, which has only what the region held.
    fn backup_of(&self, of: usize) -> Option<(&MemoryState, &NamespacePolicy)> {
        let image = self.regions[of].image.as_ref().filter(|it| !it.catalog.is_deleted)?;
        let state = image.state_of(self.part)?;
        let recorded = state.policies.get(&NAMESPACE)?;
        (recorded.stage == Stage::Holding).then_some((state, &recorded.policy))
    }

    pub(super) fn restore(&mut self, at: usize, of: usize) {
        if !self.is_calm() || !self.leave(at) {
            return;
        }
        self.stop(at);
        let shards = self.in_all_parts(|it| it.restored_shard(at, of));
        let shards = shards.into_iter().map(|(id, state)| (id, (state, 0))).collect();
        self.regions[at]
            .load(Image { shards, catalog: Catalog::default(), catalog_shard: None }, self.part);
        self.regions[at].started = Started::default();
        self.recover(at);
    }

    /// The shard with the selected part's keys, in a region that has split as far as the backup.
    fn restored_shard(&mut self, at: usize, of: usize) -> (ShardId, MemoryState) {
        let mut saved = self.regions[of].image.iter().flat_map(|it| it.shards.keys().copied());
        let id = saved.find(|&id| tree().is_within(self.part, id)).unwrap_or(FIRST_SHARD);
        let local = Actor { region: id_of(at), incarnation: 2 };
        let mut state = empty(local);
        state.position = tree().parent(id).and(tree().position(id));
        if let Some((backup, policy)) = self.backup_of(of) {
            let mut policy = policy.clone();
            if self.has_bug(Mutant::RestoreAnywhere) {
                policy.version.settings.regions = None;
            }
            if policy.version.holds(local.region) {
                import(&mut state, local, (backup, policy), self.namespace.rule);
                self.counts.count("restored backups");
            }
        }
        let frontier = state.frontier(NAMESPACE);
        self.note(|| format!("    {at} restores {frontier}"));
        self.check_sent(
            of,
            local,
            frontier.iter().map(|(actor, seq)| tombolo_core::Dot { actor, seq }),
        );
        (id, state)
    }

    /// Checks that a new cluster can overwrite every key of a backup, and sell exactly its stock.
    pub(super) fn restore_alone(&mut self, of: usize) {
        let Some(mut region) = self.new_cluster(of) else { return };
        self.counts.count("new clusters");
        // Its clock is behind those of the former cluster.
        let (actor, state) = (region.actor(), &mut region.state);
        let write = Write { actor, time: HybridTime::ZERO, ..self.new_write(of) };
        if self.namespace.rule == Rule::Bounded {
            let mut surplus = Surplus::default();
            state.records_in(NAMESPACE).for_each(|(key, record)| surplus.add(key, record));
            let stock = i128::from(sum_in(state)) - surplus.take(&mutation(Action::Add(0)).key);
            let (clearance, _) =
                Clearance::new(&state.policies[&NAMESPACE], &state.members, false, []);
            let mutations = vec![mutation(Action::Confirm(Box::new(clearance)))];
            apply(state, &Command::Write(Write { mutations, ..write.clone() }));
            if i128::from(sum_in(state)) != stock {
                self.fail(Invariant::Settles, format!("a new cluster has not the stock {stock}"));
            }
            for amount in [sum_in(state), 1] {
                let mutations = vec![mutation(Action::Add(-amount))];
                apply(state, &Command::Write(Write { mutations, ..write.clone() }));
            }
            let left = sum_in(state);
            if left != 0 {
                let invariant =
                    if left < 0 { Invariant::NeverNegative } else { Invariant::Settles };
                self.fail(invariant, format!("a new cluster sells all but {left}"));
            }
            return;
        }
        for key in KEYS {
            let put = Operation { key: key.into(), content: Content::value("new"), context: None };
            apply(state, &Command::Write(Write { operations: vec![put], ..write.clone() }));
            let live = live_dots(state.records.get(&(NAMESPACE, key.into())));
            if live.iter().all(|dot| dot.actor != actor) {
                self.fail(Invariant::Settles, format!("a new cluster cannot write `{key}`"));
            }
        }
    }

    /// The only region of a new cluster, after it has restored a backup and taken all steps.
    fn new_cluster(&self, of: usize) -> Option<Region> {
        let ((backup, former), rule) = (self.backup_of(of)?, self.namespace.rule);
        let local = Actor { region: id_of(0), incarnation: 7 * RESTORED_INCARNATION_MIN };
        let policy = match self.has_bug(Mutant::RestoreKeepsPolicy) {
            true => former.clone(),
            false => former.after_restore((local, HybridTime::ZERO), rule, true)?,
        };
        let mut region = Region::new(local.region, BTreeSet::new(), (former, Stage::Suspended), 0);
        region.state = empty(local);
        import(&mut region.state, local, (backup, policy), rule);
        let active = Member { incarnation: local.incarnation, state: MemberState::Active };
        let members: Members = [(local.region, active)].into_iter().collect();
        apply(&mut region.state, &Command::RecordMembers(members.clone()));
        let ended = Reports::default().closed([], &members, &region.frontier());
        apply(&mut region.state, &Command::Close(Close { namespace: NAMESPACE, members, ended }));
        // It may open, and inherit.
        for _ in 0..2 {
            if let Next::Take(step) = region.standing(region.recorded(), |it| it.next()) {
                let (namespace, stamp) = (NAMESPACE, region.recorded().stamp());
                apply(
                    &mut region.state,
                    &Command::TakeStep(TakeStep { namespace, local, stamp, step }),
                );
            }
        }
        Some(region)
    }
}

fn apply(state: &mut MemoryState, command: &Command) {
    let Ok(_) = execute(state, command);
}

/// A shard that has begun the incarnation of a restore.
fn empty(local: Actor) -> MemoryState {
    let mut state = MemoryState::default();
    let start = StartOver { local, known: BTreeMap::new(), members: Members::new() };
    apply(&mut state, &Command::StartOver(start));
    state
}

fn import(
    state: &mut MemoryState,
    local: Actor,
    (backup, policy): (&MemoryState, NamespacePolicy),
    rule: Rule,
) {
    let (namespace, stamp) = (NAMESPACE, policy.stamp());
    apply(
        state,
        &Command::RecordPolicy(Box::new(RecordPolicy { local, policy, is_complete: true })),
    );
    apply(state, &Command::TakeStep(TakeStep { namespace, local, stamp, step: Step::Hold }));
    let repair = MemoryRepair { namespace, rule, local, source: BACKUP };
    repair.commands(state, backup, usize::MAX).iter().for_each(|it| apply(state, it));
}
