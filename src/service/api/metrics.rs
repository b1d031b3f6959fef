//! Metrics of encryption, placement, splits and certificates.

pub(crate) mod encryption;
pub(crate) mod placement;
pub(crate) mod split;
pub(crate) mod tls;
