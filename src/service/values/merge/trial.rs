//! Validates the module of a policy, and tries it on open conflicts.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_core::catalog::Namespace;
use tombolo_proto::v1::MergeErrorReason;
use tonic::Status;

use super::Patience;
use crate::{
    edge::{gateway::halfway_to, reason::Reason},
    values::Values,
};

/// A trial takes this many conflicts in all, the oldest of each shard.
const CONFLICTS_MAX: usize = 1000;
const TIME_MAX: Duration = Duration::from_secs(2);

/// Checks that a module can be used.
pub(crate) async fn validate(
    values: &Values,
    source: &Bytes,
    deadline: Instant,
) -> Result<(), Status> {
    let module = values.merges.candidate(source.clone());
    let invalid = |text: &str| Reason::PolicyInvalid.status(format!("`merge`: {text}"), &[]);
    match values.merges.run(&module, Patience::until(deadline), |_| ()).await {
        Ok(compiled) => compiled.map_err(|error| invalid(&error.to_string())),
        Err(error) if error.reason() == MergeErrorReason::Unavailable => {
            Err(Reason::Overloaded.status(error.message, &[]))
        }
        Err(error) => Err(invalid(&error.message)),
    }
}

/// Calls a module on the open conflicts of this node's replicas, and changes nothing. Returns the number
/// of calls, that of failures, and whether there are no more conflicts.
pub(crate) async fn trial(
    values: &Values,
    namespace: &Namespace,
    source: &Bytes,
    deadline: Instant,
) -> Result<(u64, u64, bool), Status> {
    let (id, module) = (namespace.id, values.merges.candidate(source.clone()));
    let end_by = halfway_to(deadline);
    let patience = Patience { start_by: end_by.min(Instant::now() + TIME_MAX), end_by };
    let shards = &values.gateway.all_replicas()?;
    let limit = CONFLICTS_MAX.div_ceil(shards.len());
    let (mut tried, mut failed, mut is_complete) = (0, 0, true);
    for shard in shards {
        shard.check_held(id).map_err(|error| values.gateway.status(error))?;
        let open = shard.read(move |store| store.open_conflicts(id, None, limit + 1)).await;
        let open = open.map_err(|error| values.gateway.status(error))?;
        is_complete &= open.len() <= limit;
        for (_, key) in open.iter().take(limit) {
            if patience.start_by < Instant::now() {
                return Ok((tried, failed, false));
            }
            let record =
                shard.record(id, key).await.map_err(|error| values.gateway.status(error))?;
            let Some(conflict) = record.and_then(|it| values.conflict(key, &it)) else { continue };
            let result = match values.merges.call(&module, &conflict, patience).await {
                Ok(output) => values.check_merged((shard, id), output, end_by).await,
                failure => failure,
            };
            if result.as_ref().is_err_and(|it| it.reason() == MergeErrorReason::Unavailable) {
                return Ok((tried, failed, false));
            }
            tried += 1;
            failed += u64::from(result.is_err());
        }
    }
    Ok((tried, failed, is_complete))
}
