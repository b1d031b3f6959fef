//! TLS to a receiver.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use chrono::DateTime;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use rustls_platform_verifier::BuilderVerifierExt;

use super::read_file;
use crate::{Error, Result, now_ms};

/// Files in PEM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The authorities to trust, instead of those of the system.
    pub ca: Option<PathBuf>,
    /// The sink's certificate and key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// When the sink's certificate expires, in seconds since the Unix epoch.
#[derive(Clone, Copy, Default)]
pub(super) struct Expiry(Option<i64>);

impl Expiry {
    /// A receiver does not say why it refuses a certificate.
    pub(super) fn explain(self, cause: String) -> String {
        let has_passed = |&seconds: &i64| seconds.max(0).unsigned_abs() < now_ms() / 1000;
        match self.0.filter(has_passed).and_then(|it| DateTime::from_timestamp(it, 0)) {
            Some(time) => format!("{cause}; the certificate of --receiver-cert expired at {time}"),
            None => cause,
        }
    }
}

impl TlsOptions {
    pub(super) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.ca.iter().chain(self.identity.iter().flat_map(|(certificate, key)| [certificate, key]))
    }

    pub(super) fn config(&self) -> Result<(ClientConfig, Expiry)> {
        // rustls panics if it has to choose among several providers.
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid("TLS", error))?;
        let builder = match &self.ca {
            Some(path) => {
                let mut roots = RootCertStore::empty();
                for certificate in certificates("--receiver-ca", path)? {
                    roots.add(certificate).map_err(|error| invalid("--receiver-ca", error))?;
                }
                builder.with_root_certificates(roots)
            }
            None => builder
                .with_platform_verifier()
                .map_err(|error| invalid("without --receiver-ca", error))?,
        };
        let Some((certificate, key)) = &self.identity else {
            return Ok((builder.with_no_client_auth(), Expiry::default()));
        };
        let (identity, expiry) = identity(certificate, key, &provider)?;
        Ok((builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))), expiry))
    }
}

/// rustls's own check refuses certificates of version 1, which `openssl x509 -req` makes, and many receivers accept.
fn identity(
    certificate: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<(CertifiedKey, Expiry)> {
    let text = read_file("--receiver-key", key)?;
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| {
        let problem = match text.contains("ENCRYPTED") {
            true => "is encrypted; decrypt it with `openssl pkey`",
            false => "has no key in PEM",
        };
        Error::Options(format!("the file of --receiver-key {problem}"))
    })?;
    let key = provider.key_provider.load_private_key(key);
    let key = key.map_err(|error| invalid("--receiver-key", error))?;
    let chain = certificates("--receiver-cert", certificate)?;
    let (_, own) = x509_parser::parse_x509_certificate(&chain[0])
        .map_err(|error| invalid("--receiver-cert", error))?;
    if key.public_key().is_some_and(|it| it.as_ref() != own.public_key().raw) {
        let problem = "the key does not belong to the first certificate";
        return Err(invalid("--receiver-cert and --receiver-key", problem));
    }
    let expiry = Expiry(Some(own.validity().not_after.timestamp()));
    Ok((CertifiedKey::new(chain, key), expiry))
}

fn invalid(option: &str, error: impl std::fmt::Display) -> Error {
    Error::Options(format!("{option}: {error}"))
}

/// At least one.
pub(super) fn certificates(option: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let text = read_file(option, path)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    all.ok()
        .filter(|it| !it.is_empty())
        .ok_or_else(|| Error::Options(format!("the file of {option} has no certificates in PEM")))
}
