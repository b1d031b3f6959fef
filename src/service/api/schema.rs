//! Checks written values against the schema of their namespace.
//!
//! Only the leader in the writing region does so. Replication, repair and imports do not pass through
//! here. A brief check runs on the caller's thread; all other work waits for one of a few workers.
//!
//! Not here: the limits of schemas and values ([`tombolo_schema`]).

mod trial;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::{
    sync::{Mutex, Semaphore},
    time::Instant,
};
use tombolo_core::{Content, NamespaceId, command::Write, policy::AttachmentId};
use tombolo_schema::{Error, Schema, Violation};
use tombolo_shard::{Shard, ShardError};
use tombolo_text::printable;
use tonic::Status;

pub(crate) use self::trial::trial;
use crate::edge::{gateway::Gateway, reason::Reason, status::quoted};

/// A node's compiled schemas, and the workers for long checks.
pub(crate) struct Schemas {
    /// Those of the policies in force, and the last other one.
    compiled: RwLock<BTreeMap<AttachmentId, Arc<Schema>>>,
    loading: Mutex<()>,
    workers: Arc<Semaphore>,
}

impl Default for Schemas {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let workers = Arc::new(Semaphore::new(cores.div_ceil(2)));
        Self { compiled: RwLock::default(), loading: Mutex::default(), workers }
    }
}

impl Schemas {
    fn get(&self, id: &AttachmentId) -> Option<Arc<Schema>> {
        self.compiled.read().get(id).cloned()
    }

    /// Runs blocking work. Its worker stays busy until it ends, also if the caller has left.
    async fn work<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let done = async {
            let worker = Arc::clone(&self.workers).acquire_owned().await.ok()?;
            tokio::task::spawn_blocking(move || (work(), worker).0).await.ok()
        };
        let done = tokio::time::timeout_at(deadline, done).await.ok().flatten();
        done.ok_or_else(busy)
    }
}

/// A schema, and the version of the policy that names it.
struct InForce {
    id: AttachmentId,
    version: u64,
}

impl Gateway {
    /// Whether values of a namespace must pass [`Self::check_schema`].
    pub(crate) fn has_schema(&self, shard: &Shard, namespace: NamespaceId) -> bool {
        self.schema_of(shard, namespace).is_some()
    }

    /// By the newest version that this node knows, because a shard records it a moment after the
    /// operator was told of it.
    fn schema_of(&self, shard: &Shard, namespace: NamespaceId) -> Option<InForce> {
        let recorded = shard.policy(namespace)?;
        let listed = self.topology().policies.of(namespace);
        let listed = listed.as_ref().filter(|it| it.is_authenticated).map(|it| &it.policy.version);
        let newer = listed.filter(|it| recorded.version().number < it.number);
        let version = newer.unwrap_or_else(|| recorded.version());
        Some(InForce { id: version.settings.schema.clone()?, version: version.number })
    }

    /// Fails with `SCHEMA_VIOLATION` if the namespace has a schema that the JSON text `value` breaks.
    ///
    /// Cancellation safe: it only reads.
    pub(crate) async fn check_schema(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        value: &Bytes,
        deadline: Instant,
    ) -> Result<(), Status> {
        self.check_values(shard, namespace, &[(None, value)], deadline).await
    }

    /// Checks the values that a client's write puts, unless the write is repeated. Fails with
    /// `NOT_LEADER` on other nodes than the leader. Typed values and the documents of the rule `json`
    /// are not among them.
    ///
    /// Cancellation safe: it only reads.
    pub(crate) async fn check_puts(
        &self,
        shard: &Shard,
        write: &Write,
        deadline: Instant,
    ) -> Result<(), Status> {
        let refused = |refusal| self.status(shard.refused(write.namespace, refusal));
        if !shard.is_leader() {
            let (shard, leader) = (shard.id(), shard.leader());
            return Err(self.status(ShardError::NotLeader { shard, leader }));
        }
        let values = write.operations.iter().filter_map(|operation| match &operation.content {
            Content::Value { data, .. } => Some((Some(&operation.key), data)),
            _ => None,
        });
        let values: Vec<_> = values.collect();
        let checked = self.check_values(shard, write.namespace, &values, deadline);
        let Err(status) = checked.await else { return Ok(()) };
        let recorded = shard.settled_policy(write.namespace, deadline).await;
        recorded.as_ref().map_or(Ok(()), |it| it.check_read()).map_err(refused)?;
        if self.is_repeated(shard, write, deadline).await? {
            return Ok(());
        }
        // The home decides, with its own version of the policy and its own results.
        recorded.map_or(Ok(()), |it| it.check_write(write.keys())).map_err(refused)?;
        Err(status)
    }

    /// Each value may have a key, for the error.
    async fn check_values(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        values: &[(Option<&Bytes>, &Bytes)],
        deadline: Instant,
    ) -> Result<(), Status> {
        let in_force = self.schema_of(shard, namespace).filter(|_| !values.is_empty());
        let Some(InForce { id, version }) = in_force else { return Ok(()) };
        let schema = match self.schemas.get(&id) {
            Some(schema) => schema,
            // On the heap, because few requests get here.
            None => Box::pin(self.load_schema(&id, deadline)).await?,
        };
        if schema.accepts_briefly(values.iter().map(|(_, value)| value)) {
            return Ok(());
        }
        let texts: Vec<_> = values.iter().map(|&(_, value)| value.clone()).collect();
        match self.schemas.work(deadline, move || schema.check(&texts)).await? {
            Ok(()) => Ok(()),
            Err(Error::Refused(violation)) => {
                let key = values.get(violation.index).and_then(|&(key, _)| key);
                Err(violation_status(&self.namespace_name(namespace), version, key, violation))
            }
            Err(error @ Error::Thread(_)) => Err(Reason::Internal.status(error.to_string(), &[])),
        }
    }

    async fn load_schema(
        &self,
        id: &AttachmentId,
        deadline: Instant,
    ) -> Result<Arc<Schema>, Status> {
        let text = self.attachment(id, deadline).await?;
        // The writes that arrive together need one compilation.
        let loading = tokio::time::timeout_at(deadline, self.schemas.loading.lock()).await;
        let _loading = loading.map_err(|_| busy())?;
        self.compile_schema(&text, deadline).await
    }

    /// Fails with `POLICY_INVALID` if the text is no schema, or exceeds a limit.
    ///
    /// Cancellation safe: it only fills the cache.
    pub(crate) async fn compile_schema(
        &self,
        text: &Bytes,
        deadline: Instant,
    ) -> Result<Arc<Schema>, Status> {
        let (id, text) = (AttachmentId::of(text), text.clone());
        if let Some(schema) = self.schemas.get(&id) {
            return Ok(schema);
        }
        let schema = match self.schemas.work(deadline, move || Schema::compile(&text)).await? {
            Ok(schema) => Arc::new(schema),
            Err(Error::Refused(error)) => {
                let text = format!("`schema` cannot be used: {}", printable(&error.to_string()));
                return Err(Reason::PolicyInvalid.status(text, &[]));
            }
            Err(error) => return Err(Reason::Internal.status(error.to_string(), &[])),
        };
        let policies = self.topology().policies.current();
        let named = policies.namespaces.values().map(|it| &it.policy.version.settings.schema);
        let in_force: BTreeSet<_> = named.flatten().collect();
        let mut compiled = self.schemas.compiled.write();
        compiled.retain(|id, _| in_force.contains(id));
        compiled.insert(id, Arc::clone(&schema));
        Ok(schema)
    }
}

fn busy() -> Status {
    Reason::Overloaded.status("the node is busy with schemas", &[])
}

fn violation_status(name: &str, version: u64, key: Option<&Bytes>, violation: Violation) -> Status {
    let Violation { pointer, constraint, problem, .. } = violation;
    let of_key = key.map(|key| format!(" of key {}", quoted(key))).unwrap_or_default();
    let place = if pointer.is_empty() { String::new() } else { format!(" at {pointer}") };
    let text = format!(
        "the value{of_key} breaks the schema of namespace `{name}` (policy version {version}){place}: \
         {problem} ({constraint})"
    );
    let metadata =
        [("pointer", pointer), ("constraint", constraint), ("policy_version", version.to_string())];
    Reason::SchemaViolation.status(printable(&text), &metadata)
}
