//! The overview of a cluster.
