//! Certificates and keys, loaded from files as one set.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
    version::TLS13,
};
use tombolo_text::{ReadError, read_pem};
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};

use super::verifier::{CallerVerifier, Callers, domains_of, principal_of};
use crate::names::{Principal, region_dns_name};

/// The files of a set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// Trusted authorities.
    pub ca: PathBuf,
    /// The certificate chain of this process, and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// The reason certificates cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {path}: {problem}")]
    Unreadable { path: String, problem: String },
    #[error("{path} contains no {expected} in PEM format")]
    Missing { path: String, expected: &'static str },
    #[error("{path}: {problem}")]
    Invalid { path: String, problem: String },
    #[error("{path} belongs to {found}, not to {expected}")]
    Owner { path: String, found: String, expected: String },
}

impl TlsError {
    /// The parser's own errors quote the file, which may have a private key.
    fn malformed(path: &Path) -> Self {
        Self::invalid(
            path,
            "it is not valid PEM: a section is cut off, damaged or without line breaks",
        )
    }

    fn invalid(path: &Path, problem: impl ToString) -> Self {
        Self::Invalid { path: path.display().to_string(), problem: problem.to_string() }
    }
}

/// The contents of [`TlsFiles`].
#[derive(PartialEq, Eq)]
pub(super) struct Contents {
    ca: Vec<u8>,
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl TlsFiles {
    pub(super) fn read(&self) -> Result<Contents, TlsError> {
        let read = |path: &Path| {
            let unreadable = |error: ReadError| TlsError::Unreadable {
                path: path.display().to_string(),
                problem: error.to_string(),
            };
            read_pem(path).map(String::into_bytes).map_err(unreadable)
        };
        let identity = self.identity.as_ref();
        let identity = identity.map(|(cert, key)| Ok((read(cert)?, read(key)?))).transpose()?;
        Ok(Contents { ca: read(&self.ca)?, identity })
    }
}

/// The owner of the certificates that a process must have.
#[derive(Clone, Debug)]
pub(super) struct Owner {
    pub(super) domain: Arc<str>,
    /// A node; `None` for clients.
    pub(super) node: Option<Principal>,
}

/// A set that was loaded completely.
pub(crate) struct Credentials {
    pub(super) contents: Contents,
    /// For ports, by [`Callers`].
    anyone: Port,
    own_region: Port,
    nodes: Port,
    /// For connections to servers.
    pub(crate) client: Arc<ClientConfig>,
    servers: Arc<WebPkiServerVerifier>,
    /// The end of the validity of the own certificate.
    pub(super) expires_at: Option<SystemTime>,
}

/// How a port accepts connections.
#[derive(Clone)]
pub(super) struct Port {
    /// `None` without a certificate of its own.
    pub(super) config: Option<Arc<ServerConfig>>,
    pub(super) verifier: Arc<CallerVerifier>,
}

type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

impl Credentials {
    /// Checks the contents of all files together, so that a half-written set is not used.
    pub(super) fn new(
        files: &TlsFiles,
        contents: Contents,
        owner: &Owner,
    ) -> Result<Self, TlsError> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let roots = Arc::new(parse_roots(&files.ca, &contents.ca)?);
        let identity = parse_identity(files, &contents)?;
        let servers =
            WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let servers = servers.map_err(|error| TlsError::invalid(&files.ca, error))?;
        if let (Some((chain, _)), Some((path, _)), Some(node)) =
            (&identity, &files.identity, &owner.node)
        {
            check_owner(path, chain, node, &owner.domain, &servers)?;
        }

        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider.clone()).build();
        let clients = clients.map_err(|error| TlsError::invalid(&files.ca, error))?;
        let region: Option<Arc<str>> = match &owner.node {
            Some(Principal::Node { region, .. }) => Some(Arc::from(region.as_str())),
            Some(Principal::User(_)) | None => None,
        };
        let port = |callers| {
            let (chain, domain, region) = (clients.clone(), owner.domain.clone(), region.clone());
            let verifier = Arc::new(CallerVerifier { chain, callers, domain, region });
            let config = identity.as_ref().map(|identity| {
                let config = server_config(&provider, verifier.clone(), identity);
                config.map(Arc::new).map_err(|error| identity_error(files, &error))
            });
            Ok::<_, TlsError>(Port { config: config.transpose()?, verifier })
        };
        let client = client_config(&provider, servers.clone(), identity.as_ref());
        Ok(Self {
            contents,
            anyone: port(Callers::Anyone)?,
            own_region: port(Callers::OwnRegion)?,
            nodes: port(Callers::Nodes)?,
            client: Arc::new(client.map_err(|error| identity_error(files, &error))?),
            servers,
            expires_at: identity.as_ref().and_then(|(chain, _)| expiry(chain.first()?)),
        })
    }

    pub(super) fn port(&self, callers: Callers) -> &Port {
        match callers {
            Callers::Anyone => &self.anyone,
            Callers::OwnRegion => &self.own_region,
            Callers::Nodes => &self.nodes,
        }
    }

    /// Checks a certificate of an open connection again.
    pub(super) fn check(
        &self,
        chain: &[CertificateDer<'_>],
        role: &Role,
    ) -> Result<(), rustls::Error> {
        let Some((certificate, intermediates)) = chain.split_first() else { return Ok(()) };
        let now = UnixTime::now();
        match role {
            Role::Caller(callers) => {
                let verifier = &self.port(*callers).verifier;
                verifier.verify_client_cert(certificate, intermediates, now).map(drop)
            }
            Role::Server(name) => {
                let servers = &self.servers;
                servers.verify_server_cert(certificate, intermediates, name, &[], now).map(drop)
            }
        }
    }
}

/// What the other end of a connection is.
#[derive(Clone, Debug)]
pub(crate) enum Role {
    Caller(Callers),
    Server(ServerName<'static>),
}

fn parse_roots(path: &Path, pem: &[u8]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        let certificate = certificate.map_err(|_| TlsError::malformed(path))?;
        // Such a file is a chain for `cert`. With it, a node would trust only its own region.
        if roots.is_empty() && !can_issue(&certificate) {
            let problem = "it begins with the certificate of a node or user; expected that of an \
                           authority, such as ca.crt";
            return Err(TlsError::invalid(path, problem));
        }
        roots.add(certificate).map_err(|error| TlsError::invalid(path, error))?;
    }
    if roots.is_empty() {
        return Err(TlsError::Missing {
            path: path.display().to_string(),
            expected: "certificate",
        });
    }
    Ok(roots)
}

/// Whether a certificate can be that of an authority, or a pinned one that was not issued by any.
fn can_issue(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return true };
    let has_extensions = certificate.version() == X509Version::V3;
    certificate.is_ca() || !has_extensions || certificate.issuer() == certificate.subject()
}

fn parse_identity(files: &TlsFiles, contents: &Contents) -> Result<Option<Identity>, TlsError> {
    let (Some((cert_path, key_path)), Some((cert, key))) = (&files.identity, &contents.identity)
    else {
        return Ok(None);
    };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cert).collect();
    let chain = chain.map_err(|_| TlsError::malformed(cert_path))?;
    let missing =
        |path: &Path, expected| TlsError::Missing { path: path.display().to_string(), expected };
    if chain.is_empty() {
        return Err(missing(cert_path, "certificate"));
    }
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| missing(key_path, "private key"))?;
    Ok(Some((chain, key)))
}

/// A node, according to its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertifiedNode {
    pub region: String,
    pub id: u64,
    /// The domain of the names in certificates.
    pub domain: String,
}

impl CertifiedNode {
    /// Reads the names in the file of a certificate, without verifying it. `None` if it is not that of
    /// a node. Without a configured `domain`, the names determine it.
    pub fn read(path: &Path, domain: Option<&str>) -> Option<Self> {
        let pem = read_pem(path).ok()?;
        let certificate = CertificateDer::pem_slice_iter(pem.as_bytes()).next()?.ok()?;
        let domains = match domain {
            Some(domain) => vec![domain.to_owned()],
            None => domains_of(&certificate),
        };
        domains.into_iter().find_map(|domain| match principal_of(&certificate, &domain)? {
            Principal::Node { region, id } => Some(Self { region, id, domain }),
            Principal::User(_) => None,
        })
    }
}

/// Checks that a node's certificate is valid, and its own. Otherwise, every peer would refuse it.
fn check_owner(
    path: &Path,
    chain: &[CertificateDer<'static>],
    node: &Principal,
    domain: &str,
    servers: &WebPkiServerVerifier,
) -> Result<(), TlsError> {
    let Some((certificate, intermediates)) = chain.split_first() else { return Ok(()) };
    let found = principal_of(certificate, domain);
    if found.as_ref() != Some(node) {
        let found = found.map_or_else(
            || format!("no node or user of the domain `{domain}`"),
            |found| found.to_string(),
        );
        let (path, expected) = (path.display().to_string(), node.to_string());
        return Err(TlsError::Owner { path, found, expected });
    }
    let Principal::Node { region, .. } = node else { return Ok(()) };
    let name = ServerName::try_from(region_dns_name(region, domain))
        .map_err(|error| TlsError::invalid(path, error))?;
    let checked =
        servers.verify_server_cert(certificate, intermediates, &name, &[], UnixTime::now());
    checked.map(drop).map_err(|error| TlsError::invalid(path, explain(&error)))
}

fn server_config(
    provider: &Arc<CryptoProvider>,
    verifier: Arc<CallerVerifier>,
    (chain, key): &Identity,
) -> Result<ServerConfig, rustls::Error> {
    let protocols: &[&[u8]] = match verifier.callers {
        Callers::Anyone => &[b"h2", b"http/1.1"],
        Callers::OwnRegion | Callers::Nodes => &[b"h2"],
    };
    let mut config = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain.clone(), key.clone_key())?;
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    // rustls does not check certificates again when a session is resumed.
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(config)
}

fn client_config(
    provider: &Arc<CryptoProvider>,
    servers: Arc<WebPkiServerVerifier>,
    identity: Option<&Identity>,
) -> Result<ClientConfig, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_webpki_verifier(servers);
    let mut config = match identity {
        Some((chain, key)) => builder.with_client_auth_cert(chain.clone(), key.clone_key())?,
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Ok(config)
}

fn identity_error(files: &TlsFiles, error: &rustls::Error) -> TlsError {
    let (cert, key) = files.identity.clone().unwrap_or_default();
    let problem = match error {
        rustls::Error::InconsistentKeys(_) => {
            format!("the private key in {} belongs to another certificate", key.display())
        }
        error => error.to_string(),
    };
    TlsError::invalid(&cert, problem)
}

/// The end of a certificate's validity.
fn expiry(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let seconds = u64::try_from(certificate.validity().not_after.timestamp()).ok()?;
    Some(UNIX_EPOCH + Duration::from_secs(seconds))
}

/// Strangers determine parts of some reasons.
const REASON_CHARACTERS_MAX: usize = 300;

/// The reason a certificate was refused, for operators.
pub(super) fn explain(error: &rustls::Error) -> String {
    use rustls::{AlertDescription as Alert, CertificateError as Refusal};
    match error {
        rustls::Error::InvalidCertificate(refusal) => match refusal {
            Refusal::Expired | Refusal::ExpiredContext { .. } => "the certificate has expired",
            Refusal::NotValidYet | Refusal::NotValidYetContext { .. } => {
                "the certificate is not valid yet: check the clocks"
            }
            // Authorities of different clusters can have the same name.
            Refusal::UnknownIssuer | Refusal::BadSignature => {
                "the certificate is not from a trusted authority"
            }
            Refusal::ApplicationVerificationFailure => {
                "the certificate belongs to someone who may not use this port"
            }
            // The error lists the purposes in the certificate, which can be thousands.
            Refusal::InvalidPurpose | Refusal::InvalidPurposeContext { .. } => {
                "the certificate is not meant for this kind of connection"
            }
            Refusal::NotValidForNameContext { expected, presented } => {
                let expected = expected.to_str();
                let names: Vec<_> =
                    presented.iter().filter_map(|it| it.split('"').nth(1)).collect();
                if names.is_empty() {
                    return format!("the certificate is not for {expected}");
                }
                let text = format!("the certificate is not for {expected}, but for ");
                return (text + &names.join(" and ")).chars().take(REASON_CHARACTERS_MAX).collect();
            }
            _ => return shorten(error),
        }
        .to_owned(),
        rustls::Error::AlertReceived(
            alert @ (Alert::AccessDenied
            | Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRequired
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::UnknownCA),
        ) => format!(
            "the other end does not accept the certificate, which may be of another cluster ({alert:?})"
        ),
        error => shorten(error),
    }
}

fn shorten(error: &rustls::Error) -> String {
    error.to_string().chars().take(REASON_CHARACTERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_does_not_quote_a_private_key_that_has_lost_its_line_breaks() {
        let files =
            TlsFiles { ca: "a.pem".into(), identity: Some(("a.pem".into(), "a.pem".into())) };
        let errors = |key: &str| {
            let pem = format!("-----BEGIN PRIVATE KEY----- {key} -----END PRIVATE KEY-----\n")
                .into_bytes();
            let contents = Contents { ca: pem.clone(), identity: Some((pem.clone(), pem)) };
            [parse_roots(&files.ca, &contents.ca).err(), parse_identity(&files, &contents).err()]
                .map(|error| error.unwrap().to_string())
        };
        assert_eq!(errors("AAAA"), errors("BBBB"));
    }
}
