//! One module for each public gRPC service. Handlers decode, validate, delegate and encode.

pub(crate) mod access;
pub(crate) mod activity;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod debug;
pub(crate) mod metrics;
pub(crate) mod namespace;
pub(crate) mod overview;
mod policy_status;
pub(crate) mod region;
