//! Namespace policies: which regions hold a namespace, and which may write it.
//!
//! A policy travels like a membership decision. The catalog replicates its [`Version`]s, each shard
//! copies the newest one into its own log, and the state machine obeys what that log has
//! [`Recorded`]. A namespace without a version is held and written by every region.
//!
//! * [`Planner`]: the versions and failovers that an operator may ask for.
//! * [`Recorded`]: what one shard may do with the namespace, and with which regions.
//! * [`Progress`]: what a region tells the others about its shards, through the catalog.
//! * [`Standing`]: the next [`Step`] of a shard, or the regions for which it waits.
//!
//! Invariants:
//! * No write reaches a region that its version and all later ones exclude. A sender reads its
//!   [`Stamp`] after the data, and a receiver uses nothing before it has recorded that stamp.
//! * A leaver erases only what every holder that is not fenced has.
//! * Without a failover, at most one region accepts writes of a key that has a home, and it has all
//!   writes of the earlier homes.
//!
//! Not here: the catalog's keys ([`crate::catalog`]), and when a step is proposed (`tombolo-control`).

mod attachment;
mod epoch;
mod heirs;
mod plan;
mod progress;
mod proof;
mod quorum;
mod recorded;
mod restore;
mod settings;
mod standing;
mod takeover;
mod version;

pub use attachment::AttachmentId;
pub use epoch::{Epoch, EpochKind, HOMES_MAX, Homes, Writers};
pub use plan::{Consent, Planner, PolicyError, Wanted};
pub use progress::{NodeErasure, Progress, ShardProgress};
pub use proof::ErasureReport;
pub use quorum::Quorum;
pub use recorded::{Recorded, Refusal, Stage, Step};
pub use settings::{
    Elsewhere, FailoverMode, ISOLATION_AFTER_DEFAULT_MS, Labels, OnIsolation, Priority, Retention,
    Schedule, Settings, check_labels,
};
pub use standing::{Next, Standing};
pub use version::{Account, Author, Failover, NamespacePolicy, Stamp, Version};

#[cfg(test)]
mod tests;
