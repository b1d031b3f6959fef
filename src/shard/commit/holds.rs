//! Holds back new parts while a command waits for the prepared ones, so that commits cannot starve it.
//!
//! A hold lasts as long as those parts take, which depends on the disks. It has no effect while one of them is stuck,
//! because the command could not run anyway.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tombolo_core::{
    Command, HybridTime, NamespaceId,
    command::Write,
    commit::{Parts, Prepared},
    element::user_key,
};

use crate::stuck::STUCK_AGE;

/// How long a hold outlasts a command that has run out of time. Links, splits and policies try again sooner.
const RETRY_TIME: Duration = Duration::from_secs(2);

/// The parts that are held back.
#[derive(Debug)]
pub(super) enum Scope {
    Shard,
    Namespace(NamespaceId),
    Keys(NamespaceId, BTreeSet<Bytes>),
}

impl Scope {
    /// Covers all parts that can obstruct a command ([`tombolo_core::execute::obstacle_of`]).
    pub(super) fn of(command: &Command) -> Self {
        match command {
            Command::Ingest(ingest) => {
                let deltas = ingest.changes.iter().flat_map(|change| &change.deltas);
                Self::Keys(
                    ingest.namespace,
                    deltas.map(|delta| user_key(ingest.rule, &delta.key)).collect(),
                )
            }
            Command::SettleMerged(settle) => Self::Namespace(settle.namespace),
            Command::ChangeResults(change) => Self::Namespace(change.namespace),
            Command::Advance(advance) => Self::Namespace(advance.namespace),
            Command::Merge(merge) => Self::Namespace(merge.namespace),
            Command::Regain(regain) => Self::Namespace(regain.0.namespace),
            Command::TakeStep(step) => Self::Namespace(step.namespace),
            Command::RecordPolicy(record) => Self::Namespace(record.policy.version.namespace),
            _ => Self::Shard,
        }
    }

    fn covers(&self, write: &Write) -> bool {
        match self {
            Self::Shard => true,
            Self::Namespace(id) => *id == write.namespace,
            Self::Keys(id, keys) => {
                let from = |start: &Bytes| keys.range::<Bytes, _>(start..).next().zip(Some(()));
                *id == write.namespace
                    && (write.keys().any(|key| keys.contains(key))
                        || write.ranges().any(|range| range.first_of(from).is_some()))
            }
        }
    }
}

/// The scope of a hold, and its end unless a [`Hold`] keeps it.
type Entry = (Arc<Scope>, Option<Instant>);

#[derive(Debug, Default)]
pub(super) struct Holds(Mutex<Vec<Entry>>);

/// The hold of a command. If it is dropped without [`end`](Self::end), it stays for the command's next attempt.
pub(crate) struct Hold<'a> {
    holds: &'a Holds,
    scope: Arc<Scope>,
}

impl Holds {
    pub(super) fn begin(&self, scope: Scope) -> Hold<'_> {
        let scope = Arc::new(scope);
        self.current().push((Arc::clone(&scope), None));
        Hold { holds: self, scope }
    }

    pub(super) fn hold_all_for(&self, span: Duration) {
        self.current().push((Arc::new(Scope::Shard), Some(Instant::now() + span)));
    }

    /// Whether a part with this write must not be prepared now.
    pub(super) fn holds_back(&self, write: &Write, parts: &Parts, now: HybridTime) -> bool {
        let is_stuck = |Prepared { part, .. }: &Prepared| {
            Duration::from_millis(now.physical_ms().abs_diff(part.checked_at.physical_ms()))
                >= STUCK_AGE
        };
        self.current().iter().any(|(scope, _)| {
            scope.covers(write)
                && !parts
                    .iter()
                    .any(|(_, prepared)| is_stuck(prepared) && scope.covers(&prepared.part.write))
        })
    }

    fn current(&self) -> MutexGuard<'_, Vec<Entry>> {
        let mut holds = self.0.lock();
        holds.retain(|(_, end)| end.is_none_or(|end| Instant::now() < end));
        holds
    }
}

impl Hold<'_> {
    /// For a command that was executed.
    pub(crate) fn end(self) {
        self.holds.current().retain(|(scope, _)| !Arc::ptr_eq(scope, &self.scope));
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        let mut holds = self.holds.current();
        if let Some((_, end)) = holds.iter_mut().find(|(scope, _)| Arc::ptr_eq(scope, &self.scope))
        {
            *end = Some(Instant::now() + RETRY_TIME);
        }
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{
        Content, RequestId,
        catalog::Namespace,
        command::Operation,
        commit::{Attempt, Part},
        request::RequestKey,
    };

    use super::*;

    fn write(key: &'static str) -> Write {
        let operations =
            vec![Operation { key: key.into(), content: Content::Tombstone, context: None }];
        Write { operations, ..Write::new(&Namespace::default_namespace()) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_hold_lasts_until_its_command_is_executed_or_not_repeated() {
        let holds = Holds::default();
        let is_held = || holds.holds_back(&write("a"), &Parts::default(), HybridTime::ZERO);
        let hold = holds.begin(Scope::Shard);
        tokio::time::advance(4 * RETRY_TIME).await;
        assert!(is_held());
        hold.end();
        assert!(!is_held());

        drop(holds.begin(Scope::Shard));
        assert!(is_held());
        tokio::time::advance(RETRY_TIME).await;
        assert!(!is_held());
    }

    #[test]
    fn a_hold_covers_only_its_keys_and_only_while_none_of_their_parts_is_stuck() {
        let (holds, time) = (Holds::default(), HybridTime::ZERO);
        let _hold = holds.begin(Scope::Keys(NamespaceId::DEFAULT, ["a".into(), "b".into()].into()));
        for (locked, age_ms, new, is_held) in [
            ("a", 9_000, "b", true),
            ("a", 9_000, "c", false),
            ("a", 10_000, "b", false),
            ("c", 10_000, "b", true),
        ] {
            let request = RequestKey { id: RequestId { client: 1, number: 1 }, fingerprint: 0 };
            let (written, checks, mutations) = Default::default();
            let part = Part {
                hash: 0,
                write: write(locked),
                checked_at: time,
                request,
                written,
                checks,
                mutations,
            };
            let mut parts = Parts::default();
            parts.insert(Attempt { time, number: 1 }, Prepared { part, decider: 1, number: 1 });
            let now = HybridTime::new(age_ms, 0).unwrap();
            assert_eq!(
                holds.holds_back(&write(new), &parts, now),
                is_held,
                "{locked} {age_ms} {new}"
            );
        }
    }
}
