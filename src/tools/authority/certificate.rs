//! Reads certificates.

use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};
use tombolo_net::Principal;
use x509_parser::extensions::{GeneralName, GeneralSubtree};
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, X509Certificate, X509Name};
use x509_parser::time::ASN1Time;

use crate::host::Host;

const BEGIN: &str = "-----BEGIN ";

/// A certificate, parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The node or user that the DNS names identify.
    pub owner: Option<Principal>,
    /// Whether it may issue certificates.
    pub is_authority: bool,
    /// The common name; for people.
    pub subject: String,
    pub issuer: String,
    /// The DNS names and IP addresses for which it is valid. URIs and e-mail addresses are omitted.
    pub names: Vec<Host>,
    pub validity: Range<SystemTime>,
    /// The SHA-256 hash of the certificate in the format of OpenSSL.
    pub fingerprint: String,
    /// The names to which a CA is restricted.
    pub(crate) permitted: Vec<Host>,
    /// Whether a CA has a constraint on IP addresses, permitted or excluded ones.
    restricts_addresses: bool,
    pub pem: String,
    der: Vec<u8>,
}

impl Certificate {
    /// Parses all certificates of a PEM file, and skips its keys.
    ///
    /// # Errors
    /// If the file has no certificate or an invalid one: the reason.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, String> {
        let blocks = pem_blocks(text);
        let certificates =
            blocks.iter().filter(|block| block.starts_with("-----BEGIN CERTIFICATE-----"));
        let certificates: Vec<_> =
            certificates.map(|block| parse(block)).collect::<Result<_, _>>()?;
        if !certificates.is_empty() {
            return Ok(certificates);
        }
        Err(match blocks.iter().any(|block| block.contains("PRIVATE KEY")) {
            true => "it has a private key and no certificate; the certificate is in the .crt file",
            false => "it has no certificate in PEM format",
        }
        .to_owned())
    }

    /// Whether the key of `issuer` signed this certificate.
    pub fn is_signed_by(&self, issuer: &Self) -> bool {
        let parsed = X509Certificate::from_der(&self.der).ok();
        let issuer = X509Certificate::from_der(&issuer.der).ok();
        parsed.zip(issuer).is_some_and(|((_, certificate), (_, issuer))| {
            certificate.verify_signature(Some(issuer.public_key())).is_ok()
        })
    }

    /// Whether the first certificate of a chain has an IP address, and one of its CAs a constraint on
    /// addresses. BoringSSL refuses all such chains, and Java most, whichever name they verify.
    pub fn has_restricted_address(chain: &[Self]) -> bool {
        chain.split_first().is_some_and(|(own, authorities)| {
            own.names.iter().any(Host::is_address)
                && authorities.iter().any(|it| it.restricts_addresses)
        })
    }

    /// The key in the certificate.
    pub(crate) fn public_key(&self) -> Vec<u8> {
        X509Certificate::from_der(&self.der)
            .map(|(_, parsed)| parsed.public_key().subject_public_key.data.to_vec())
            .unwrap_or_default()
    }
}

/// The blocks of a PEM file, without text between them.
pub(crate) fn pem_blocks(text: &str) -> Vec<String> {
    let block = |(start, _)| {
        let rest: &str = &text[start..];
        let end = rest
            .find("-----END ")
            .map_or(rest.len(), |end| end + rest[end..].find('\n').unwrap_or(rest.len() - end));
        format!("{}\n", rest[..end].trim_end())
    };
    text.match_indices(BEGIN).map(block).collect()
}

fn parse(block: &str) -> Result<Certificate, String> {
    let invalid = |error: &dyn ToString| format!("invalid certificate: {}", error.to_string());
    let pem = Pem::iter_from_buffer(block.as_bytes()).next();
    let pem = pem.ok_or_else(|| invalid(&"no end"))?.map_err(|error| invalid(&error))?;
    let parsed = pem.parse_x509().map_err(|error| invalid(&error))?;
    let names = parsed.subject_alternative_name().map_err(|error| invalid(&error))?;
    let names = names.iter().flat_map(|extension| &extension.value.general_names);
    let names: Vec<Host> = names.filter_map(host).collect();
    let constraints = parsed.name_constraints().map_err(|error| invalid(&error))?;
    let constraints = constraints.as_ref();
    let permitted = constraints.and_then(|extension| extension.value.permitted_subtrees.as_ref());
    let permitted = permitted.into_iter().flatten();
    let excluded = constraints.and_then(|extension| extension.value.excluded_subtrees.as_ref());
    let mut subtrees = permitted.clone().chain(excluded.into_iter().flatten());
    let restricts_addresses = subtrees.any(|it| matches!(it.base, GeneralName::IPAddress(_)));
    let hash = digest(&SHA256, &pem.contents);
    let fingerprint: Vec<String> = hash.as_ref().iter().map(|it| format!("{it:02X}")).collect();
    Ok(Certificate {
        owner: names.iter().find_map(owner).filter(|_| !parsed.is_ca()),
        is_authority: parsed.is_ca(),
        subject: common_name(parsed.subject()),
        issuer: common_name(parsed.issuer()),
        validity: time(parsed.validity().not_before)..time(parsed.validity().not_after),
        fingerprint: fingerprint.join(":"),
        permitted: permitted.filter_map(|GeneralSubtree { base }| host(base)).collect(),
        restricts_addresses,
        names,
        pem: block.to_owned(),
        der: pem.contents.clone(),
    })
}

/// The owner with this name, under any domain.
fn owner(name: &Host) -> Option<Principal> {
    let Host::Name(name) = name else { return None };
    let domain = name.splitn(3, '.').nth(2)?;
    Principal::parse(name, domain)
}

fn common_name(name: &X509Name<'_>) -> String {
    let common = name.iter_common_name().next().and_then(|name| name.as_str().ok());
    common.map_or_else(|| name.to_string(), str::to_owned)
}

/// A name of a certificate, or of a name constraint: there, an address has a mask, which is ignored.
fn host(name: &GeneralName<'_>) -> Option<Host> {
    match name {
        GeneralName::DNSName(name) => Some(Host::Name((*name).to_owned())),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 | 8 => Some(Host::Address(IpAddr::from(*bytes.first_chunk::<4>()?))),
            16 | 32 => Some(Host::Address(IpAddr::from(*bytes.first_chunk::<16>()?))),
            _ => None,
        },
        _ => None,
    }
}

/// Times before 1970 become 1970.
fn time(time: ASN1Time) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}
