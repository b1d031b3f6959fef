//! Reads the cluster's metadata from the catalog and the roster into a node's caches.
//!
//! * [`Catalog`]: the namespaces, and the policy of access control.
//! * [`ProtectedNode`]: the nodes that have access control, and the heads of their audit logs.
//! * [`Topology`] and its parts: the other caches.
//!
//! Not here: changes (`tombolo-control`), the format of an entry ([`tombolo_core::catalog`]), and the effect
//! of a decision on a region ([`tombolo_core::members`]).

mod access;
mod deleted;
mod encryption;
mod erasures;
mod levels;
mod policies;
mod protected;
mod roster;
mod view;

pub use access::versions_of;
pub use encryption::has_required_encryption;
pub use levels::wait_end;
pub use protected::ProtectedNode;
pub use tombolo_core::catalog::Region;
pub use tombolo_topology::{
    CatalogPolicy, DeletedNamespace, Encrypted, Homes, KnownSplits, Levels, NamespaceErasures,
    Node, Nodes, Policies, PolicyView, Regions, Reporter, Topology,
};
pub use view::{Catalog, Namespaces, collisions::shared_number_key, read_catalog, read_records};
