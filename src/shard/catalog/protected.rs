//! The nodes that have access control, and the heads of their audit logs.
//!
//! They are entries of the namespace `access`, beside users, roles and tokens, and are replicated
//! with them. So nodes without access control know that others have it, and the end of an audit log
//! cannot be removed unnoticed.
//!
//! The last head of each run of a node's process is kept, not only the newest one: while the process
//! runs, a changed line does not match the next one that it writes, but after a restart, it
//! continues a changed log.
//!
//! Not here: when a node reports itself (`tombolo-service`).

use std::collections::BTreeMap;

use tombolo_core::{access::policy::Merge, catalog::Entry, codec::fields};

/// A node that has access control, or had it once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProtectedNode {
    /// Its region and number, such as `us-1`.
    pub name: String,
    /// The last known heads of its audit log (`SEQ:HASH`), one for each run of its process, by the
    /// start of the process in milliseconds since the Unix epoch. Empty without an audit log.
    pub heads: BTreeMap<u64, String>,
}

fields!(ProtectedNode { name, heads });

impl Merge for ProtectedNode {
    fn merge(mut self, other: Self) -> Self {
        for (run, head) in other.heads {
            let known = self.heads.entry(run).or_default();
            // Hashes have one length, so this compares the numbers of the lines first.
            if (known.len(), &*known) < (head.len(), &head) {
                *known = head;
            }
        }
        self
    }
}

impl Entry for ProtectedNode {
    const KIND: &'static str = "node";
    type Id = str;

    fn id(&self) -> &str {
        &self.name
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{
        access::{Role, Token, User},
        catalog::{access_bytes, access_key, access_keys, merged},
    };

    use super::*;

    fn node(heads: &[(u64, &str)]) -> ProtectedNode {
        let heads = heads.iter().map(|&(run, head)| (run, head.to_owned())).collect();
        ProtectedNode { name: "us-1".to_owned(), heads }
    }

    #[test]
    fn the_stored_form_does_not_change() {
        assert_eq!(access_bytes(&node(&[(1, "9:ff")])), &b"\x01\x04us-1\x01\x01\x049:ff"[..]);
    }

    #[test]
    fn concurrent_versions_keep_all_runs_and_the_later_head_of_each() {
        let versions = [node(&[(1, "9:ff"), (2, "12:00")]), node(&[(1, "10:00"), (3, "20:00")])];
        let merged = merged(versions.each_ref().map(access_bytes)).unwrap();
        assert_eq!(merged, Some(node(&[(1, "10:00"), (2, "12:00"), (3, "20:00")])));
    }

    #[test]
    fn a_node_is_not_mistaken_for_a_user_role_or_token() {
        let key = access_key::<ProtectedNode>("us-1");
        assert!(access_keys::<ProtectedNode>().contains(&key));
        let others = [access_keys::<User>(), access_keys::<Role>(), access_keys::<Token>()];
        assert!(others.iter().all(|keys| !keys.contains(&key)));
    }
}
