//! Writes that were made after a backup, but are stamped before it, because a clock was set back.
//!
//! No `--since` could select them by their stamps. So they count from when they were archived, or from the horizon before
//! that if the archive's own clock is the wrong one. Other wrong stamps are not corrected: the clock may instead have
//! been ahead before, and the horizon with it.
//!
//! A plan names these writes by their numbers, because a later pass may read other horizons, or none.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tombolo_core::{ShardId, split::ShardTree};

use super::{history::Data, plan::Filter};
use crate::{Error, log::Entry};

/// The changes of one actor in a shard, from the first misdated one to the last.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Misdated {
    shard: u16,
    region: u16,
    incarnation: u32,
    first: u64,
    last: u64,
}

impl Misdated {
    /// Those that count from a time in the filter's window.
    pub(super) fn find(data: &mut Data, filter: &Filter) -> Result<Vec<Self>, Error> {
        let (window, mut found) =
            (filter.since..=filter.until.unwrap_or(u64::MAX), BTreeMap::new());
        for entry in data.log.entries()? {
            let entry = entry?;
            let Entry { shard, archived, ref change, .. } = entry;
            let time = data.horizon_of_misdated(&entry).map(|it| it.max(archived.physical_ms()));
            if time.is_some_and(|time| window.contains(&time)) {
                let (region, incarnation, seq) =
                    (change.actor.region.0, change.actor.incarnation, change.first_seq);
                let range = Self { shard: shard.0, region, incarnation, first: seq, last: seq };
                found.entry((shard, change.actor)).or_insert(range).last = seq;
            }
        }
        Ok(found.into_values().collect())
    }

    pub(super) fn has(&self, Entry { shard, change, .. }: &Entry, tree: ShardTree) -> bool {
        // The children of a split inherit the changes of their parent, and continue its numbers.
        let own = ShardId(self.shard);
        (self.region, self.incarnation) == (change.actor.region.0, change.actor.incarnation)
            && (self.first..=self.last).contains(&change.first_seq)
            && (tree.is_within(*shard, own) || tree.is_within(own, *shard))
    }
}
