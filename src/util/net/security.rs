//! Whether connections are encrypted, and which certificates are accepted.
//!
//! Invariants:
//! * Certificate, key and authorities are replaced as one set. If a new set is not valid, the
//!   previous one stays in use, and the log says why.
//! * Names are checked, addresses are not, so proxies and changed addresses are no problem.
//! * A connection ends when its peer's certificate expires or its authority is removed.
//! * Changed files are loaded regularly, and at once if a connection fails with the previous ones.
//!
//! Not here: issuing certificates (`tombolo-authority`), and what a user may do.

mod config;
mod connections;
mod credentials;
mod verifier;

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use parking_lot::{Mutex, RwLock};
use rustls::{ServerConfig, pki_types::CertificateDer};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tombolo_tasks::{Tasks, blocking};

pub use config::{TlsConfig, TlsMode};
pub(crate) use connections::Open;
pub(crate) use credentials::Role as TlsRole;
pub use credentials::{CertifiedNode, TlsError, TlsFiles};
pub use verifier::Callers;

use crate::names::{Principal, region_dns_name};
use connections::Connections;
use credentials::{Credentials, Owner, explain};

/// Days before the expiry of the own certificate from which the log warns.
const WARN_DAYS: [u64; 2] = [7, 30];
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Secures the connections of a process. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Security(Option<Arc<Tls>>);

const LOGGED_CLIENTS_MAX: usize = 1000;

/// The credentials in use.
pub(crate) struct Tls {
    files: TlsFiles,
    owner: Owner,
    mode: TlsMode,
    current: RwLock<Arc<Credentials>>,
    connections: Connections,
    reload: Arc<Notify>,
    failed_reloads: AtomicU64,
    plaintext_clients: AtomicU64,
    /// The first [`LOGGED_CLIENTS_MAX`] addresses of clients without TLS, so that each is logged once.
    logged_clients: Mutex<BTreeSet<IpAddr>>,
    /// Held while files are loaded, so that each change is loaded and reported once.
    loading: Mutex<()>,
    /// The last problem that was logged, so that it is not repeated.
    problem: Mutex<Option<TlsError>>,
    /// The last warning about the expiry, in days.
    warned: Mutex<Option<u64>>,
    report: OnceLock<Report>,
    tasks: Tasks,
}

impl Drop for Tls {
    fn drop(&mut self) {
        self.tasks.abort();
    }
}

/// Receives the results of loading changed files.
type Report = Box<dyn Fn(Result<(), &TlsError>) + Send + Sync>;

impl Tls {
    /// Counts and logs a client that must change to TLS before connections without it are refused.
    pub(crate) fn report_plaintext(&self, address: SocketAddr) {
        self.plaintext_clients.fetch_add(1, Ordering::Relaxed);
        let mut logged = self.logged_clients.lock();
        if logged.len() < LOGGED_CLIENTS_MAX && logged.insert(address.ip()) {
            tracing::info!(%address, "a client does not use TLS");
        }
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("files", &self.files).finish_non_exhaustive()
    }
}

/// The state of a process's certificates, for metrics.
#[derive(Clone, Debug)]
pub struct TlsStatus {
    /// When the loaded certificate expires.
    pub expires_at: Option<SystemTime>,
    /// Attempts to load changed files that failed.
    pub failed_reloads: u64,
    /// Why changed files cannot be loaded. The previous certificate stays in use.
    pub problem: Option<TlsError>,
    /// Connections without TLS to the ports for clients and monitoring.
    pub plaintext_clients: u64,
    /// Whether all connections are encrypted.
    pub is_required: bool,
}

/// How a connection is secured, and whose certificate the server must have. The default is a
/// connection without encryption.
#[derive(Clone, Debug, Default)]
pub struct ChannelSecurity(pub(crate) Option<(Arc<Tls>, ServerNameRule)>);

/// The name that a server's certificate must have.
#[derive(Clone, Debug)]
pub(crate) enum ServerNameRule {
    Name(String),
    /// The host of its address.
    Host,
}

impl ChannelSecurity {
    pub fn is_encrypted(&self) -> bool {
        self.0.is_some()
    }
}

impl Security {
    /// Connections without encryption.
    pub const fn plaintext() -> Self {
        Self(None)
    }

    /// Loads the certificates of a node. Must run in a Tokio runtime, which also reloads them.
    ///
    /// # Errors
    /// If a file is missing or damaged, or the certificate is not this node's.
    pub fn of_node(
        config: &TlsConfig,
        cluster_id: &str,
        region: &str,
        node_id: u64,
    ) -> Result<Self, TlsError> {
        match node_files(config, cluster_id, region, node_id) {
            Some((files, owner)) => Self::load(files, owner, config.mode, config.reload_interval),
            None => Ok(Self::plaintext()),
        }
    }

    /// Checks the certificates of a node without using them.
    ///
    /// # Errors
    /// As [`of_node`](Self::of_node).
    pub fn check_node(
        config: &TlsConfig,
        cluster_id: &str,
        region: &str,
        node_id: u64,
    ) -> Result<(), TlsError> {
        match node_files(config, cluster_id, region, node_id) {
            Some((files, owner)) => Credentials::new(&files, files.read()?, &owner).map(drop),
            None => Ok(()),
        }
    }

    /// Loads the certificates of a client. Must run in a Tokio runtime, which also reloads them.
    ///
    /// # Errors
    /// If a file is missing or damaged.
    pub fn of_client(files: TlsFiles) -> Result<Self, TlsError> {
        let owner = Owner { domain: Arc::from(""), node: None };
        Self::load(files, owner, TlsMode::Require, Duration::from_secs(30))
    }

    /// Checks the certificates of a client without using them.
    ///
    /// # Errors
    /// As [`of_client`](Self::of_client).
    pub fn check_client(files: &TlsFiles) -> Result<(), TlsError> {
        let owner = Owner { domain: Arc::from(""), node: None };
        Credentials::new(files, files.read()?, &owner).map(drop)
    }

    fn load(
        files: TlsFiles,
        owner: Owner,
        mode: TlsMode,
        reload_interval: Duration,
    ) -> Result<Self, TlsError> {
        let credentials = Credentials::new(&files, files.read()?, &owner)?;
        let tls = Arc::new(Tls {
            files,
            owner,
            mode,
            current: RwLock::new(Arc::new(credentials)),
            connections: Connections::default(),
            reload: Arc::default(),
            failed_reloads: AtomicU64::new(0),
            plaintext_clients: AtomicU64::new(0),
            logged_clients: Mutex::default(),
            loading: Mutex::default(),
            problem: Mutex::default(),
            warned: Mutex::default(),
            report: OnceLock::new(),
            tasks: Tasks::default(),
        });
        tls.warn_of_expiry();
        if mode != TlsMode::Require {
            let text = "connections without TLS are accepted: set tls.mode to require when the \
                        migration is complete";
            tracing::warn!(?mode, "{text}");
        }
        let (weak, reload) = (Arc::downgrade(&tls), tls.reload.clone());
        tls.tasks.spawn("certificate reload", reload_regularly(weak, reload, reload_interval));
        Ok(Self(Some(tls)))
    }

    /// Makes a panic while reloading a failure of the node that has these tasks.
    pub fn report_panics_to(&self, tasks: &Tasks) {
        if let Some(tls) = &self.0 {
            tls.tasks.report_to(tasks);
        }
    }

    /// Loads changed files now.
    pub fn reload(&self) {
        if let Some(tls) = &self.0 {
            tls.reload.notify_one();
        }
    }

    /// Reports from now on whether changed files could be loaded: each change and each problem once.
    /// Only the first `report` is used.
    pub fn on_reload(&self, report: impl Fn(Result<(), &TlsError>) + Send + Sync + 'static) {
        if let Some(tls) = &self.0 {
            tls.report.set(Box::new(report)).ok();
        }
    }

    pub fn status(&self) -> Option<TlsStatus> {
        let tls = self.0.as_ref()?;
        Some(TlsStatus {
            expires_at: tls.current().expires_at,
            failed_reloads: tls.failed_reloads.load(Ordering::Relaxed),
            problem: tls.problem.lock().clone(),
            plaintext_clients: tls.plaintext_clients.load(Ordering::Relaxed),
            is_required: !tls.allows_plaintext(),
        })
    }

    /// Connections to one node.
    pub fn to_node(&self, region: &str, id: u64) -> ChannelSecurity {
        let node = Principal::Node { region: region.to_owned(), id };
        self.to_name(|domain| node.dns_name(domain))
    }

    /// Connections to any node of a region.
    pub fn to_region(&self, region: &str) -> ChannelSecurity {
        self.to_name(|domain| region_dns_name(region, domain))
    }

    /// Connections to a server whose certificate has this name, or else the host of its address.
    pub fn to_server(&self, name: Option<&str>) -> ChannelSecurity {
        let rule = name.map_or(ServerNameRule::Host, |name| ServerNameRule::Name(name.to_owned()));
        ChannelSecurity(self.0.clone().map(|tls| (tls, rule)))
    }

    fn to_name(&self, name: impl Fn(&str) -> String) -> ChannelSecurity {
        let tls = self.0.as_ref().filter(|tls| tls.mode != TlsMode::Accept);
        ChannelSecurity(tls.map(|tls| (tls.clone(), ServerNameRule::Name(name(&tls.owner.domain)))))
    }

    pub(crate) fn tls(&self) -> Option<&Arc<Tls>> {
        self.0.as_ref()
    }
}

impl Tls {
    pub(crate) fn current(&self) -> Arc<Credentials> {
        self.current.read().clone()
    }

    /// How a port for `callers` accepts connections.
    pub(crate) fn server_config(&self, callers: Callers) -> io::Result<Arc<ServerConfig>> {
        let config = self.current().port(callers).config.clone();
        config.ok_or_else(|| io::Error::other("this process has no certificate"))
    }

    pub(crate) fn allows_plaintext(&self) -> bool {
        self.mode != TlsMode::Require
    }

    /// Ends the connection when its peer's certificate is no longer valid.
    pub(crate) fn track(
        &self,
        peer: SocketAddr,
        chain: Vec<CertificateDer<'static>>,
        role: TlsRole,
    ) -> Arc<Open> {
        let open = self.connections.add(Open { peer, chain, role, end: CancellationToken::new() });
        // The authorities may have changed since the handshake began.
        self.current().check_open(&open);
        open
    }

    pub(crate) fn principal_of(&self, chain: &[CertificateDer<'_>]) -> Option<Principal> {
        verifier::principal_of(chain.first()?, &self.owner.domain)
    }

    /// Loads the files if they have changed, and checks all open connections.
    fn refresh(&self) {
        self.load_changes();
        self.warn_of_expiry();
        self.connections.check(&self.current());
    }

    fn load_changes(&self) {
        let _loading = self.loading.lock();
        let loaded = self.files.read().and_then(|contents| {
            if contents == self.current().contents {
                return Ok(None);
            }
            Credentials::new(&self.files, contents, &self.owner).map(Some)
        });
        match loaded {
            Ok(changed) => {
                *self.problem.lock() = None;
                if let Some(credentials) = changed {
                    *self.current.write() = Arc::new(credentials);
                    *self.warned.lock() = None;
                    tracing::info!(files = ?self.files, "loaded new certificates");
                    self.report(Ok(()));
                }
            }
            Err(error) => {
                self.failed_reloads.fetch_add(1, Ordering::Relaxed);
                let previous = self.problem.lock().replace(error.clone());
                if previous.as_ref() != Some(&error) {
                    tracing::error!(%error, "cannot load changed certificates; the previous ones stay in use");
                    self.report(Err(&error));
                }
            }
        }
    }

    fn report(&self, result: Result<(), &TlsError>) {
        if let Some(report) = self.report.get() {
            report(result);
        }
    }

    /// Loads changed files after `refused` could not be used for a connection. Returns whether there
    /// are other credentials now.
    pub(crate) async fn replace(self: &Arc<Self>, refused: &Arc<Credentials>) -> bool {
        let tls = Arc::clone(self);
        let loaded = tokio::task::spawn_blocking(move || tls.load_changes()).await;
        loaded.is_ok() && !Arc::ptr_eq(refused, &self.current())
    }

    fn warn_of_expiry(&self) {
        let Some(expires_at) = self.current().expires_at else { return };
        let left = expires_at.duration_since(SystemTime::now()).unwrap_or_default();
        let days = left.as_secs() / DAY.as_secs();
        let Some(limit) = WARN_DAYS.into_iter().find(|limit| days < *limit) else { return };
        let mut warned = self.warned.lock();
        if warned.is_none_or(|warned| limit < warned) {
            *warned = Some(limit);
            tracing::warn!(days, "this process's certificate expires soon: renew it");
        }
    }
}

/// The files of a node, and the owner that they must have; `None` without TLS.
fn node_files(
    config: &TlsConfig,
    cluster_id: &str,
    region: &str,
    node_id: u64,
) -> Option<(TlsFiles, Owner)> {
    let identity = Some((config.cert.clone()?, config.key.clone()?));
    let files = TlsFiles { ca: config.ca.clone()?, identity };
    let domain = config.domain_of(cluster_id);
    let node = Principal::Node { region: region.to_owned(), id: node_id };
    Some((files, Owner { domain: domain.into(), node: Some(node) }))
}

/// The reason a handshake failed, for operators.
pub(crate) fn explain_io(error: &io::Error) -> String {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    cause.map_or_else(|| error.to_string(), explain)
}

/// Runs until the last handle is dropped.
async fn reload_regularly(tls: Weak<Tls>, requested: Arc<Notify>, interval: Duration) {
    loop {
        tokio::time::timeout(interval, requested.notified()).await.ok();
        let Some(tls) = tls.upgrade() else { return };
        blocking(move || tls.refresh()).await;
    }
}
