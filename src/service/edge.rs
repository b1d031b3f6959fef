//! Shared by all gRPC services: access control, admission, forwarding, and the mapping of errors.

pub(crate) mod access;
pub(crate) mod admission;
pub(crate) mod audit;
pub(crate) mod forward;
pub(crate) mod gateway;
pub(crate) mod gzip;
pub(crate) mod methods;
pub mod reason;
pub(crate) mod replicated;
pub(crate) mod router;
pub(crate) mod status;
pub(crate) mod streams;
pub(crate) mod targets;
pub(crate) mod trace;
pub(crate) mod user_limits;
pub(crate) mod wrong_port;
