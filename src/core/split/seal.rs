//! The command that ends a shard's work on users' keys.

use std::collections::BTreeMap;

use super::ShardTree;
use crate::{
    codec::fields,
    id::{NamespaceId, ShardId},
    members::Members,
    policy::Recorded,
    record::Rule,
};

/// Fixes the state from which the children of a shard begin. Needs release level 3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seal {
    pub tree: ShardTree,
    pub shard: ShardId,
    /// A namespace's rule says which part of a stored key is the user's.
    pub rules: BTreeMap<NamespaceId, Rule>,
}

/// Why a shard cannot be sealed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealRefusal {
    #[error("the rule of namespace {0} is not known")]
    UnknownRule(NamespaceId),
    #[error("a repair or restore of namespace {0} is running")]
    Staging(NamespaceId),
    #[error("a replica is moving")]
    Moving,
}

/// What a sealed shard keeps for its children. The catalog's shard goes on changing its own members and
/// policies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    pub seal: Seal,
    pub members: Members,
    pub policies: BTreeMap<NamespaceId, Recorded>,
}

fields!(Seal { tree, shard, rules });
fields!(Sealed { seal, members, policies });
