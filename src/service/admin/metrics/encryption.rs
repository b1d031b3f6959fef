//! Metrics of the keys of this node's data directory.

use std::{fmt, sync::Arc};

use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};

use crate::cluster::encryption::{Encryption, status_of};

/// Exports zeros if the directory is not encrypted.
#[derive(Debug)]
pub struct EncryptionMetrics(pub Option<Arc<dyn Encryption>>);

impl Collector for EncryptionMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (status, mut out) = (status_of(self.0.as_deref()), Exposition(encoder));
        let oldest = status.data_keys.first().and_then(|it| it.create_time);
        out.gauge(
            "tombolo_encryption_enabled",
            "1 if the data directory is encrypted",
            status.encrypted,
        )?;
        out.gauge(
            "tombolo_encryption_master_key_unavailable",
            "1 if the key file or key command no longer opens the data directory",
            !status.key_problem.is_empty(),
        )?;
        out.gauge(
            "tombolo_encryption_data_keys",
            "Data keys in use; more than 1 during a renewal",
            status.data_keys.len() as u64,
        )?;
        out.gauge(
            "tombolo_encryption_data_key_timestamp_seconds",
            "Time at which the oldest data key in use was created; 0 without encryption",
            oldest.map_or(0, |it| it.seconds.unsigned_abs()),
        )?;
        out.gauge(
            "tombolo_encryption_renewal_remaining_bytes",
            "Size of the files that still use an older data key",
            status.data_keys.iter().rev().skip(1).map(|it| it.bytes).sum::<u64>(),
        )
    }
}
