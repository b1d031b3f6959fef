//! Metrics of this node's certificate.

use std::{fmt, time::SystemTime};

use tombolo_metrics::{Collector, DescriptorEncoder, Exposition};
use tombolo_net::Security;

/// Exports nothing if connections are not encrypted.
#[derive(Debug)]
pub struct TlsMetrics(pub Security);

impl Collector for TlsMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(status) = self.0.status() else { return Ok(()) };
        let since_epoch = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).ok();
        let mut out = Exposition(encoder);
        out.gauge(
            "tombolo_tls_certificate_expiry_timestamp_seconds",
            "Time at which the certificate in use expires",
            status.expires_at.and_then(since_epoch).map(|time| time.as_secs()),
        )?;
        out.gauge(
            "tombolo_tls_required",
            "1 if connections without TLS are refused",
            u64::from(status.is_required),
        )?;
        out.counter(
            "tombolo_tls_plaintext_clients_total",
            "Connections without TLS to the ports for clients and monitoring",
            status.plaintext_clients,
        )?;
        out.counter(
            "tombolo_tls_failed_reloads_total",
            "Attempts to load certificates that failed; the previous ones stay in use",
            status.failed_reloads,
        )
    }
}
