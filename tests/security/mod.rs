//! Access control, TLS and the audit log.

pub(crate) mod access;
pub(crate) mod audit;
mod grants;
mod methods;
mod tls;
mod user_limits;
mod withdrawal;
