//! The open connections whose peers have certificates.
//!
//! TLS checks a certificate only when a connection begins, and streams between nodes stay open for
//! months. So certificates are checked again regularly, and when the trusted authorities change.

use std::{
    net::SocketAddr,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio_util::sync::CancellationToken;

use super::credentials::{Credentials, Role, explain};

/// A connection that ends when its peer's certificate is no longer valid.
#[derive(Debug)]
pub(crate) struct Open {
    pub(super) peer: SocketAddr,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) role: Role,
    pub(crate) end: CancellationToken,
}

#[derive(Debug, Default)]
pub(super) struct Connections(Mutex<Vec<Weak<Open>>>);

impl Connections {
    pub(super) fn add(&self, open: Open) -> Arc<Open> {
        let open = Arc::new(open);
        let mut connections = self.0.lock();
        // Amortized: at most half of the entries are of closed connections.
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
            let spare = connections.len();
            connections.reserve(spare.max(16));
        }
        connections.push(Arc::downgrade(&open));
        open
    }

    /// Ends the connections whose certificates these credentials do not accept.
    pub(super) fn check(&self, credentials: &Credentials) {
        let connections: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        for connection in connections {
            credentials.check_open(&connection);
        }
    }
}

impl Credentials {
    /// Ends a connection whose certificate is not accepted any more.
    pub(super) fn check_open(&self, connection: &Open) {
        if connection.end.is_cancelled() {
            return;
        }
        if let Err(error) = self.check(&connection.chain, &connection.role) {
            tracing::warn!(peer = %connection.peer, reason = explain(&error), "closed a connection");
            connection.end.cancel();
        }
    }
}
