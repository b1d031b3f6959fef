//! Certificates of nodes and users: issues, reads and stores them.
//!
//! ```text
//! root ─┬─ CA of region eu ─┬─ node 1 of eu      node-1.eu.D, eu.D, its hosts
//!       │                   └─ node 2 of eu
//!       ├─ CA of region us ─── node 1 of us
//!       ├───────────────────── node 2 of us      node-2.us.D, us.D, hosts with an IP address
//!       └─ CA of users ─────── user app          app.user.D
//! ```
//!
//! Invariants:
//! * Name constraints restrict eu's CA to `eu.D` and the host names of eu. So its stolen key cannot
//!   impersonate users or nodes of other regions, except to a client that falls back to the common
//!   name, as Python's gRPC does when it verifies a name. A `directoryName` constraint would prevent
//!   that, but rustls refuses every certificate below a CA that has one.
//! * The root issues the certificates with IP addresses, because not all TLS libraries support
//!   constraints on addresses.
//! * No host is inside or above the cluster's domain `D`, so hosts cannot widen that restriction.
//! * Peers need only the root: each certificate is stored with that of the CA that issued it.
//!
//! Not here: the names of owners (`tombolo_net`), TLS connections, and the command `tombolo cert`.

mod authority;
mod certificate;
mod directory;
mod files;
mod host;
mod server;

use std::path::{Path, PathBuf};

pub use authority::{Authority, Forgery, Identity, Root};
pub use certificate::Certificate;
pub use directory::{Directory, Rotation, Subject};
pub use host::Host;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request is invalid: a certificate cannot have this name or host.
    #[error("{0}")]
    Name(String),
    /// A file is missing, exists already, or has other content than expected.
    #[error("{}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    #[error("creating a certificate failed: {0}")]
    Issue(#[from] rcgen::Error),
}

impl Error {
    fn file(path: &Path, reason: impl ToString) -> Self {
        Self::File { path: path.to_owned(), reason: reason.to_string() }
    }
}
