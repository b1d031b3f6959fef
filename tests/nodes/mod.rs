//! A region's nodes: their leaders, clocks, disks and upgrades.

mod changes;
pub(crate) mod cleanup;
mod clocks;
mod damage;
mod healing;
mod leaders;
mod other_nodes;
mod support;
mod upgrades;
