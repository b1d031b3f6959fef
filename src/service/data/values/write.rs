//! The path of a decoded write, from its namespace's policy to the shard's log.
//!
//! The steps, in this order:
//! 1. Retention sets deadlines, and refuses a time to live that is too long or a write above a quota. A namespace that
//!    exceeds its `max_lag` refuses the write, too.
//! 2. The secondary indexes and the schema check the values that the write puts.
//! 3. The write is proposed. A subtraction from a bounded counter gets the rights that it lacks, and
//!    the result of a change to a document is checked against the schema.
//!
//! Invariants:
//! * The steps share one lookup of the policy. They repeat it only after a wait or a failed check.
//! * A failed check refuses a write only after [`Values::may_refuse`].
//!
//! Not here: grants, sessions and responses (`kv`, `settle`); finding the leader (`edge`) and the home
//! (`regions::home`); what a shard checks for every write ([`Shard::write`]).

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tombolo_core::{
    Rule,
    catalog::Namespace,
    command::{Condition, Write},
    policy::{Recorded, Stage},
};
use tombolo_edge::reason::Reason;
use tombolo_peers::regions::rights::write_with_rights;
use tombolo_shard::{Shard, WriteReply};
use tonic::Status;

use super::{
    Values,
    documents::{admit_documents, write_documents},
    retention::{WholeCommit, needs_retention},
    schema::InForce,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteKind {
    Plain,
    /// See [`Shard::write_in_place`].
    InPlace,
    /// It restores a dropped value or resolves a conflict, so retention never refuses it.
    Settlement,
}

impl Values {
    /// Executes a write if this node leads the shard.
    ///
    /// The futures of the optional steps are on the heap, so that those of other writes stay small.
    pub(super) async fn write(
        &self,
        shard: &Shard,
        namespace: &Namespace,
        write: &Write,
        kind: WriteKind,
        deadline: Instant,
    ) -> Result<WriteReply, Status> {
        let (retained, schema) =
            self.admit(shard, namespace, write, kind, WholeCommit::default(), deadline).await?;
        let write = retained.as_deref().unwrap_or(write);
        let reply = match (kind, write.rule) {
            (WriteKind::InPlace, _) => Box::pin(shard.write_in_place(write, deadline)).await,
            (_, Rule::Bounded) => {
                Box::pin(write_with_rights(&self.regions, shard, write, deadline)).await
            }
            (_, Rule::Json) => {
                return Box::pin(write_documents(self, shard, schema, write, deadline)).await;
            }
            (_, _) => shard.write(write, deadline).await,
        };
        reply.map_err(|error| self.gateway.status(error))
    }

    /// The same steps for a part of a commit over several shards, up to the proposal.
    pub(super) async fn admit_part(
        &self,
        shard: &Shard,
        namespace: &Namespace,
        write: &mut Write,
        whole: WholeCommit,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (retained, schema) =
            self.admit(shard, namespace, write, WriteKind::Plain, whole, deadline).await?;
        if let Some(retained) = retained {
            *write = *retained;
        }
        if write.rule == Rule::Json {
            *write = Box::pin(admit_documents(self, shard, schema, write, deadline)).await?;
        }
        if write.checks.iter().any(|it| it.condition == Condition::OnlySeen) {
            shard.mark_in_place(write.namespace);
        }
        Ok(())
    }

    /// The first two steps. Returns the write with its deadlines if it has changed, and the schema in force.
    async fn admit(
        &self,
        shard: &Shard,
        namespace: &Namespace,
        write: &Write,
        kind: WriteKind,
        whole: WholeCommit,
        deadline: Instant,
    ) -> Result<(Option<Box<Write>>, Option<InForce>), Status> {
        let mut policy = shard.policy(write.namespace);

        let retained = if kind == WriteKind::Settlement {
            policy.as_deref().map(|policy| self.retain_settlement(policy, write))
        } else if needs_retention(policy.as_deref()) {
            policy = Box::pin(self.held_policy(shard, policy, deadline)).await?;
            self.gateway.routing.require_leader(shard)?;
            Box::pin(self.retain(shard, namespace, policy.as_deref(), write, whole, deadline))
                .await?
        } else {
            None
        };
        let write = retained.as_deref().unwrap_or(write);
        if let Some(max_lag_ms) =
            policy.as_ref().and_then(|policy| policy.version().settings.max_lag_ms)
            && kind != WriteKind::Settlement
            && !whole.has_effect
            && !(write.operations.is_empty() && write.mutations.is_empty())
        {
            let max_lag = Duration::from_millis(max_lag_ms);
            Box::pin(self.check_lag(shard, namespace, write, max_lag, deadline)).await?;
        }

        let indexes = policy.as_ref().map(|policy| &policy.version().settings.indexes);
        if let Some(Err(refusal)) =
            indexes.filter(|all| !all.is_empty()).map(|all| super::indexed::check(all, write))
        {
            self.gateway.routing.require_leader(shard)?;
            if Box::pin(self.may_refuse(shard, write, deadline)).await? {
                return Err(refusal);
            }
        }

        let schema = self.schema_of(policy.as_deref());
        if let Some(schema) = schema.as_ref().filter(|_| !write.operations.is_empty()) {
            self.gateway.routing.require_leader(shard)?;
            Box::pin(self.check_puts(shard, schema, write, deadline)).await?;
        }
        Ok((retained, schema))
    }

    async fn check_lag(
        &self,
        shard: &Shard,
        namespace: &Namespace,
        write: &Write,
        max_lag: Duration,
        deadline: Instant,
    ) -> Result<(), Status> {
        self.gateway.routing.require_leader(shard)?;
        let lag = shard.risk().lag_beyond(namespace.id, max_lag, deadline).await;
        let lag = lag.map_err(|error| self.gateway.status(error))?;
        let Some(lag) = lag else { return Ok(()) };
        if !self.may_refuse(shard, write, deadline).await? {
            return Ok(());
        }
        let (name, region) = (&namespace.name, self.gateway.topology().local_name());
        let text = format!(
            "namespace `{name}` refuses writes in region `{region}`, because a write of {} s ago has reached no other \
             holder, and `max_lag` is {} s; see `tombolo ctl link list`",
            lag.as_secs(),
            max_lag.as_secs_f64()
        );
        Err(Reason::LagExceeded.status(text, &[("namespace", name.clone()), ("region", region)]))
    }

    /// Waits a moment if the shard is about to record `policy`, and returns the one that it then obeys.
    /// Fails unless this region holds the namespace.
    ///
    /// Cancellation safe: it only waits.
    pub(super) async fn held_policy(
        &self,
        shard: &Shard,
        policy: Option<Arc<Recorded>>,
        deadline: Instant,
    ) -> Result<Option<Arc<Recorded>>, Status> {
        let Some(policy) = policy else { return Ok(None) };
        let namespace = policy.version().namespace;
        let policy = match policy.stage {
            Stage::Suspended => shard.policies().settled_policy(namespace, deadline).await,
            _ => Some(policy),
        };
        let verdict = policy.as_ref().map_or(Ok(()), |it| it.check_read());
        verdict
            .map_err(|refusal| self.gateway.status(shard.policies().refused(namespace, refusal)))?;
        Ok(policy)
    }

    /// Whether a write that has failed a check may be refused for that. A repeated request may not: it
    /// gets its first result, because a refusal would say that it had no effect. Only for the leader.
    ///
    /// Cancellation safe: it only reads.
    ///
    /// # Errors
    /// If this region may not write the keys. Then their home decides, with its own version of the
    /// policy, its own data and its own results.
    pub(super) async fn may_refuse(
        &self,
        shard: &Shard,
        write: &Write,
        deadline: Instant,
    ) -> Result<bool, Status> {
        let to_status = |error| self.gateway.status(error);
        if let Some(request) = write.request {
            // A new leader may not have applied the first attempt yet.
            self.gateway.read_latest(shard, write.namespace, deadline).await?;
            if shard.request_result(request).await.map_err(to_status)?.is_some() {
                return Ok(false);
            }
        }
        // The home may have moved during the checks and that wait.
        let policy = shard.policies().settled_policy(write.namespace, deadline).await;
        let verdict = policy.map_or(Ok(()), |it| it.check_commit(write));
        verdict.map_err(|refusal| to_status(shard.policies().refused(write.namespace, refusal)))?;
        Ok(true)
    }
}
