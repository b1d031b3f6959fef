//! `tombolo sink` with a webhook. `scripts/lib/test-kafka` tests it with Kafka.

mod erasure;
mod events;
mod failures;
mod gaps;
pub(crate) mod harness;
mod lease;
mod moves;
mod options;
mod refusals;
mod snapshots;
mod totals;
