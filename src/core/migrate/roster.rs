//! The encoding of a roster, which depends on its level, and the lift of an old roster to the level [`OLDEST`].

use std::collections::BTreeSet;

use crate::{
    codec::{AddedFlag, Codec, DecodeError, Reader, Writer},
    level::{FOURTH, OLDEST, THIRD},
    roster::{Placement, Roster},
    split::SplitDecision,
};

/// Below this level, a roster has only its nodes.
const PLACEMENT: u32 = THIRD;
/// Below this level, a decision to split is fixed at once.
const SPLIT_CANCELLATIONS: u32 = FOURTH;

impl Roster {
    /// Whether an earlier release has written this roster before all regions had the level [`OLDEST`].
    pub const fn needs_lift(&self) -> bool {
        0 < self.version && (self.level < OLDEST || self.shared_level < OLDEST)
    }

    /// Every change must do this, because the old encodings would drop parts of it.
    pub(crate) fn lift(&mut self) {
        self.level = self.level.max(OLDEST);
        self.shared_level = self.shared_level.max(OLDEST);
    }
}

impl Codec for Roster {
    const BYTES_MIN: usize = 5;

    fn encode(&self, writer: &mut Writer) {
        self.version.encode(writer);
        self.level.encode(writer);
        self.next_id.encode(writer);
        self.nodes.encode(writer);
        self.removed.encode(writer);
        if PLACEMENT <= self.level {
            self.shared_level.encode(writer);
            self.placement.encode(writer);
            self.skipped_ids.encode(writer);
            AddedFlag(self.is_encrypted).encode(writer);
            self.split.map(|it| (it.tree, it.count)).encode(writer);
        }
        if let Some(split) = self.split.filter(|_| SPLIT_CANCELLATIONS <= self.level) {
            ((split.fixed, split.peak), split.round).encode(writer);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (version, level) = (Codec::decode(reader)?, Codec::decode(reader)?);
        let next_id = Codec::decode(reader)?;
        let (nodes, removed) = (Codec::decode(reader)?, Codec::decode(reader)?);
        let (shared_level, placement) =
            if PLACEMENT <= level { Codec::decode(reader)? } else { (0, Placement::default()) };
        let skipped_ids = if PLACEMENT <= level { Codec::decode(reader)? } else { BTreeSet::new() };
        let is_encrypted = PLACEMENT <= level && AddedFlag::decode(reader)?.0;
        let split: Option<_> = if PLACEMENT <= level { Codec::decode(reader)? } else { None };
        let mut split = split.map(|(tree, count)| SplitDecision::fixed_at(tree, count));
        if let Some(split) = split.as_mut().filter(|_| SPLIT_CANCELLATIONS <= level) {
            ((split.fixed, split.peak), split.round) = Codec::decode(reader)?;
        }
        Ok(Self {
            version,
            level,
            shared_level,
            next_id,
            skipped_ids,
            nodes,
            removed,
            placement,
            is_encrypted,
            split,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        id::NodeId,
        level::{FIRST, NEWEST},
        migrate::must_stop_first,
        roster::{Addresses, Applicant},
    };

    #[test]
    fn an_old_roster_is_decoded_as_it_is_and_lifted_by_any_change() {
        let old = Roster { shared_level: 0, ..Roster::new(FIRST, []) };
        assert_eq!(Roster::from_bytes(old.to_bytes()).as_ref(), Ok(&old));
        assert!(old.needs_lift());

        let applicant = Applicant {
            directory: "new".to_owned(),
            addresses: Addresses::default(),
            id: None,
            zone: Some("a".to_owned()),
        };
        let next = old.admit(&applicant, |_| true).unwrap().1.unwrap();
        let stored = Roster::from_bytes(next.to_bytes()).unwrap();
        assert_eq!((stored.level, stored.shared_level), (OLDEST, OLDEST));
        assert_eq!(stored.placement.zones[&NodeId(1)], "a");
    }

    #[test]
    fn release_0_6_may_keep_running_only_if_all_regions_have_its_level() {
        let finished = Roster::new(OLDEST, []);
        let unfinished = Roster { shared_level: FOURTH, ..finished.clone() };
        let must_stop = |roster: &Roster| {
            [FOURTH, OLDEST, NEWEST].map(|supported| must_stop_first(supported, roster))
        };
        assert_eq!(must_stop(&unfinished), [true, true, false]);
        assert_eq!(must_stop(&Roster::default()), [true, false, false]);
        // An older node that returns late stops by itself.
        assert_eq!(must_stop(&finished), [false; 3]);
    }
}
