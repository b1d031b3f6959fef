//! Settles conflicts with a merge function, as in `tombolo-service`. Any region may do so at any time,
//! which includes every change of the settling region.

use bytes::Bytes;
use tombolo_core::{Command, Dot, HybridTime, Rule, VersionVector, command::SettleMerged};

use crate::{
    invariant::Invariant,
    oracle::{Finding, merge_function},
    region::{Data, NAMESPACE, Waiter},
    step::keys,
};

use super::World;

impl World {
    /// Proposes the result of the function for each key with several values.
    pub(super) fn merge(&mut self, at: usize) {
        let (rule, now) = (self.rule, self.now);
        let region = self.regions.get_mut(at).filter(|it| it.is_active() && rule == Rule::Siblings);
        let Some(region) = region else { return };
        let (actor, time) = (region.actor(), region.stamp(now));
        let records = region.data.memory.visible_records(NAMESPACE);
        for (key, record) in keys().iter().filter_map(|key| Some((key, records.get(key)?))) {
            let live = record.merge_inputs(time);
            if live.len() > 1 {
                let inputs = live.iter().map(|(held, _)| held.dot).collect();
                let value = merge_function(live.iter().map(|&(_, value)| value));
                let (namespace, key) = (NAMESPACE, key.clone());
                let settle =
                    SettleMerged { namespace, actor, time, version: 0, key, inputs, value };
                self.propose(at, Command::SettleMerged(settle), Waiter::None);
            }
        }
    }

    /// Tells the oracle of a result that a region has written, whose frontier was `before`.
    pub(super) fn merged(
        &mut self,
        at: usize,
        settle: &SettleMerged,
        before: VersionVector,
    ) -> Result<(), Finding> {
        let region = &self.regions[at];
        if region.is_rewound {
            return Ok(());
        }
        self.counts.merged += 1;
        let log = region.data.log(settle.actor, before.get(settle.actor) + 1);
        let Some(change) = log.front().cloned() else {
            return Err((Invariant::LogComplete, "a merged value is not in the log".to_owned()));
        };
        self.oracle.merge(change, &before)?;
        if region.is_isolated {
            self.oracle.lose(&region.data.frontier(), &[before]);
        }
        Ok(())
    }
}

/// The dots that a function would get now.
pub(super) fn present_inputs(data: &Data, key: &Bytes, time: HybridTime) -> Vec<Dot> {
    let record = data.memory.visible_records(NAMESPACE).remove(key).unwrap_or_default();
    record.merge_inputs(time).iter().map(|(held, _)| held.dot).collect()
}
