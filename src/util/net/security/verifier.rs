//! Decides whose certificates a port accepts.
//!
//! The chain is checked by rustls; this adds the check of the names.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use crate::names::Principal;

/// Who may connect to a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    /// Clients, with or without a certificate.
    Anyone,
    /// Only nodes of this node's region.
    OwnRegion,
    /// Only nodes, of any region.
    Nodes,
}

/// The owner of a certificate: `None` without exactly one name of a node or user.
pub(super) fn principal_of(certificate: &CertificateDer<'_>, domain: &str) -> Option<Principal> {
    let names = dns_names(certificate);
    let mut principals = names.iter().filter_map(|name| Principal::parse(name, domain));
    principals.next().filter(|_| principals.next().is_none())
}

/// The domains of which a name in the certificate could identify a node or user.
pub(super) fn domains_of(certificate: &CertificateDer<'_>) -> Vec<String> {
    let names = dns_names(certificate);
    names.iter().filter_map(|name| name.splitn(3, '.').nth(2)).map(str::to_owned).collect()
}

fn dns_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return Vec::new() };
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    let dns_name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    };
    names.value.general_names.iter().filter_map(dns_name).collect()
}

/// Accepts the certificates of some [`Callers`].
#[derive(Debug)]
pub(super) struct CallerVerifier {
    pub(super) chain: Arc<dyn ClientCertVerifier>,
    pub(super) callers: Callers,
    pub(super) domain: Arc<str>,
    /// The region of this node.
    pub(super) region: Option<Arc<str>>,
}

impl CallerVerifier {
    fn accepts(&self, certificate: &CertificateDer<'_>) -> bool {
        let principal = || principal_of(certificate, &self.domain);
        match self.callers {
            Callers::Anyone => true,
            Callers::Nodes => matches!(principal(), Some(Principal::Node { .. })),
            Callers::OwnRegion => matches!(
                principal(),
                Some(Principal::Node { region, .. }) if self.region.as_deref() == Some(&region)
            ),
        }
    }
}

impl ClientCertVerifier for CallerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.callers != Callers::Anyone
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.chain.verify_client_cert(certificate, intermediates, now)?;
        if self.accepts(certificate) {
            return Ok(verified);
        }
        // The caller receives the alert `access_denied`.
        Err(CertificateError::ApplicationVerificationFailure.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}
