//! The gRPC services. Handlers decode, validate, delegate and encode.

pub(crate) mod access;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod compact;
pub(crate) mod conflict;
pub(crate) mod convert;
pub(crate) mod debug;
pub(crate) mod history;
pub(crate) mod json;
pub(crate) mod kv;
pub(crate) mod large_records;
pub(crate) mod link;
pub(crate) mod membership;
pub(crate) mod namespace;
pub(crate) mod overview;
pub(crate) mod pages;
pub(crate) mod region;
pub(crate) mod repair;
pub(crate) mod reply_limit;
pub(crate) mod retention;
pub(crate) mod scan;
pub(crate) mod schema;
pub(crate) mod typed;
pub(crate) mod watch;
