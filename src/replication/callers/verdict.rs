//! Decides from the answers at a region's addresses whether a caller belongs to that region.

use tombolo_proto::internal::v1::LinkProcess;

/// What this node knows about a process that calls it in the name of a region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The region has not answered yet.
    #[default]
    Pending,
    /// The process itself has answered at an address of the region. Final.
    Member,
    /// Another node of the region lists the caller's address.
    Listed,
    /// Nobody speaks for or against it. The whole region may have moved.
    Unopposed,
    /// The region runs, and does not list the caller's address.
    Stranger,
    /// Another process runs as the same node.
    Twin,
}

/// The answer at one address of a region.
pub(super) struct Witness {
    pub(super) process: LinkProcess,
    pub(super) link_addresses: Vec<String>,
    /// Whether the address is more than the claim of a caller.
    pub(super) is_vouched: bool,
    /// Whether the node has the region's present data, as far as anybody knows.
    pub(super) is_sound: bool,
    pub(super) is_regressed: bool,
}

impl Verdict {
    pub(crate) const fn is_copy(self) -> bool {
        matches!(self, Self::Stranger | Self::Twin)
    }

    pub(crate) const fn is_believed(self) -> bool {
        matches!(self, Self::Member | Self::Listed | Self::Unopposed)
    }

    /// The next verdict. Silence clears no copy, because its original may only be restarting.
    /// A caller that `has_moved` is cleared when the disks at its former addresses turn out to be old.
    pub(super) fn revised(
        self,
        caller: &LinkProcess,
        witnesses: &[Witness],
        has_moved: bool,
    ) -> Self {
        let is_caller = |witness: &Witness| witness.process.id == caller.id;
        let is_same_node =
            |witness: &Witness| witness.is_sound && witness.process.node_id == caller.node_id;
        let vouched = || witnesses.iter().filter(|witness| witness.is_vouched);
        let is_cleared = has_moved && vouched().any(|witness| witness.is_regressed);
        let before = if is_cleared { Self::Unopposed } else { self };
        if vouched().any(is_caller) {
            Self::Member
        } else if before == Self::Twin || vouched().any(is_same_node) {
            Self::Twin
        } else if vouched().any(|witness| witness.link_addresses.contains(&caller.link_address)) {
            Self::Listed
        } else if before == Self::Stranger || vouched().any(|witness| witness.is_sound) {
            Self::Stranger
        } else if witnesses.iter().any(is_same_node) && !witnesses.iter().any(is_caller) {
            // A copy of a region that has moved.
            Self::Twin
        } else {
            Self::Unopposed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    fn witness(id: u64, node_id: u64, listed: &str) -> Witness {
        let process = LinkProcess { id, node_id, link_address: String::new() };
        let link_addresses = vec![listed.to_owned()];
        Witness { process, link_addresses, is_vouched: true, is_sound: true, is_regressed: false }
    }

    #[test]
    fn only_a_sound_node_of_the_region_makes_a_caller_a_copy() {
        let caller = LinkProcess { id: 7, node_id: 1, link_address: "a:1".to_owned() };
        let (itself, original) = (|| witness(7, 1, "a:1"), || witness(8, 1, "a:1"));
        let (lists_it, lacks_it) = (|| witness(9, 2, "a:1"), || witness(10, 3, "b:1"));
        let claimed = |witness: Witness| Witness { is_vouched: false, ..witness };
        let old = || Witness { is_sound: false, is_regressed: true, ..witness(8, 1, "b:1") };
        for (case, before, witnesses, after) in [
            ("a restart", Pending, vec![itself()], Member),
            ("a new node", Pending, vec![lacks_it(), lists_it()], Listed),
            ("a moved node", Stranger, vec![lists_it()], Listed),
            ("a moved region", Pending, vec![], Unopposed),
            ("its old disk starts", Unopposed, vec![old(), claimed(itself())], Unopposed),
            ("a copy of it", Pending, vec![claimed(original())], Twin),
            ("a copy with unchanged settings", Pending, vec![lists_it(), original()], Twin),
            ("its original restarts", Twin, vec![lists_it()], Twin),
            ("a copy of a removed node", Pending, vec![lacks_it()], Stranger),
            ("its region restarts", Stranger, vec![], Stranger),
            ("the original returns", Unopposed, vec![claimed(itself()), original()], Twin),
            ("an operator gives the address", Twin, vec![original(), itself()], Member),
        ] {
            assert_eq!(before.revised(&caller, &witnesses, false), after, "{case}");
        }
        assert_eq!(Twin.revised(&caller, &[old()], true), Unopposed);
        assert_eq!(Twin.revised(&caller, &[old()], false), Twin);
    }
}
