//! A client of one region sends a namespace's keys only after the region has confirmed that it holds the
//! namespace. It asks with a wait for no other region, which has no key, and needs neither a leader nor a
//! further grant.

use super::plan;
use crate::client::Client;
use crate::error::{Detail, Result};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};
use tombolo_proto::v1;
use tonic::{Response, Status};

/// The namespaces of which the region has confirmed that it holds them.
#[derive(Default)]
pub(crate) struct HeldNamespaces {
    confirmed: RwLock<BTreeSet<Arc<str>>>,
    /// By namespace: locked until the region has answered.
    asking: parking_lot::Mutex<BTreeMap<Arc<str>, Arc<Mutex<()>>>>,
}

/// The check of one call.
pub(super) struct HolderCheck {
    pub(super) client: Client,
    pub(super) namespace: Arc<str>,
}

impl HolderCheck {
    pub(super) fn is_confirmed(&self) -> bool {
        self.client.inner.held.confirmed.read().contains(&self.namespace)
    }

    /// Concurrent calls share a confirmation, but each gets its own error. Boxed, because it is a call, too.
    pub(super) fn confirm(&self, until: Instant) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let held = &self.client.inner.held;
            let asking = held.asking.lock().entry(self.namespace.clone()).or_default().clone();
            let first = asking.try_lock();
            if first.is_err() {
                let time_left = until.saturating_duration_since(Instant::now());
                drop(timeout_at(until - time_left / 2, asking.lock()).await);
            }
            let answer = if self.is_confirmed() { Ok(()) } else { self.ask(until).await };
            if answer.is_ok() {
                held.confirmed.write().insert(self.namespace.clone());
            }
            held.asking.lock().remove(&self.namespace);
            answer
        })
    }

    async fn ask(&self, until: Instant) -> Result<()> {
        let namespace = self.namespace.to_string();
        let request = v1::AwaitReplicationRequest { namespace, ..Default::default() };
        let asked = self.client.call(plan(until), request, |node, request| async move {
            match node.kv().await_replication(request).await {
                // Only a holder seeds, and its other shards may serve already.
                Err(status) if !has_reason(&status, &["REGION_SEEDING"]) => Err(status),
                Ok(_) | Err(_) => Ok(Response::new(())),
            }
        });
        asked.await
    }

    /// Makes the next call ask again if the region no longer holds the namespace.
    pub(super) fn failed(&self, status: &Status) {
        if has_reason(status, &["NOT_HOLDER", "NAMESPACE_NOT_FOUND"]) {
            self.client.inner.held.confirmed.write().remove(&self.namespace);
        }
    }
}

fn has_reason(status: &Status, reasons: &[&str]) -> bool {
    Detail::from_status(status).reason.is_some_and(|reason| reasons.contains(&reason.as_str()))
}
