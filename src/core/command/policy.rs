//! Commands that record a namespace's policy and carry it out ([`crate::policy`]). They need release
//! level 2.

use crate::{
    codec::fields,
    id::{Actor, NamespaceId},
    policy::{NamespacePolicy, Stamp, Step},
};

/// Records the catalog's policy, as far as it is newer than the recorded one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordPolicy {
    /// The region that executes the command. It has no effect in another incarnation.
    pub local: Actor,
    pub policy: NamespacePolicy,
    /// Whether the region's catalog is complete in this incarnation. Only then does the policy replace
    /// that of an earlier incarnation, which the cluster may never have had.
    pub is_complete: bool,
}

/// Takes a step, unless the shard has recorded another policy since it was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeStep {
    pub namespace: NamespaceId,
    pub local: Actor,
    pub stamp: Stamp,
    pub step: Step,
}

/// Erases a deleted namespace without a handover, values for review included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EraseDeleted {
    pub namespace: NamespaceId,
    pub local: Actor,
}

fields!(RecordPolicy { local, policy, is_complete });
fields!(TakeStep { namespace, local, stamp, step });
fields!(EraseDeleted { namespace, local });
