//! The settings of librdkafka.

use std::{io::Write, os::fd::AsRawFd, thread};

use rdkafka::{
    ClientConfig, ClientContext,
    config::{FromClientConfigAndContext, RDKafkaLogLevel},
    error::KafkaError,
};
use tombolo_json::base64;

use super::{KafkaOptions, SaslMechanism};
use crate::{
    Result,
    receiver::{
        read_file, read_secret,
        tls::{Expiry, certificates},
    },
};

const FIXED: [(&str, &str); 10] = [
    ("client.id", "tombolo-sink"),
    ("acks", "all"),
    // The end of a partition must not depend on the transactions of other producers.
    ("isolation.level", "read_uncommitted"),
    ("allow.auto.create.topics", "false"),
    // Half of a broker's default limit. A single record may be larger.
    ("batch.size", "524288"),
    // The topic's limit decides. But to a request above 100 MiB, a broker does not answer at all.
    ("message.max.bytes", "100000000"),
    // For this long, the library retries without duplicates.
    ("message.timeout.ms", "300000"),
    ("socket.keepalive.enable", "true"),
    ("enable.metrics.push", "false"),
    // Only this log tells that a broker lacks idempotence, and why the library repeats a request.
    ("debug", "feature,msg"),
];

/// OpenSSL's suffix of a certificate that is trusted for servers, in DER. Without it, OpenSSL trusts only
/// self-signed authorities, while webhooks also trust an intermediate one.
const TRUSTED_FOR_SERVERS: &[u8] = b"\x30\x0c\x30\x0a\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01";

pub(super) struct Config {
    settings: ClientConfig,
    /// In PEM, with TLS.
    authorities: Option<String>,
    pub(super) expiry: Expiry,
}

impl Config {
    /// Reads the files that the options name.
    pub(super) fn read(options: &KafkaOptions) -> Result<Self> {
        let (mut settings, mut authorities) = (ClientConfig::new(), None);
        let mut expiry = Expiry::default();
        for (name, value) in FIXED {
            settings.set(name, value);
        }
        let protocol = match (&options.sasl, &options.tls) {
            (None, None) => "plaintext",
            (None, Some(_)) => "ssl",
            (Some(_), None) => "sasl_plaintext",
            (Some(_), Some(_)) => "sasl_ssl",
        };
        settings
            .set_log_level(RDKafkaLogLevel::Debug)
            .set("bootstrap.servers", options.brokers.join(","))
            .set("compression.type", if options.gzip { "gzip" } else { "none" })
            .set("security.protocol", protocol);
        if let Some(sasl) = &options.sasl {
            let mechanism = match sasl.mechanism {
                SaslMechanism::Plain => "PLAIN",
                SaslMechanism::ScramSha256 => "SCRAM-SHA-256",
                SaslMechanism::ScramSha512 => "SCRAM-SHA-512",
            };
            settings
                .set("sasl.mechanism", mechanism)
                .set("sasl.username", &sasl.user)
                .set("sasl.password", read_secret("--sasl-password-file", &sasl.password_file)?);
        }
        if let Some(tls) = &options.tls {
            // Its errors name the option, unlike OpenSSL's.
            (_, expiry) = tls.config()?;
            let trusted = match &tls.ca {
                Some(path) => certificates("--receiver-ca", path)?,
                None => rustls_native_certs::load_native_certs().certs,
            };
            let trusted = trusted.iter().map(|it| [&it[..], TRUSTED_FOR_SERVERS].concat());
            authorities = Some(trusted.map(|it| pem("TRUSTED CERTIFICATE", &it)).collect());
            if let Some((certificate, key)) = &tls.identity {
                let chain = certificates("--receiver-cert", certificate)?;
                let chain: String = chain.iter().map(|it| pem("CERTIFICATE", it)).collect();
                let key =
                    read_file("--receiver-key", key)?.replace("\r\n", "\n").replace('\r', "\n");
                settings.set("ssl.certificate.pem", chain).set("ssl.key.pem", key);
            }
        }
        Ok(Self { settings, authorities, expiry })
    }

    /// Starts a client, which connects in the background.
    pub(super) fn start<C: ClientContext, T: FromClientConfigAndContext<C>>(
        &self,
        is_idempotent: bool,
        context: C,
    ) -> Result<T, String> {
        let mut settings = self.settings.clone();
        if is_idempotent {
            // After a refusal, the library does not send the records behind it again.
            settings.set("enable.idempotence", "true").set("enable.gapless.guarantee", "true");
        } else {
            settings.set("max.in.flight", "1");
        }
        // The library reads trusted certificates only from a path, and a container may have no place for a file.
        let (reader, mut writer) = std::io::pipe().map_err(|error| error.to_string())?;
        if let Some(text) = self.authorities.clone() {
            settings.set("ssl.ca.location", format!("/dev/fd/{}", reader.as_raw_fd()));
            thread::spawn(move || writer.write_all(text.as_bytes()));
        }
        settings.create_with_context(context).map_err(|error| match error {
            // Without the value, which may be secret.
            KafkaError::ClientConfig(_, _, name, _) => format!("the setting {name} is invalid"),
            error => error.to_string(),
        })
    }
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|it| base64(it) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}
