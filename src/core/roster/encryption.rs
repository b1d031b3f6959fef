//! Whether all nodes of a region encrypt their files.
//!
//! A data directory is encrypted from its creation, or never, and a node has only one. So
//! [`Roster::is_encrypted`] stays true until another node joins, also while nodes are down.

use std::collections::{BTreeMap, BTreeSet};

use super::{Roster, RosterNode};
use crate::id::NodeId;

impl Roster {
    /// The nodes that are not known to be encrypted. `encrypted`: the ids of the encrypted data
    /// directories that nodes have reported.
    pub fn not_encrypted(&self, encrypted: &BTreeMap<NodeId, String>) -> BTreeSet<NodeId> {
        let has_reported = |id, node: &RosterNode| {
            encrypted.get(id).is_some_and(|it| node.known_directory() == Some(it.as_str()))
        };
        let others = self.nodes.iter().filter(|&(id, node)| !has_reported(id, node));
        others.map(|(id, _)| *id).collect()
    }

    /// Records that all nodes are encrypted; `None` if that is recorded, or the reports do not show it.
    pub fn record_encryption(&self, encrypted: &BTreeMap<NodeId, String>) -> Option<Self> {
        let is_new = 0 < self.version && !self.is_encrypted;
        (is_new && self.not_encrypted(encrypted).is_empty())
            .then(|| self.changed(|next| next.is_encrypted = true))
    }

    /// The change that must precede the admission of a node without encryption.
    #[must_use]
    pub fn without_encryption(&self) -> Self {
        self.changed(|next| next.is_encrypted = false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{level::OLDEST, roster::Addresses};

    fn reports(directories: &[&str]) -> BTreeMap<NodeId, String> {
        (1..).map(NodeId).zip(directories.iter().map(|&it| it.to_owned())).collect()
    }

    fn roster(directories: &[&str]) -> Roster {
        let node = |(id, directory)| {
            (id, RosterNode { directory, addresses: Addresses::default(), is_drained: false })
        };
        Roster::new(OLDEST, reports(directories).into_iter().map(node))
    }

    #[test]
    fn encryption_is_recorded_only_if_every_node_reports_its_own_directory() {
        let (region, all) = (roster(&["a", "b"]), reports(&["a", "b"]));
        for partial in [&["a"][..], &["a", ""], &["a", "emptied"]] {
            assert_eq!(region.not_encrypted(&reports(partial)), [NodeId(2)].into());
            assert_eq!(region.record_encryption(&reports(partial)), None);
        }
        assert_eq!(roster(&["a", ""]).record_encryption(&reports(&["a", ""])), None);
        assert_eq!(Roster::default().record_encryption(&all), None);

        let recorded = region.record_encryption(&all).unwrap();
        assert!(recorded.is_encrypted && recorded.follows(&region));
        assert_eq!(recorded.record_encryption(&all), None);
        assert_eq!(Roster::from_bytes(recorded.to_bytes()), Ok(recorded));
    }
}
