//! Section `[tracing]` of a server's configuration.

use std::path::PathBuf;

use tombolo_net::TlsFiles;
use tombolo_settings::{Kind, Reporter, integer, settings};

settings! {
    /// Section `[tracing]`: OpenTelemetry traces of requests.
    pub struct TracingConfig {
        /// Address of the receiver of traces, which must accept OTLP over gRPC.
        pub endpoint: Option<String> =
            Kind::Address.optional("no traces are recorded", "collector.example.com:4317"),
        /// One in this many reads and writes is traced; 1: all; 0: only those whose callers ask for it.
        pub sample_one_in: u64 = integer(100, 0..=1_000_000_000),
        /// Whether a request with a traceparent is traced exactly if its caller has sampled it.
        pub follow_callers: bool = Kind::Bool.with_default(true),
        /// Certificates of the authorities that may have issued the receiver's certificate (PEM).
        pub ca: Option<PathBuf> =
            Kind::Text.optional("traces are not encrypted", "/etc/tombolo/collector-ca.crt"),
        /// Certificate that this node shows to the receiver (PEM).
        pub cert: Option<PathBuf> = Kind::Text.optional("none", "/etc/tombolo/traces.crt"),
        /// Private key of that certificate (PEM).
        pub key: Option<PathBuf> = Kind::Text.optional("none", "/etc/tombolo/traces.key"),
    }
}

impl TracingConfig {
    /// Reports missing files.
    pub(crate) fn check(&self, report: &mut Reporter<'_>) {
        if self.cert.is_none() && self.key.is_none() {
            return;
        }
        let files =
            [("tracing.ca", &self.ca), ("tracing.cert", &self.cert), ("tracing.key", &self.key)];
        for (key, _) in files.into_iter().filter(|(_, file)| file.is_none()) {
            let problem = "missing, although [tracing] has a certificate or a key".to_owned();
            report(
                key,
                problem,
                "set tracing.ca, tracing.cert and tracing.key, or only tracing.ca",
            );
        }
    }

    /// `None` if no connection with TLS is opened.
    pub(super) fn tls_files(&self) -> Option<TlsFiles> {
        let ca = self.ca.clone().filter(|_| self.endpoint.is_some())?;
        Some(TlsFiles { ca, identity: self.cert.clone().zip(self.key.clone()) })
    }
}
