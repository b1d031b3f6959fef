//! What a node knows of its cluster: the regions, nodes and shards, their release levels, the policies of
//! namespaces, and the clocks.
//!
//! Everything here is a cache in memory. It reads no data, and calls no other node.
//!
//! Not here: filling the caches from the catalog and the roster (`tombolo-shard`), and changes (`tombolo-control`).

mod clock;
mod config;
mod deletions;
mod encryption;
mod homes;
mod levels;
mod policies;
mod splits;
mod topology;

pub use clock::{Clock, ClockError, NodeClock, RegionClock, RegionClockChange};
pub use config::{ClockConfig, LedgerConfig, PlacementConfig};
pub use deletions::DeletedNamespace;
pub use encryption::Encrypted;
pub use homes::{Homes, Reporter};
pub use levels::Levels;
pub use policies::{CatalogPolicy, NamespaceErasures, Policies, PolicyView, Scope};
pub use splits::KnownSplits;
pub use topology::{Node, Nodes, Regions, Topology, publish};
