//! Issues certificates.

use std::fmt::{self, Debug, Formatter};
use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use tombolo_net::{Principal, USER_LABEL, region_dns_name};

use crate::Error;
use crate::certificate::{Certificate, pem_blocks};
use crate::host::{self, Host};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const ROOT_LIFETIME: Duration = DAY.saturating_mul(10 * 365);
const AUTHORITY_LIFETIME: Duration = DAY.saturating_mul(5 * 365);
/// The longest lifetime of the certificates of nodes and users.
pub(crate) const OWNER_LIFETIME: Duration = DAY.saturating_mul(365);
/// Certificates are valid for up to this much less than [`OWNER_LIFETIME`], at random, so that those
/// of a cluster do not all expire on one day.
const VARIATION: Duration = DAY.saturating_mul(30);
/// Certificates are valid from an hour ago, for machines whose clocks are behind.
const CLOCK_MARGIN: Duration = Duration::from_secs(60 * 60);

/// The certificate of a node or a user, and its private key, in PEM.
#[derive(Clone)]
pub struct Identity {
    /// The owner's certificate, followed by that of the CA that issued it, unless that is the root.
    pub cert: String,
    pub key: String,
}

impl Debug for Identity {
    /// Omits the key.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("cert", &self.cert).finish_non_exhaustive()
    }
}

/// The CA that all nodes and clients of a cluster trust. It issues the CAs of regions and users, and
/// the certificates with IP addresses.
#[derive(Debug)]
pub struct Root {
    signer: Signer,
    domain: String,
}

impl Root {
    /// Creates a root with a new key.
    pub fn new(domain: &str) -> Result<Self, Error> {
        host::check_domain(domain)?;
        let now = SystemTime::now();
        // The day distinguishes the two roots of a rotation.
        let day = humantime::format_rfc3339_seconds(now).to_string();
        let name = format!("Tombolo root CA {}", day.split('T').next().unwrap_or_default());
        let mut params = authority_params(&name, domain, BasicConstraints::Unconstrained)?;
        set_validity(&mut params, &(now - CLOCK_MARGIN..now + ROOT_LIFETIME));
        let key = new_key()?;
        let cert = params.self_signed(&key)?.pem();
        let signer = Signer::new(&cert, key)?;
        Ok(Self { signer, domain: domain.to_owned() })
    }

    /// Reads what [`Root::to_pem`] returned.
    ///
    /// # Errors
    /// If the text has another format: the reason.
    pub fn from_pem(text: &str) -> Result<Self, String> {
        let signer = Signer::from_pem(text)?;
        let domain = signer.domain()?;
        Ok(Self { signer, domain })
    }

    /// The certificate and the private key.
    pub fn to_pem(&self) -> String {
        self.signer.to_pem()
    }

    /// The certificate, which peers need to verify others.
    pub fn certificate(&self) -> &Certificate {
        &self.signer.certificate
    }

    /// Makes later certificates valid for this time, instead of the usual one.
    #[must_use]
    pub fn with_validity(mut self, validity: Range<SystemTime>) -> Self {
        self.signer.validity = Some(validity);
        self
    }

    /// Creates the CA of a region, which can only issue certificates for its nodes, and for these
    /// hosts and names below them.
    ///
    /// # Errors
    /// If a host is an IP address; see [`Root::issue`].
    pub fn region(&self, region: &str, hosts: &[Host]) -> Result<Authority, Error> {
        // Checks the region's name.
        host::dns_name(&Principal::Node { region: region.to_owned(), id: 1 }, &self.domain)?;
        self.authority(region, &format!("Tombolo CA of region {region}"), hosts)
    }

    /// Creates the CA of users.
    pub fn users(&self) -> Result<Authority, Error> {
        self.authority(USER_LABEL, "Tombolo CA of users", &[])
    }

    /// Issues a certificate without the CA of its region, as one with IP addresses must be.
    ///
    /// BoringSSL refuses every address below a CA with constraints on addresses, and Java refuses
    /// some. A region's CA without such constraints could claim the addresses of other regions.
    pub fn issue(&self, owner: &Principal, hosts: &[Host]) -> Result<Identity, Error> {
        hosts.iter().try_for_each(|host| host.check(&self.domain))?;
        self.signer.identity(owner_params(owner, hosts, &self.domain)?)
    }

    fn authority(&self, label: &str, name: &str, hosts: &[Host]) -> Result<Authority, Error> {
        hosts.iter().try_for_each(|host| host.check(&self.domain))?;
        let dns_name = region_dns_name(label, &self.domain);
        // It cannot issue further CAs.
        let mut params = authority_params(name, &dns_name, BasicConstraints::Constrained(0))?;
        params.name_constraints = Some(name_constraints(&dns_name, hosts)?);
        if label == USER_LABEL {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        }
        let (cert, key) = self.signer.issue(params, AUTHORITY_LIFETIME)?;
        let signer = Signer::new(&cert, key)?;
        Ok(Authority { signer, label: label.to_owned(), domain: self.domain.clone() })
    }
}

/// The CA of a region's nodes, or of users.
#[derive(Debug)]
pub struct Authority {
    signer: Signer,
    /// The region, or [`USER_LABEL`].
    label: String,
    domain: String,
}

/// A certificate that its owner has no right to. For tests that expect its rejection.
#[derive(Clone, Debug, Default)]
pub struct Forgery {
    pub common_name: String,
    pub names: Vec<String>,
    pub addresses: Vec<IpAddr>,
    pub uris: Vec<String>,
}

impl Authority {
    /// Reads what [`Authority::to_pem`] returned.
    ///
    /// # Errors
    /// If the text has another format: the reason.
    pub fn from_pem(text: &str) -> Result<Self, String> {
        let signer = Signer::from_pem(text)?;
        let name = signer.domain()?;
        let (label, domain) = name.split_once('.').ok_or("its name has no domain")?;
        Ok(Self { label: label.to_owned(), domain: domain.to_owned(), signer })
    }

    /// The certificate and the private key.
    pub fn to_pem(&self) -> String {
        self.signer.to_pem()
    }

    pub fn certificate(&self) -> &Certificate {
        &self.signer.certificate
    }

    /// The hosts for which it can issue certificates.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        let permitted = &self.signer.certificate.permitted;
        permitted.iter().filter(|host| !host.is_inside(&self.domain))
    }

    pub(crate) fn permits(&self, host: &Host) -> bool {
        self.hosts().any(|it| it == host)
    }

    /// Makes later certificates valid for this time, instead of the usual one.
    #[must_use]
    pub fn with_validity(mut self, validity: Range<SystemTime>) -> Self {
        self.signer.validity = Some(validity);
        self
    }

    /// Issues the certificate of a node, which is also valid for these hosts.
    pub fn node(&self, id: u64, hosts: &[Host]) -> Result<Identity, Error> {
        self.issue(&Principal::Node { region: self.label.clone(), id }, hosts)
    }

    /// Issues the certificate of a user.
    pub fn user(&self, name: &str) -> Result<Identity, Error> {
        self.issue(&Principal::User(name.to_owned()), &[])
    }

    /// Issues the certificate of a node or a user.
    ///
    /// # Errors
    /// If the owner or a host belongs to another CA.
    pub fn issue(&self, owner: &Principal, hosts: &[Host]) -> Result<Identity, Error> {
        host::dns_name(owner, &self.domain)?;
        let issuer = &self.signer.certificate.subject;
        if label_of(owner) != self.label {
            return Err(Error::Name(format!("{issuer} cannot issue a certificate for {owner}")));
        }
        if let Some(host) = hosts.iter().find(|host| !self.permits(host)) {
            return Err(Error::Name(format!("{issuer} cannot issue a certificate for `{host}`")));
        }
        self.identity(owner_params(owner, hosts, &self.domain)?)
    }

    /// Issues a certificate without any check.
    pub fn forge(&self, forgery: &Forgery) -> Result<Identity, Error> {
        let mut names = Vec::new();
        for name in &forgery.names {
            names.push(dns_san(name)?);
        }
        for uri in &forgery.uris {
            names.push(SanType::URI(uri.as_str().try_into()?));
        }
        names.extend(forgery.addresses.iter().copied().map(SanType::IpAddress));
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.identity(identity_params(&forgery.common_name, names, usages))
    }

    fn identity(&self, params: CertificateParams) -> Result<Identity, Error> {
        let Identity { cert, key } = self.signer.identity(params)?;
        Ok(Identity { cert: cert + &self.signer.certificate.pem, key })
    }
}

/// The region of a node, or [`USER_LABEL`].
pub(crate) fn label_of(owner: &Principal) -> &str {
    match owner {
        Principal::Node { region, .. } => region,
        Principal::User(_) => USER_LABEL,
    }
}

/// A CA certificate and its key.
struct Signer {
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
    /// Of issued certificates, instead of the usual one.
    validity: Option<Range<SystemTime>>,
}

impl Debug for Signer {
    /// Omits the key.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Signer").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

impl Signer {
    fn new(cert: &str, key: KeyPair) -> Result<Self, Error> {
        let certificate = Certificate::parse_all(cert)
            .map_err(|_| rcgen::Error::CouldNotParseCertificate)?
            .remove(0);
        let issuer = Issuer::from_ca_cert_pem(cert, key)?;
        Ok(Self { certificate, issuer, validity: None })
    }

    fn from_pem(text: &str) -> Result<Self, String> {
        let blocks = pem_blocks(text);
        let key = blocks.iter().find(|block| block.contains("PRIVATE KEY"));
        let key = KeyPair::from_pem(key.ok_or("it has no private key")?)
            .map_err(|error| format!("invalid private key: {error}"))?;
        let certificate = Certificate::parse_all(text)?.remove(0);
        if !certificate.is_authority {
            return Err("its certificate is not that of a CA".to_owned());
        }
        if certificate.public_key() != key.public_key_raw() {
            return Err("its private key and its certificate do not match".to_owned());
        }
        Self::new(&certificate.pem, key).map_err(|error| error.to_string())
    }

    fn to_pem(&self) -> String {
        self.certificate.pem.clone() + &self.issuer.key().serialize_pem()
    }

    /// The name below which the CA issues names.
    fn domain(&self) -> Result<String, String> {
        match &self.certificate.names[..] {
            [Host::Name(name)] => Ok(name.clone()),
            _ => Err("`tombolo cert` did not create this CA".to_owned()),
        }
    }

    /// Issues the certificate of a node or a user, without that of this CA.
    fn identity(&self, params: CertificateParams) -> Result<Identity, Error> {
        let (cert, key) = self.issue(params, OWNER_LIFETIME - VARIATION.mul_f64(rand::random()))?;
        Ok(Identity { cert, key: key.serialize_pem() })
    }

    /// Issues a certificate for a new key, from which rcgen also derives a random serial number. The
    /// certificate does not outlive that of the CA.
    fn issue(
        &self,
        mut params: CertificateParams,
        lifetime: Duration,
    ) -> Result<(String, KeyPair), Error> {
        let now = SystemTime::now();
        let end = (now + lifetime).min(self.certificate.validity.end);
        let usual = now - CLOCK_MARGIN..end;
        set_validity(&mut params, self.validity.as_ref().unwrap_or(&usual));
        params.use_authority_key_identifier_extension = true;
        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok((certificate.pem(), key))
    }
}

/// P-256 is the fastest curve that every TLS library supports. Servers sign each handshake.
fn new_key() -> Result<KeyPair, Error> {
    Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)
}

fn authority_params(
    name: &str,
    dns_name: &str,
    constraints: BasicConstraints,
) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(name);
    // Says which names the CA issues. It is not valid for a server with this name.
    params.subject_alt_names = vec![dns_san(dns_name)?];
    params.is_ca = IsCa::Ca(constraints);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn owner_params(
    owner: &Principal,
    hosts: &[Host],
    domain: &str,
) -> Result<CertificateParams, Error> {
    let mut names = vec![dns_san(&host::dns_name(owner, domain)?)?];
    let mut usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if let Principal::Node { region, .. } = owner {
        names.push(dns_san(&region_dns_name(region, domain))?);
        usages.insert(0, ExtendedKeyUsagePurpose::ServerAuth);
    }
    for host in hosts {
        names.push(match host {
            Host::Name(name) => dns_san(name)?,
            Host::Address(address) => SanType::IpAddress(*address),
        });
    }
    Ok(identity_params(&owner.to_string().replace('`', ""), names, usages))
}

fn identity_params(
    common_name: &str,
    names: Vec<SanType>,
    usages: Vec<ExtendedKeyUsagePurpose>,
) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(common_name);
    params.subject_alt_names = names;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages;
    params
}

fn set_validity(params: &mut CertificateParams, validity: &Range<SystemTime>) {
    let time = |time: SystemTime| {
        let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        date_time_ymd(1970, 1, 1) + since_1970
    };
    params.not_before = time(validity.start);
    params.not_after = time(validity.end);
}

/// Permits this name, the hosts, and DNS names below them, and no IP address.
fn name_constraints(dns_name: &str, hosts: &[Host]) -> Result<NameConstraints, Error> {
    let host = |host: &Host| match host {
        Host::Name(name) => Ok(GeneralSubtree::DnsName(name.clone())),
        Host::Address(address) => {
            Err(Error::Name(format!("only the root CA issues certificates for `{address}`")))
        }
    };
    let own = Ok(GeneralSubtree::DnsName(dns_name.to_owned()));
    let permitted = std::iter::once(own).chain(hosts.iter().map(host));
    // A permitted subtree restricts only names of its own type.
    let addresses = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])];
    Ok(NameConstraints {
        permitted_subtrees: permitted.collect::<Result<_, _>>()?,
        excluded_subtrees: addresses.map(GeneralSubtree::IpAddress).into(),
    })
}

fn distinguished_name(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

fn dns_san(name: &str) -> Result<SanType, Error> {
    Ok(SanType::DnsName(name.try_into()?))
}
