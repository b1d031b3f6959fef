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
use tokio::{sync::Semaphore, time::Instant};
use tombolo_core::{
    Content, NamespaceId,
    command::Write,
    policy::{AttachmentId, Recorded},
};
use tombolo_edge::{reason::Reason, status::quoted};
use tombolo_schema::{Error, InvalidSchema, Schema, Violation};
use tombolo_shard::{Shard, catalog::Policies};
use tombolo_text::printable;
use tonic::Status;

pub use self::trial::TrySchema;
pub(super) use self::trial::trial;
use super::Values;

/// A node's compiled schemas, and the workers for long checks.
pub(super) struct Schemas {
    compiled: Arc<Compiled>,
    workers: Arc<Semaphore>,
}

impl Default for Schemas {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        // Long checks may take half of the cores.
        let workers = Arc::new(Semaphore::new(cores.div_ceil(2)));
        Self { compiled: Arc::default(), workers }
    }
}

impl Schemas {
    /// Runs blocking work. Its worker stays busy until it ends, also if the caller has left.
    async fn work<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let done = async {
            let worker = Arc::clone(&self.workers).acquire_owned().await.ok()?;
            tombolo_tasks::try_blocking(move || (work(), worker).0).await.ok()
        };
        let done = tokio::time::timeout_at(deadline, done).await.ok().flatten();
        done.ok_or_else(|| Reason::Overloaded.status("the node is busy with schemas", &[]))
    }
}

/// The schemas of the policies in force, and the last other one.
#[derive(Default)]
struct Compiled(RwLock<BTreeMap<AttachmentId, Arc<Schema>>>);

impl Compiled {
    fn get(&self, id: &AttachmentId) -> Option<Arc<Schema>> {
        self.0.read().get(id).cloned()
    }

    /// Compiles `text`, whose hash is `id`, unless that was done meanwhile. Blocks.
    fn add(
        &self,
        id: AttachmentId,
        text: &[u8],
        policies: &Policies,
    ) -> Result<Arc<Schema>, Error<InvalidSchema>> {
        if let Some(schema) = self.get(&id) {
            return Ok(schema);
        }
        let (schema, policies) = (Arc::new(Schema::compile(text)?), policies.current());
        let named = policies.namespaces.values().map(|it| &it.policy.version.settings.schema);
        let in_force: BTreeSet<_> = named.flatten().collect();
        let mut compiled = self.0.write();
        compiled.retain(|id, _| in_force.contains(id));
        compiled.insert(id, Arc::clone(&schema));
        Ok(schema)
    }
}

/// A schema, and the version of the policy that names it.
pub(super) struct InForce {
    namespace: NamespaceId,
    id: AttachmentId,
    version: u64,
}

impl Values {
    /// The schema under a shard's policy. It is that of the newest version that this node knows,
    /// because a shard records it a moment after the operator was told of it.
    pub(super) fn schema_of(&self, policy: Option<&Recorded>) -> Option<InForce> {
        let recorded = policy?;
        let namespace = recorded.version().namespace;
        let listed = self.gateway.topology().policies.of(namespace);
        let listed = listed.as_ref().filter(|it| it.is_authenticated).map(|it| &it.policy.version);
        let newer = listed.filter(|it| recorded.version().number < it.number);
        let version = newer.unwrap_or_else(|| recorded.version());
        Some(InForce { namespace, id: version.settings.schema.clone()?, version: version.number })
    }

    /// Fails with `SCHEMA_VIOLATION` if the namespace has a schema that the JSON text `value` breaks.
    ///
    /// Cancellation safe: it only reads.
    pub(super) async fn check_schema(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        value: &Bytes,
        deadline: Instant,
    ) -> Result<(), Status> {
        let Some(schema) = self.schema_of(shard.policy(namespace).as_deref()) else {
            return Ok(());
        };
        self.check_values(&schema, &[(None, value)], deadline).await
    }

    /// Checks the values that a write puts, unless the write is repeated. Typed values and the documents
    /// of the rule `json` are not among them. Only for the leader.
    ///
    /// Cancellation safe: it only reads.
    pub(super) async fn check_puts(
        &self,
        shard: &Shard,
        schema: &InForce,
        write: &Write,
        deadline: Instant,
    ) -> Result<(), Status> {
        let values = write.operations.iter().filter_map(|operation| match &operation.content {
            Content::Value { data, .. } => Some((Some(&operation.key), data)),
            _ => None,
        });
        let values: Vec<_> = values.collect();
        let Err(status) = self.check_values(schema, &values, deadline).await else { return Ok(()) };
        // Again, because the check may have been long.
        self.held_policy(shard, shard.policy(write.namespace), deadline).await?;
        if self.may_refuse(shard, write, deadline).await? { Err(status) } else { Ok(()) }
    }

    /// As [`Self::check_schema`], for the values of one request, which share the limit on work. Each may
    /// have a key, for the error.
    pub(super) async fn check_values(
        &self,
        in_force: &InForce,
        values: &[(Option<&Bytes>, &Bytes)],
        deadline: Instant,
    ) -> Result<(), Status> {
        if values.is_empty() {
            return Ok(());
        }
        let &InForce { namespace, ref id, version } = in_force;
        let schema = match self.schemas.compiled.get(id) {
            Some(schema) => schema,
            // On the heap, because few requests get here.
            None => {
                let text = Box::pin(self.attachment(id, deadline)).await?;
                Box::pin(self.compile_schema(&text, deadline)).await?
            }
        };
        if schema.brief_verdict(values.iter().map(|(_, value)| value)) == Some(true) {
            return Ok(());
        }
        let texts: Vec<_> = values.iter().map(|&(_, value)| value.clone()).collect();
        match self.schemas.work(deadline, move || schema.check(&texts)).await? {
            Ok(()) => Ok(()),
            Err(Error::Refused(violation)) => {
                let key = values.get(violation.index).and_then(|&(key, _)| key);
                Err(violation_status(
                    &self.gateway.namespace_name(namespace),
                    version,
                    key,
                    violation,
                ))
            }
            Err(error @ Error::Thread(_)) => Err(Reason::Internal.status(error.to_string(), &[])),
        }
    }

    /// Checks a new schema. Returns the warnings about it.
    ///
    /// Cancellation safe: it only fills the cache.
    pub async fn admit_schema(
        &self,
        text: &Bytes,
        deadline: Instant,
    ) -> Result<Vec<String>, Status> {
        let schema = self.compile_schema(text, deadline).await?;
        Ok(schema.warnings().iter().map(|it| printable(it).to_string()).collect())
    }

    /// Fails with `POLICY_INVALID` if the text is not a schema, or exceeds a limit.
    ///
    /// Cancellation safe: it only fills the cache.
    async fn compile_schema(&self, text: &Bytes, deadline: Instant) -> Result<Arc<Schema>, Status> {
        let (id, text) = (AttachmentId::of(text), text.clone());
        if let Some(schema) = self.schemas.compiled.get(&id) {
            return Ok(schema);
        }
        // The worker keeps the result, because the deadlines of all callers may be too short for it.
        let (compiled, policies) =
            (Arc::clone(&self.schemas.compiled), self.gateway.topology().policies.clone());
        let added = self.schemas.work(deadline, move || compiled.add(id, &text, &policies)).await?;
        added.map_err(|error| match error {
            Error::Refused(error) => {
                let text = format!("`schema` cannot be used: {}", printable(&error.to_string()));
                Reason::PolicyInvalid.status(text, &[])
            }
            Error::Thread(_) => Reason::Internal.status(error.to_string(), &[]),
        })
    }
}

fn violation_status(name: &str, version: u64, key: Option<&Bytes>, violation: Violation) -> Status {
    let Violation { pointer, constraint, problem, .. } = violation;
    let of_key = key.map(|key| format!(" of key {}", quoted(key))).unwrap_or_default();
    let place = if pointer.is_empty() { String::new() } else { format!(" at {pointer}") };
    let text = format!(
        "the value{of_key} breaks the schema of namespace `{name}` (policy version {version}){place}: \
         {problem}"
    );
    let metadata =
        [("pointer", pointer), ("constraint", constraint), ("policy_version", version.to_string())];
    Reason::SchemaViolation.status(printable(&text), &metadata)
}
