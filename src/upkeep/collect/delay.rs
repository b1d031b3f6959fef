//! Delays the trimming of change logs, so that a large job does not push out its own beginning.
//!
//! The delay counts from when this node would have trimmed a change, so it depends on no clock of another region. A new
//! leader begins it again.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;
use tombolo_core::{NamespaceId, VersionVector};

/// The most positions that wait for one log.
const POSITIONS_MAX: u32 = 20;

/// For each log, the positions up to which it could be trimmed, and since when; the oldest first.
#[derive(Debug, Default)]
pub(super) struct TrimDelay(BTreeMap<NamespaceId, VecDeque<(Instant, VersionVector)>>);

impl TrimDelay {
    /// The part of `wanted` that was already wanted `delay` ago.
    pub(super) fn due(
        &mut self,
        namespace: NamespaceId,
        wanted: &VersionVector,
        delay: Duration,
        now: Instant,
    ) -> VersionVector {
        if wanted.is_empty() || delay.is_zero() {
            self.0.remove(&namespace);
            return wanted.clone();
        }
        let positions = self.0.entry(namespace).or_default();
        if positions.back().is_none_or(|(since, _)| delay / POSITIONS_MAX <= now - *since) {
            positions.push_back((now, wanted.clone()));
        }
        let due = positions.iter().take_while(|(since, _)| delay <= now - *since).count();
        // The latest one stays, because a slow region may keep the log from being trimmed so far.
        positions.drain(..due.saturating_sub(1));
        positions.front().filter(|_| due > 0).map(|(_, upto)| upto.meet(wanted)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{Actor, RegionId};

    use super::*;

    #[test]
    fn a_position_is_due_after_the_delay_and_few_are_remembered() {
        let (actor, id) = (Actor { region: RegionId(1), incarnation: 1 }, NamespaceId::DEFAULT);
        let (mut delay, start) = (TrimDelay::default(), Instant::now());
        for second in 1..2000 {
            let (wanted, now) =
                ([(actor, second)].into_iter().collect(), start + Duration::from_secs(second));
            let due = delay.due(id, &wanted, Duration::from_secs(600), now).get(actor);
            assert!(
                (second.saturating_sub(630)..=second.saturating_sub(600)).contains(&due),
                "{due} at {second}"
            );
            assert!(delay.0[&id].len() <= 22);
        }
    }
}
