//! Whether this node and its region encrypt their files.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tombolo_core::{NamespaceId, roster::Roster};

use crate::{CatalogPolicy, Topology};

#[derive(Clone, Debug)]
pub struct Encrypted {
    pub node: bool,
    region: Arc<AtomicBool>,
}

impl Encrypted {
    pub fn new(node: bool) -> Self {
        Self { node, region: Arc::default() }
    }

    pub fn follow(&self, roster: &Roster) {
        self.region.store(roster.is_encrypted, Ordering::Release);
    }
}

impl Topology {
    /// Whether a namespace requires encryption of this region, which is not known to have it.
    pub fn lacks_encryption_for(&self, namespace: NamespaceId) -> bool {
        let requires = |it: Arc<CatalogPolicy>| it.policy.version.needs_encryption_in(self.region);
        !self.encrypted.region.load(Ordering::Acquire)
            && self.policies.of(namespace).is_some_and(requires)
    }
}
