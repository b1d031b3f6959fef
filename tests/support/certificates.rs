//! Certificates for a [`Cluster`] and its users.

use std::path::PathBuf;

use tempfile::TempDir;
use tombolo::config::Config;
use tombolo_authority::{Identity, Root};
use tombolo_client::{ChannelSecurity, Client, Security, TlsFiles};
use tombolo_net::{ChannelConfig, Principal};
use tonic::transport::Channel;

use crate::{Cluster, Invocation, connect_with};

/// The domain of every [`Cluster`].
pub const DOMAIN: &str = "test.tombolo.internal";

/// The certificates of a cluster, as files.
pub struct Certificates {
    pub root: Root,
    has_intermediates: bool,
    files: TempDir,
}

impl Default for Certificates {
    fn default() -> Self {
        Self::new()
    }
}

impl Certificates {
    /// Each region has an authority below the root, and so have the users.
    pub fn new() -> Self {
        let root = Root::new(DOMAIN).expect("a root");
        let files = TempDir::new().expect("a directory");
        let certificates = Self { root, has_intermediates: true, files };
        certificates.trust(&[&certificates.root]);
        certificates
    }

    /// The root signs every certificate itself.
    pub fn without_intermediates() -> Self {
        Self { has_intermediates: false, ..Self::new() }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    /// Replaces the trusted roots of all nodes and clients.
    pub fn trust(&self, roots: &[&Root]) {
        let bundle: String = roots.iter().map(|root| root.certificate().pem.as_str()).collect();
        std::fs::write(self.path("ca"), bundle).expect("written");
    }

    /// Writes a certificate from `root`, and returns the files for its owner.
    pub fn issue(&self, root: &Root, owner: &Principal) -> TlsFiles {
        let authority = self.has_intermediates.then(|| match owner {
            Principal::Node { region, .. } => root.region(region, &[]),
            Principal::User(_) => root.users(),
        });
        let identity = match authority {
            Some(authority) => authority.expect("an authority").issue(owner, &[]),
            None => root.issue(owner, &[]),
        };
        self.write(owner, &identity.expect("issued"))
    }

    /// Replaces the files of an owner.
    pub fn write(&self, owner: &Principal, identity: &Identity) -> TlsFiles {
        let name = owner.dns_name(DOMAIN);
        let files = (self.path(&format!("{name}.crt")), self.path(&format!("{name}.key")));
        std::fs::write(&files.0, &identity.cert).expect("written");
        std::fs::write(&files.1, &identity.key).expect("written");
        TlsFiles { ca: self.path("ca"), identity: Some(files) }
    }

    /// Encrypts the connections of a node.
    pub fn secure(&self, config: &mut Config) {
        let files = self.issue(&self.root, &principal(config));
        config.tls.ca = Some(files.ca);
        (config.tls.cert, config.tls.key) = files.identity.unzip();
    }

    /// Also turns access control on, with the administrator `admin`.
    pub fn protect(&self, config: &mut Config) {
        self.secure(config);
        config.access.admins = vec!["admin".to_owned()];
    }

    /// For connections to a region, with a new certificate of a user.
    pub fn security_of(&self, region: &str, user: &str) -> ChannelSecurity {
        security_to(region, self.issue(&self.root, &Principal::User(user.to_owned())))
    }

    /// A client of a region, with a new certificate of a user.
    pub async fn client_of(&self, cluster: &Cluster, region: &str, user: &str) -> Client {
        let security = self.security_of(region, user);
        connect_with(cluster.addresses(region), &security, None).await.expect("the region responds")
    }

    /// Prepares a command for a region, with a new certificate of a user.
    pub fn command_of(
        &self,
        cluster: &Cluster,
        region: &str,
        user: &str,
        line: &str,
    ) -> Invocation {
        let files = self.issue(&self.root, &Principal::User(user.to_owned()));
        let (cert, key) = files.identity.expect("issued");
        let command = cluster.command(region, line).arg(format!("--server-name={region}.{DOMAIN}"));
        command.arg("--ca").arg(files.ca).arg("--cert").arg(cert).arg("--key").arg(key)
    }

    /// A connection to a node of `us`, with a new certificate of this owner.
    pub fn channel_of(&self, owner: &Principal, address: &str) -> Channel {
        channel_with(self.issue(&self.root, owner), address)
    }
}

/// The owner of a node's certificate.
pub fn principal(config: &Config) -> Principal {
    Principal::Node { region: config.region.clone(), id: config.node_id }
}

/// For connections to a region.
pub fn security_to(region: &str, files: TlsFiles) -> ChannelSecurity {
    Security::of_client(files).expect("valid files").to_server(Some(&format!("{region}.{DOMAIN}")))
}

/// A connection to a node of `us`.
pub fn channel_with(files: TlsFiles, address: &str) -> Channel {
    ChannelConfig::default().open(address, &security_to("us", files)).expect("an address")
}
