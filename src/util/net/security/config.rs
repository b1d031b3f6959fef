//! Section `[tls]` of a server's configuration.

use std::{path::PathBuf, time::Duration};

use tombolo_settings::{Kind, Reporter, Setting, Value, Values, duration, settings};

use crate::names::default_domain;

settings! {
    /// Section `[tls]`: encryption, and certificates that prove who connects.
    pub struct TlsConfig {
        /// Certificates of the authorities that this node trusts (PEM).
        pub ca: Option<PathBuf> = Kind::Text.optional("connections are not encrypted", "/etc/tombolo/ca.crt"),
        /// Certificate of this node, followed by those of intermediate authorities (PEM).
        pub cert: Option<PathBuf> = Kind::Text.optional("none", "/etc/tombolo/node-1.us.crt"),
        /// Private key of that certificate (PEM).
        pub key: Option<PathBuf> = Kind::Text.optional("none", "/etc/tombolo/node-1.us.key"),
        /// Domain of the names in certificates.
        pub domain: Option<String> =
            Kind::Text.optional("cluster_id and `.tombolo.internal`", "db.example.com"),
        /// require: only TLS. To add TLS to a running cluster, first set accept on every node, which allows TLS, then prefer, which also uses it.
        pub mode: TlsMode = Kind::Choice(&["accept", "prefer", "require"]).with_default("require"),
        /// Interval at which changed files are loaded, and open connections checked; SIGHUP does both at once.
        pub reload_interval: Duration = duration("30s", "100ms"..="1day"),
    }
}

/// Whether connections are encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsMode {
    /// Accepts connections with and without TLS, and connects without.
    Accept,
    /// Accepts connections with and without TLS, and connects with TLS.
    Prefer,
    /// Accepts only connections with TLS.
    #[default]
    Require,
}

impl Setting for TlsMode {
    fn read(values: &Values, path: &str) -> Option<Self> {
        match values.get(path).and_then(Value::as_str)? {
            "accept" => Some(Self::Accept),
            "prefer" => Some(Self::Prefer),
            "require" => Some(Self::Require),
            _ => None,
        }
    }
}

impl TlsConfig {
    /// Whether every connection is encrypted.
    pub fn is_required(&self) -> bool {
        let is_on = self.ca.is_some() && self.cert.is_some() && self.key.is_some();
        is_on && self.mode == TlsMode::Require
    }

    /// The domain of the names in the certificates of a cluster.
    pub fn domain_of(&self, cluster_id: &str) -> String {
        self.domain.clone().unwrap_or_else(|| default_domain(cluster_id))
    }

    /// Reports missing files.
    pub fn check(&self, report: &mut Reporter<'_>) {
        let files = [("tls.ca", &self.ca), ("tls.cert", &self.cert), ("tls.key", &self.key)];
        if files.iter().all(|(_, file)| file.is_none()) {
            return;
        }
        for (key, file) in files {
            if file.is_none() {
                let action = "set tls.ca, tls.cert and tls.key, or none of them";
                report(key, "missing, although [tls] has other files".to_owned(), action);
            }
        }
    }
}
