//! The pure core: identities, causality, merging, and the state machine of a shard.
//!
//! The same input gives the same output on every machine and in every version, because otherwise
//! replicas and regions would diverge. So there is no I/O, no clock, no randomness, no hash-map
//! order, and no floating point; `.clippy.toml` of this folder bans them.
//!
//! Reading order: [`id`], [`vector`], [`record`] (the merge), [`change`] (the unit of replication),
//! [`command`] and [`mod@execute`] (the state machine), [`element`] and [`typed`] (counters, sets
//! and maps), [`document`], [`token`], [`hlc`] and [`clock_guard`]. [`outgoing`], [`pending`], [`relay`],
//! [`repair`] and [`staging`] implement replication, [`feed`] change feeds, [`members`] the
//! rules of membership for regions, and [`roster`] those for nodes; [`allocator`] assigns shards to them,
//! [`split`] divides shards, and [`commit`] spans several.
//! [`reports`] and [`stability`] determine which data may be dropped. [`access`] decides what
//! callers may do, and [`policy`] where a namespace may be and who writes it.
//! [`migrate`] reads the data of earlier releases.
//!
//! Not here: storage, consensus, networks, and every decision about *when* something happens.

pub mod access;
mod address;
pub mod allocator;
pub mod annex;
pub mod bounded;
pub mod branch;
pub mod catalog;
pub mod change;
pub mod clock_guard;
pub mod cluster_id;
pub mod codec;
pub mod command;
pub mod commit;
pub mod document;
pub mod element;
pub mod erasure;
pub mod execute;
pub mod feed;
pub mod hlc;
pub mod id;
pub mod index;
pub mod integrity;
pub mod intent;
pub mod key;
pub mod key_hash;
pub mod late;
pub mod ledger;
pub mod level;
pub mod limits;
pub mod lock;
pub mod members;
pub mod merkle;
pub mod migrate;
pub mod outgoing;
pub mod pending;
pub mod policy;
pub mod pull;
pub mod readers;
pub mod recent;
pub mod record;
pub mod relay;
pub mod repair;
pub mod reports;
pub mod request;
pub mod retention;
pub mod roster;
mod small_map;
pub mod split;
pub mod stability;
pub mod staging;
pub mod stamp;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod token;
pub mod typed;
pub mod vector;
pub mod witness;

pub use address::is_address;
pub use change::Change;
pub use codec::DecodeError;
pub use command::{Command, Outcome, decode_batch, encode_batch};
pub use execute::{ShardState, execute};
pub use hlc::{HybridClock, HybridTime};
pub use id::{Actor, Dot, NamespaceId, NodeId, RegionId, RequestId, ShardId};
pub use members::{Member, MemberState, Members};
pub use record::{Content, Record, Rule};
pub use vector::VersionVector;

/// Keeps the seeds of failures beside the test's source, as in `tests.seeds`, and runs them first.
#[cfg(test)]
fn with_seeds() -> proptest::test_runner::Config {
    use proptest::test_runner::{Config, FileFailurePersistence};
    Config::with_failure_persistence(FileFailurePersistence::WithSource("seeds"))
}
