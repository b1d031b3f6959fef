//! The certificates of a cluster in a directory.
//!
//! | file | content | for |
//! |---|---|---|
//! | `ca.crt` | the roots | every node and client |
//! | `node-1.eu.crt`, `node-1.eu.key` | certificate chain and private key | node 1 of eu |
//! | `app.user.crt`, `app.user.key` | certificate chain and private key | user app |
//! | `authority/root.pem` | certificate and private key of the root | |
//! | `authority/region-eu.pem`, `authority/users.pem` | of the other CAs | |
//! | `authority/next-root.pem` | of the new root, while nodes do not trust it yet | |
//!
//! Nothing else is stored: a certificate is renewed with the names that it has.
//!
//! Invariants:
//! * Every file is complete at any time. A private key is replaced just before its certificate, so
//!   an interrupted command is repeated by running it again.
//! * No certificate is written unless all requested ones can be issued.
//! * Existing certificates are replaced only by [`Directory::renew`] and
//!   [`Directory::switch_root`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use tombolo_net::{Principal, USER_LABEL};

use crate::authority::{OWNER_LIFETIME, label_of};
use crate::files::{Access, PreparedFile, read_if_exists};
use crate::host::{self, Host};
use crate::{Authority, Certificate, Error, Identity, Root};

const BUNDLE: &str = "ca.crt";
const ROOT: &str = "root.pem";
const NEXT_ROOT: &str = "next-root.pem";

/// A directory with certificates, and with the CAs that issue them.
#[derive(Clone, Debug)]
pub struct Directory {
    path: PathBuf,
    domain: String,
}

/// The owner of a certificate, with the hosts for which the certificate is valid, too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    pub owner: Principal,
    pub hosts: Vec<Host>,
}

impl Subject {
    /// Checks that a certificate can have these names.
    pub fn check(&self, domain: &str) -> Result<(), Error> {
        host::check_domain(domain)?;
        host::dns_name(&self.owner, domain)?;
        self.hosts.iter().try_for_each(|host| host.check(domain))
    }

    fn has_address(&self) -> bool {
        self.hosts.iter().any(Host::is_address)
    }
}

/// The state of replacing the root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rotation {
    None,
    /// `ca.crt` has a new root, which issues nothing yet.
    Added,
    /// The new root issues all certificates. `ca.crt` still has the old one.
    Switched,
}

impl Directory {
    /// Whether the directory has certificates.
    pub fn exists(path: &Path) -> bool {
        path.join(BUNDLE).exists()
    }

    /// Creates a directory with a new root.
    pub fn create(path: &Path, domain: &str) -> Result<Self, Error> {
        let root = Root::new(domain)?;
        let directory = Self { path: path.to_owned(), domain: domain.to_owned() };
        fs::create_dir_all(path).map_err(|error| Error::file(path, error))?;
        let authority = directory.authority_path("");
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&authority);
        created.map_err(|error| Error::file(&authority, error))?;
        let root_path = directory.authority_path(ROOT);
        PreparedFile::new(root_path, &root.to_pem(), Access::Owner)?.create()?;
        PreparedFile::new(path.join(BUNDLE), &root.certificate().pem, Access::Everyone)?
            .create()?;
        Ok(directory)
    }

    /// Opens a directory that [`Directory::create`] created.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let bundle = path.join(BUNDLE);
        let roots = read_certificates(&bundle)?;
        let domain = roots.iter().find_map(|root| match &root.names[..] {
            [Host::Name(domain)] if root.is_authority => Some(domain.clone()),
            _ => None,
        });
        let reason = "`tombolo cert create` did not create this CA; issue certificates with the \
                      tool that did";
        let domain = domain.ok_or_else(|| Error::file(&bundle, reason))?;
        Ok(Self { path: path.to_owned(), domain })
    }

    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// The name of an owner's files, without extension, as in `node-1.eu`.
    pub fn name(&self, owner: &Principal) -> String {
        let name = owner.dns_name(&self.domain);
        name.strip_suffix(&format!(".{}", self.domain)).unwrap_or(&name).to_owned()
    }

    /// The file with the roots, which every node and client needs.
    pub fn roots_path(&self) -> PathBuf {
        self.path.join(BUNDLE)
    }

    /// The files with an owner's certificate and private key.
    pub fn owner_paths(&self, owner: &Principal) -> (PathBuf, PathBuf) {
        (self.owner_path(owner, "crt"), self.owner_path(owner, "key"))
    }

    /// The owner with this name. See [`Directory::name`].
    pub fn owner(&self, name: &str) -> Option<Principal> {
        Principal::parse(&format!("{name}.{}", self.domain), &self.domain)
    }

    /// The certificates of nodes and users.
    pub fn certificates(&self) -> Result<BTreeMap<Principal, Certificate>, Error> {
        let mut certificates = BTreeMap::new();
        let entries = fs::read_dir(&self.path).map_err(|error| Error::file(&self.path, error))?;
        for entry in entries {
            let name = entry.map_err(|error| Error::file(&self.path, error))?.file_name();
            let owner = name.to_str().and_then(|name| self.owner(name.strip_suffix(".crt")?));
            if let Some(owner) = owner {
                let certificate = self.chain(&owner)?.remove(0);
                certificates.insert(owner, certificate);
            }
        }
        Ok(certificates)
    }

    /// The certificate of an owner, followed by that of its CA.
    fn chain(&self, owner: &Principal) -> Result<Vec<Certificate>, Error> {
        read_certificates(&self.owner_path(owner, "crt"))
    }

    /// Issues new certificates.
    ///
    /// # Errors
    /// If an owner has a certificate.
    pub fn issue(&self, subjects: &[Subject]) -> Result<(), Error> {
        let paths = subjects.iter().map(|subject| self.owner_paths(&subject.owner));
        if let Some(path) = paths.flat_map(|(cert, key)| [key, cert]).find(|path| path.exists()) {
            return Err(Error::file(&path, "it exists already and is not replaced; move it away"));
        }
        self.write(subjects, PreparedFile::create)
    }

    /// Replaces certificates by new ones with new keys and the same names.
    pub fn renew(&self, owners: &[Principal]) -> Result<(), Error> {
        let subject = |owner: &Principal| {
            let certificate = self.chain(owner)?.remove(0);
            let is_host = |host: &Host| !host.is_inside(&self.domain);
            let hosts = certificate.names.into_iter().filter(is_host).collect();
            Ok(Subject { owner: owner.clone(), hosts })
        };
        let subjects: Vec<Subject> = owners.iter().map(subject).collect::<Result<_, Error>>()?;
        self.write(&subjects, PreparedFile::replace)
    }

    /// The owners whose certificates some TLS libraries refuse until they are renewed with the root.
    /// See [`Certificate::has_restricted_address`].
    pub fn owners_with_restricted_address(&self) -> Result<Vec<Principal>, Error> {
        self.owners_where(Certificate::has_restricted_address)
    }

    /// The owners whose chain of certificates meets a condition.
    fn owners_where(
        &self,
        is_wanted: impl Fn(&[Certificate]) -> bool,
    ) -> Result<Vec<Principal>, Error> {
        let mut owners = Vec::new();
        for owner in self.certificates()?.into_keys() {
            if is_wanted(&self.chain(&owner)?) {
                owners.push(owner);
            }
        }
        Ok(owners)
    }

    /// Issues all certificates, and only then writes them.
    fn write(
        &self,
        subjects: &[Subject],
        finish: fn(PreparedFile) -> Result<(), Error>,
    ) -> Result<(), Error> {
        subjects.iter().try_for_each(|subject| subject.check(&self.domain))?;
        let mut groups: BTreeMap<&str, Vec<&Subject>> = BTreeMap::new();
        for subject in subjects {
            groups.entry(label_of(&subject.owner)).or_default().push(subject);
        }
        let (mut new_authorities, mut identities) = (Vec::new(), Vec::new());
        for (label, subjects) in groups {
            let without_address = subjects.iter().filter(|subject| !subject.has_address());
            let hosts = without_address.flat_map(|subject| subject.hosts.iter().cloned());
            let (authority, is_new) = self.authority(label, hosts.collect())?;
            if is_new {
                new_authorities
                    .push((self.authority_path(&authority_file(label)), authority.to_pem()));
            }
            for subject in subjects {
                identities.push((&subject.owner, self.identity(subject, &authority)?));
            }
        }
        for (path, text) in new_authorities {
            PreparedFile::new(path, &text, Access::Owner)?.replace()?;
        }
        for (owner, identity) in identities {
            let (cert, key) = self.owner_paths(owner);
            let key = PreparedFile::new(key, &identity.key, Access::Owner)?;
            let cert = PreparedFile::new(cert, &identity.cert, Access::Everyone)?;
            finish(key)?;
            finish(cert)?;
        }
        Ok(())
    }

    /// Issues a certificate with the CA of its owner or, if it has an IP address, with the root.
    fn identity(&self, subject: &Subject, authority: &Authority) -> Result<Identity, Error> {
        let Subject { owner, hosts } = subject;
        if !subject.has_address() {
            return authority.issue(owner, hosts);
        }
        if self.authority_path(ROOT).exists() {
            return self.root()?.issue(owner, hosts);
        }
        // CAs of earlier versions permit addresses. They must not replace a certificate that more
        // clients accept.
        let is_from_root = self.owner_path(owner, "crt").exists()
            && !Certificate::has_restricted_address(&self.chain(owner)?);
        if !is_from_root && hosts.iter().all(|host| authority.permits(host)) {
            return authority.issue(owner, hosts);
        }
        let reason = format!(
            "this file is necessary because {} has an IP address; put it back for this command",
            self.name(owner)
        );
        Err(Error::file(&self.authority_path(ROOT), reason))
    }

    /// The CA of a region or of users, and whether it is new. A new one is necessary if the stored
    /// one is missing, expires too early, belongs to an old root, or does not permit one of the hosts.
    fn authority(
        &self,
        label: &str,
        mut hosts: BTreeSet<Host>,
    ) -> Result<(Authority, bool), Error> {
        let name = authority_file(label);
        let path = self.authority_path(&name);
        if let Some(text) = read_if_exists(&path)? {
            let existing =
                Authority::from_pem(&text).map_err(|reason| Error::file(&path, reason))?;
            let has_hosts = hosts.iter().all(|host| existing.permits(host));
            if has_hosts && self.is_current(existing.certificate())? {
                return Ok((existing, false));
            }
            hosts.extend(existing.hosts().filter(|host| !host.is_address()).cloned());
        } else if !self.authority_path(ROOT).exists() {
            let reason = format!(
                "there is no {name}, and this file is necessary to create it; put it back, or {name} if \
                 you have it"
            );
            return Err(Error::file(&self.authority_path(ROOT), reason));
        }
        let root = self.root()?;
        let hosts: Vec<Host> = hosts.into_iter().collect();
        let authority = match label {
            USER_LABEL => root.users()?,
            region => root.region(region, &hosts)?,
        };
        Ok((authority, true))
    }

    /// Whether a CA can still issue certificates. Without the root's key, which may be stored
    /// elsewhere, a CA is used until it expires.
    fn is_current(&self, authority: &Certificate) -> Result<bool, Error> {
        let now = SystemTime::now();
        let end = authority.validity.end;
        if !self.authority_path(ROOT).exists() {
            return Ok(end > now);
        }
        let root = self.root()?;
        let is_long_valid = end >= (now + OWNER_LIFETIME).min(root.certificate().validity.end);
        Ok(is_long_valid && authority.is_signed_by(root.certificate()))
    }

    fn root(&self) -> Result<Root, Error> {
        let path = self.authority_path(ROOT);
        let reason = "this file is necessary to create a CA; put it back for this command";
        let text = read_if_exists(&path)?.ok_or_else(|| Error::file(&path, reason))?;
        Root::from_pem(&text).map_err(|reason| Error::file(&path, reason))
    }

    /// When the newest root expires, and with it every certificate.
    pub fn expiry(&self) -> Result<SystemTime, Error> {
        let roots = self.roots()?;
        let own = roots.iter().filter(|root| self.is_own_root(root));
        Ok(own.map(|root| root.validity.end).max().unwrap_or(SystemTime::UNIX_EPOCH))
    }

    pub fn rotation(&self) -> Result<Rotation, Error> {
        let roots = self.roots()?;
        if let Some(next) = self.next_root()? {
            let is_added = roots.contains(next.certificate());
            return Ok(if is_added { Rotation::Added } else { Rotation::None });
        }
        let own = roots.iter().filter(|root| self.is_own_root(root)).count();
        Ok(if own > 1 { Rotation::Switched } else { Rotation::None })
    }

    /// Adds a new root to `ca.crt`, so that nodes and clients can learn to trust it.
    pub fn add_root(&self) -> Result<(), Error> {
        let next = match self.next_root()? {
            Some(next) => next,
            None => {
                let next = Root::new(&self.domain)?;
                let path = self.authority_path(NEXT_ROOT);
                PreparedFile::new(path, &next.to_pem(), Access::Owner)?.create()?;
                next
            }
        };
        let mut roots = self.roots()?;
        roots.push(next.certificate().clone());
        self.write_roots(&roots)
    }

    /// Renews all certificates with the new root. Deletes the key of the old one.
    pub fn switch_root(&self) -> Result<(), Error> {
        let next = self.authority_path(NEXT_ROOT);
        if next.exists() {
            let current = self.authority_path(ROOT);
            fs::rename(&next, &current).map_err(|error| Error::file(&next, error))?;
        }
        self.renew(&self.owners_below_old_root()?)
    }

    /// The owners whose certificates need an old root.
    pub fn owners_below_old_root(&self) -> Result<Vec<Principal>, Error> {
        let root = self.root()?;
        self.owners_where(|chain| !chain.iter().any(|link| link.is_signed_by(root.certificate())))
    }

    /// Removes the old root from `ca.crt`.
    pub fn remove_old_root(&self) -> Result<(), Error> {
        let current = self.root()?;
        let mut roots = self.roots()?;
        roots.retain(|root| root == current.certificate() || !self.is_own_root(root));
        self.write_roots(&roots)
    }

    fn next_root(&self) -> Result<Option<Root>, Error> {
        let path = self.authority_path(NEXT_ROOT);
        let root = read_if_exists(&path)?.map(|text| Root::from_pem(&text)).transpose();
        root.map_err(|reason| Error::file(&path, reason))
    }

    fn roots(&self) -> Result<Vec<Certificate>, Error> {
        read_certificates(&self.roots_path())
    }

    fn write_roots(&self, roots: &[Certificate]) -> Result<(), Error> {
        let text: String = roots.iter().map(|root| root.pem.as_str()).collect();
        PreparedFile::new(self.roots_path(), &text, Access::Everyone)?.replace()
    }

    /// Operators may add other CAs to `ca.crt`, for example their company's.
    fn is_own_root(&self, root: &Certificate) -> bool {
        root.names == [Host::Name(self.domain.clone())]
    }

    fn owner_path(&self, owner: &Principal, extension: &str) -> PathBuf {
        self.path.join(format!("{}.{extension}", self.name(owner)))
    }

    fn authority_path(&self, file: &str) -> PathBuf {
        self.path.join("authority").join(file)
    }
}

fn authority_file(label: &str) -> String {
    match label {
        USER_LABEL => "users.pem".to_owned(),
        region => format!("region-{region}.pem"),
    }
}

fn read_certificates(path: &Path) -> Result<Vec<Certificate>, Error> {
    let text = read_if_exists(path)?.ok_or_else(|| Error::file(path, "there is no such file"))?;
    Certificate::parse_all(&text).map_err(|reason| Error::file(path, reason))
}
