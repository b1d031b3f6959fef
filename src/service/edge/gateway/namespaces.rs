//! Finds the namespace that a request names, if its caller may use it.

use std::sync::Arc;

use tokio::time::Instant;
use tombolo_core::{NamespaceId, access::Verb, catalog::Namespace, key::is_namespace_name};
use tombolo_shard::catalog::Namespaces;
use tonic::Status;

use crate::{
    access::{Allowed, KEYS},
    audit::note_namespace,
    gateway::{CallOptions, Gateway},
    reason::Reason,
    status::invalid_namespace,
};

impl Gateway {
    /// The namespace with this name, if the caller has a grant there for one of the verbs. Reads the
    /// latest catalog before it refuses. One that shares its number is only for administrators to read.
    pub fn namespace(
        &self,
        name: &str,
        verbs: &[Verb],
        call: &CallOptions,
    ) -> impl Future<Output = Result<Allowed, Status>> {
        let may_share = || !verbs.contains(&Verb::Write) && call.caller.check(Verb::Admin).is_ok();
        self.find_namespace(name, verbs, call, may_share)
    }

    /// Like [`Self::namespace`], for a request that uses no data.
    pub async fn definition(&self, name: &str, call: &CallOptions) -> Result<Allowed, Status> {
        self.find_namespace(name, KEYS, call, || true).await
    }

    async fn find_namespace(
        &self,
        name: &str,
        verbs: &[Verb],
        call: &CallOptions,
        may_share: impl Fn() -> bool,
    ) -> Result<Allowed, Status> {
        note_namespace(name);
        let find = |catalog: &Namespaces| {
            let found = Allowed::new(catalog.named(name)?, verbs, &call.caller)?;
            if catalog.shared_number(&found).is_none() || may_share() {
                return Some(Ok(found));
            }
            let text = format!(
                "namespace `{name}` is closed, because it has the data of another one: see `tombolo ctl \
                 status`"
            );
            Some(Err(Reason::NamespaceCollision.status(text, &[("namespace", name.to_owned())])))
        };
        if let Some(found) = find(&self.shards().catalog().current()) {
            return found;
        }
        if !is_namespace_name(name) {
            return Err(invalid_namespace(name));
        }
        // On the heap, because few requests get here.
        Box::pin(self.refresh_catalog(call.deadline)).await?;
        let catalog = self.shards().catalog().current();
        find(&catalog).unwrap_or_else(|| {
            let exists = catalog.named(name).is_some();
            Err(call.caller.refuse_namespace(name, exists, verbs))
        })
    }

    /// Like [`Self::namespace`], but also finds those of the system, for administrators.
    pub async fn namespace_or_system(
        &self,
        name: &str,
        verbs: &[Verb],
        call: &CallOptions,
    ) -> Result<Allowed, Status> {
        match Namespace::system().into_iter().find(|system| system.name == name) {
            None => self.namespace(name, verbs, call).await,
            Some(system) => Allowed::new(&Arc::new(system), verbs, &call.caller)
                .ok_or_else(|| call.caller.refuse_namespace(name, true, verbs)),
        }
    }

    /// The namespace with this name, if the caller may read or write all of its keys.
    pub async fn whole_namespace(
        &self,
        name: &str,
        verb: Verb,
        call: &CallOptions,
    ) -> Result<Allowed, Status> {
        let namespace = self.namespace_or_system(name, &[verb], call).await?;
        namespace.check_range(verb, &[], None)?;
        Ok(namespace)
    }

    /// The namespace that another node names by its number, after that node has checked the grants.
    pub async fn namespace_of_number(
        &self,
        number: u32,
        deadline: Instant,
    ) -> Result<Arc<Namespace>, Status> {
        let id = NamespaceId(number);
        let listed = || self.shards().catalog().current().with_id(id).cloned();
        let system = || Namespace::system().into_iter().find(|it| it.id == id).map(Arc::new);
        if let Some(found) = listed().or_else(system) {
            return Ok(found);
        }
        Box::pin(self.refresh_catalog(deadline)).await?;
        listed().ok_or_else(|| Reason::NamespaceNotFound.status("the namespace was deleted", &[]))
    }

    /// The same namespace, with what the caller may do there now. For requests that have waited.
    pub fn renew(&self, namespace: &Allowed) -> Result<Allowed, Status> {
        namespace.renewed(self.access())
    }
}
