//! TLS to a receiver.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use rustls_platform_verifier::BuilderVerifierExt;

use super::read_file;
use crate::{Error, Result};

/// Files in PEM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The authorities to trust, instead of those of the system.
    pub ca: Option<PathBuf>,
    /// The sink's certificate and key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl TlsOptions {
    pub(super) fn config(&self) -> Result<ClientConfig> {
        let invalid =
            |option: &str, error: rustls::Error| Error::Options(format!("{option}: {error}"));
        // rustls panics if it has to choose among several providers.
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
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
            return Ok(builder.with_no_client_auth());
        };
        let key = PrivateKeyDer::from_pem_slice(read_file("--receiver-key", key)?.as_bytes())
            .map_err(|_| {
                Error::Options("the file of --receiver-key has no key in PEM".to_owned())
            })?;
        builder
            .with_client_auth_cert(certificates("--receiver-cert", certificate)?, key)
            .map_err(|error| invalid("--receiver-cert and --receiver-key", error))
    }
}

pub(super) fn certificates(option: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let text = read_file(option, path)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    all.ok()
        .filter(|it| !it.is_empty())
        .ok_or_else(|| Error::Options(format!("the file of {option} has no certificates in PEM")))
}
