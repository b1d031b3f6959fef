//! Clusters whose shards split.
