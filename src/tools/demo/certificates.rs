//! The certificates of a demo whose connections are encrypted, in the directory `certs`.
//!
//! `contexts.toml` in the data directory has a context for each region, with the certificate of the
//! user `admin`.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use serde::Serialize;
use tombolo_authority::{Directory, Subject};
use tombolo_client::{ChannelSecurity, Security, TlsFiles};
use tombolo_net::{Principal, default_domain, region_dns_name};

use crate::layout::{LayoutError, NodePlan};

const DIRECTORY: &str = "certs";
pub(crate) const CONTEXTS_FILE: &str = "contexts.toml";
/// May do everything.
pub(crate) const ADMIN: &str = "admin";

/// The files of all nodes and of the user `admin`. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Certificates {
    directory: Directory,
    admin: Security,
}

/// Section `[tls]` of a node's configuration.
#[derive(Serialize)]
pub(crate) struct TlsSection {
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
    reload_interval: &'static str,
}

impl Certificates {
    /// Opens the certificates of a demo, and issues missing ones. Requires a tokio runtime.
    ///
    /// # Errors
    /// If a file cannot be read or written.
    pub(crate) fn prepare(
        data_dir: &Path,
        cluster_id: &str,
        nodes: &[NodePlan],
    ) -> Result<Self, LayoutError> {
        let path = data_dir.join(DIRECTORY);
        let directory = if Directory::exists(&path) {
            Directory::open(&path)?
        } else {
            Directory::create(&path, &default_domain(cluster_id))?
        };
        issue(&directory, nodes.iter().map(principal).chain([admin()]))?;
        let identity = Some(directory.owner_paths(&admin()));
        let admin = Security::of_client(TlsFiles { ca: directory.roots_path(), identity })?;
        let certificates = Self { directory, admin };
        let contexts = certificates.contexts(nodes);
        let file = data_dir.join(CONTEXTS_FILE);
        std::fs::write(&file, contexts)
            .map_err(|source| LayoutError::File { path: file, source })?;
        Ok(certificates)
    }

    /// Issues the certificates of further nodes.
    ///
    /// # Errors
    /// If a file cannot be read or written.
    pub fn add(&self, nodes: &[NodePlan]) -> Result<(), LayoutError> {
        issue(&self.directory, nodes.iter().map(principal))
    }

    /// The first step of replacing the root CA: all nodes learn to trust a new one.
    ///
    /// # Errors
    /// If a file cannot be read or written.
    pub fn add_root(&self) -> Result<(), tombolo_authority::Error> {
        self.change(Directory::add_root)
    }

    /// The second step: new certificates for all nodes and users.
    ///
    /// # Errors
    /// As the first.
    pub fn switch_root(&self) -> Result<(), tombolo_authority::Error> {
        self.change(Directory::switch_root)
    }

    /// The third step: nodes and clients no longer trust the old root.
    ///
    /// # Errors
    /// As the first.
    pub fn remove_old_root(&self) -> Result<(), tombolo_authority::Error> {
        self.change(Directory::remove_old_root)
    }

    fn change(
        &self,
        change: impl Fn(&Directory) -> Result<(), tombolo_authority::Error>,
    ) -> Result<(), tombolo_authority::Error> {
        change(&self.directory)?;
        self.admin.reload();
        Ok(())
    }

    /// Connections of the user `admin` to the nodes of a region.
    pub(crate) fn to_region(&self, region: &str) -> ChannelSecurity {
        self.admin.to_server(Some(&region_dns_name(region, self.directory.domain())))
    }

    /// The options with which commands connect to a region as the user `admin`.
    #[must_use]
    pub fn options(&self, region: &str) -> [(&'static str, String); 4] {
        let (cert, key) = self.directory.owner_paths(&admin());
        [
            ("--ca", self.directory.roots_path().display().to_string()),
            ("--cert", cert.display().to_string()),
            ("--key", key.display().to_string()),
            ("--server-name", region_dns_name(region, self.directory.domain())),
        ]
    }

    pub(crate) fn section(&self, node: &NodePlan) -> TlsSection {
        let (cert, key) = self.directory.owner_paths(&principal(node));
        // Short, so that a rotation takes seconds.
        TlsSection { ca: self.directory.roots_path(), cert, key, reload_interval: "1s" }
    }

    /// A context for each region.
    fn contexts(&self, nodes: &[NodePlan]) -> String {
        let (cert, key) = self.directory.owner_paths(&admin());
        let mut regions: Vec<&str> = nodes.iter().map(|node| &*node.region).collect();
        regions.dedup();
        let mut text = format!("current = \"{}\"\n", regions.first().unwrap_or(&""));
        for region in regions {
            let nodes = nodes.iter().filter(|node| node.region == region);
            let endpoints: Vec<String> = nodes.map(|node| node.client.to_string()).collect();
            let name = region_dns_name(region, self.directory.domain());
            // Writing to a `String` never fails.
            write!(
                text,
                "\n[contexts.{region}]\nendpoints = {endpoints:?}\nca = {:?}\ncert = {cert:?}\n\
                 key = {key:?}\nserver_name = \"{name}\"\n",
                self.directory.roots_path()
            )
            .ok();
        }
        text
    }
}

fn admin() -> Principal {
    Principal::User(ADMIN.to_owned())
}

fn principal(node: &NodePlan) -> Principal {
    Principal::Node { region: node.region.clone(), id: node.node_id }
}

/// Issues the certificates that do not exist yet.
fn issue(
    directory: &Directory,
    owners: impl Iterator<Item = Principal>,
) -> Result<(), LayoutError> {
    let existing = directory.certificates()?;
    let missing = owners.filter(|owner| !existing.contains_key(owner));
    let subjects: Vec<_> = missing.map(|owner| Subject { owner, hosts: Vec::new() }).collect();
    Ok(directory.issue(&subjects)?)
}
