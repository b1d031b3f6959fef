//! Regions: their membership, and the comparisons between them.

mod compare;
mod copies;
pub(crate) mod members;
mod repair_cost;
mod replication;
