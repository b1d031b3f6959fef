//! Shared by all gRPC services: access control, admission, forwarding, the mapping of errors, and the
//! conversions and size limits of messages.
//!
//! Of this crate, it uses only `config` and `metrics`; `scripts/layers` checks that.

pub(crate) mod access;
pub(crate) mod admission;
pub(crate) mod advice;
pub(crate) mod ask;
pub(crate) mod ask_many;
pub(crate) mod audit;
pub(crate) mod backoff;
pub(crate) mod checks;
pub(crate) mod convert;
pub(crate) mod every_node;
pub(crate) mod forward;
pub(crate) mod gateway;
pub(crate) mod gzip;
pub(crate) mod hosts;
pub(crate) mod key_samples;
pub(crate) mod memory;
pub(crate) mod methods;
pub(crate) mod pages;
pub mod reason;
pub(crate) mod replicated;
pub(crate) mod reply_limit;
pub(crate) mod splits;
pub(crate) mod status;
pub(crate) mod streams;
pub(crate) mod targets;
pub(crate) mod trace;
pub(crate) mod user_limits;
pub(crate) mod wrong_port;
