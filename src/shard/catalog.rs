//! A node's view of the cluster's metadata: the regions, nodes and namespaces, and who may use them.
//!
//! * [`Topology`]: the regions and nodes, from the configuration and the catalog.
//! * [`Catalog`]: the namespaces, and the policy of access control.
//! * [`ProtectedNode`]: the nodes that have access control, and the heads of their audit logs.
//! * [`Homes`]: the home region of the catalog, according to other nodes and regions.
//! * [`Policies`]: the policies of namespaces, and the regions' progress with them.
//! * [`NamespaceErasures`]: the erasures of keys, and the regions' progress with them.
//! * `encryption`: keeps namespaces that require encryption away from nodes without it.
//! * [`Levels`]: the release levels of the regions.
//!
//! Not here: changes (`tombolo-control`), the format of an entry ([`tombolo_core::catalog`]), and the effect
//! of a decision on a region ([`tombolo_core::members`]).

mod access;
mod deletions;
mod encryption;
mod erasures;
mod homes;
mod levels;
mod policies;
mod protected;
mod roster;
mod splits;
mod topology;
mod view;

pub use access::versions_of;
pub use deletions::DeletedNamespace;
pub use encryption::{Encrypted, has_required_encryption};
pub use erasures::NamespaceErasures;
pub use homes::{Homes, Reporter};
pub use levels::{Levels, wait_end};
pub use policies::{CatalogPolicy, Policies, PolicyView};
pub use protected::ProtectedNode;
pub use splits::KnownSplits;
pub use tombolo_core::catalog::Region;
pub use topology::{Node, Nodes, Regions, Topology};
pub use view::{Catalog, Namespaces, collisions::shared_number_key, read_catalog, read_records};
