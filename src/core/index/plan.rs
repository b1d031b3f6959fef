//! Plans the steps of builds.
//!
//! The builds that are furthest back go first, until they reach the next build. From there on, they share their steps.

use bytes::Bytes;

use super::{Build, BuildStep, Indexes, KeyBound, Records, each_value};

/// A replica keeps the entries of a step in memory, so no debt makes a step larger than this.
const ENTRIES_BYTES_MAX: usize = 32 << 20;

/// A step ends at its limit of keys, or of the bytes of values and entries. It has at least one key.
#[derive(Clone, Copy, Debug)]
pub struct StepLimits {
    pub keys: u64,
    pub bytes: usize,
}

impl Indexes {
    /// The next step of each build that is due; none if all have ended. They pass `debt` keys in spite of the limits.
    ///
    /// # Errors
    /// If a record cannot be read.
    pub fn next_steps<R: Records>(
        &self,
        records: &R,
        limits: StepLimits,
        debt: u64,
    ) -> Result<Vec<BuildStep>, R::Error> {
        let cursors = self.builds.values().filter_map(|build| build.next.as_ref());
        let Some(from) = cursors.clone().min() else { return Ok(Vec::new()) };
        let due: Vec<(&u64, &Build)> =
            self.builds.iter().filter(|(_, build)| build.next.as_ref() == Some(from)).collect();
        let next_build = KeyBound::of(cursors.filter(|&next| from < next).min());
        let ends = due.iter().map(|(_, build)| build.definition.keys().end);
        let mut to = ends.max().unwrap_or(KeyBound::End).min(next_build);
        let range = KeyBound::Key(from.clone())..to.clone();
        let mut keys = 0;
        let mut values_bytes = 0;
        let mut entries_bytes = 0;
        each_value(records, self.rule, &range, |value| {
            let is_full = limits.keys <= keys || limits.bytes <= values_bytes + entries_bytes;
            if (is_full && debt.max(1) <= keys) || ENTRIES_BYTES_MAX <= entries_bytes {
                to = KeyBound::Key(value.key);
                return false;
            }
            let parsed = value.parse();
            for (_, build) in &due {
                let entries = build.definition.entries(&value.key, &parsed, build.formats.target());
                entries_bytes += entries.iter().map(Bytes::len).sum::<usize>();
            }
            values_bytes += value.texts.iter().map(Bytes::len).sum::<usize>();
            keys += 1;
            true
        })?;
        let step = |(&id, build): (&u64, &Build)| {
            let to = to.key().filter(|_| to < build.definition.keys().end).cloned();
            BuildStep { id, from: from.clone(), to, keys }
        };
        Ok(due.into_iter().map(step).collect())
    }
}
