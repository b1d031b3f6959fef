//! Metrics of encryption, placement, splits and certificates.

pub mod encryption;
pub mod placement;
pub mod split;
pub mod tls;
