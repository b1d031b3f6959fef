//! Cluster metadata: the regions, nodes and namespaces, and who may use them.
//!
//! * [`Topology`]: the regions and nodes, from the configuration and the catalog.
//! * [`Catalog`]: the namespaces, and the policy of access control.
//! * `write`: changes the catalog, on the leader of its shard.
//! * `roster`: changes the nodes of this region.
//! * `access`: changes users, roles and tokens, which are in the same shard.
//! * [`ProtectedNode`]: the nodes that have access control, and the heads of their audit logs.
//! * [`Homes`]: the home region of the catalog, according to other nodes and regions.
//! * [`Policies`]: the policies of namespaces, and the regions' progress with them.
//! * `encryption`: keeps namespaces that require encryption away from nodes without it.
//! * `history`: reads the earlier versions and failovers of a policy.
//! * [`Levels`]: the release levels of the regions.
//! * [`reconcile_membership`]: copies decisions on regions from the catalog to the log of every
//!   shard.
//!
//! Not here: the format of an entry ([`tombolo_core::catalog`]), and the effect of a decision on a
//! region ([`tombolo_core::members`]).

mod access;
mod deletions;
mod encryption;
mod format5;
mod history;
mod homes;
mod levels;
mod membership;
mod policies;
mod protected;
mod regressed;
mod roster;
mod splits;
mod topology;
mod view;
pub(crate) mod write;

pub use access::AccessError;
pub use deletions::DeletedNamespace;
pub use encryption::{Encrypted, admit_unencrypted, has_required_encryption};
pub use history::{HistoryCursor, HistoryEntry};
pub use homes::{Homes, Reporter};
pub use levels::{Levels, UnreadyRegions};
pub(crate) use membership::propose_decisions;
pub use membership::reconcile_membership;
pub use policies::{CatalogPolicy, Policies, PolicyView};
pub use protected::ProtectedNode;
pub use roster::NodesError;
pub use splits::Splits;
pub use tombolo_core::catalog::Region;
pub use topology::{Node, Nodes, Regions, Topology};
pub use view::{Catalog, Namespaces};
pub use write::{CatalogError, PolicyChange, PolicyOutcome, policy_etag};
