//! Shared by all gRPC services: access control, admission, routing, the mapping of errors, and the
//! conversions and size limits of messages.

pub mod access;
pub mod admission;
pub mod advice;
pub mod ask;
pub mod ask_many;
pub mod audit;
pub mod backlog;
pub mod backoff;
pub mod checks;
pub mod config;
pub mod convert;
pub mod every_node;
pub mod failure;
pub mod forward;
mod forward_many;
pub mod gateway;
pub mod gzip;
pub mod hosts;
pub mod key_samples;
pub mod memory;
pub mod methods;
pub mod metrics;
pub mod pages;
pub mod parts;
pub mod readers;
pub mod reason;
pub mod replicated;
pub mod reply_limit;
pub mod routing;
pub mod splits;
pub mod status;
pub mod streams;
mod targets;
pub mod trace;
pub mod user_limits;
pub mod wrong_port;
