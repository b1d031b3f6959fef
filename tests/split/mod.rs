//! Clusters whose shards split.

mod nodes;
