//! Executes a write that another region has forwarded. It takes the path of a client's write: this
//! region checks the client's grants, and records the call in its audit log.

use std::sync::Arc;

use tombolo_core::Actor;
use tombolo_data::values::Values;
use tombolo_edge::{
    audit::{Auditor, Origin},
    gateway::CallOptions,
    methods::Method,
    reason::Reason,
};
use tombolo_peers::regions::home::Accepted;
use tombolo_proto::internal::v1::{self as internal, forward_write_response::Outcome};
use tonic::{Request, Status};

/// Implements `HolderService.ForwardWrite`.
pub(crate) async fn serve_write(
    values: &Values,
    caller: Actor,
    request: Request<internal::ForwardWriteRequest>,
) -> Result<internal::ForwardWriteResponse, Status> {
    let (gateway, regions) = (values.gateway(), values.regions());
    let options = gateway.call_options(&request);
    let (_, mut extensions, message) = request.into_parts();
    let internal::ForwardWriteRequest { call, client, method, request } = message;
    let Accepted { shard, namespace, .. } =
        regions.accept_call(caller.region, call, options.deadline).await?;

    let needs = Method::needs(Method::with_path(&method));
    let client = gateway.access().of_other_region(&client);
    if let Ok(client) = &client {
        extensions.insert(client.clone());
    }
    let run = async {
        let caller = client?;
        caller.check_needs(needs)?;
        // If this node no longer leads, the calling region tries the next one.
        let only_shard = Some(shard.id());
        let call =
            CallOptions { caller, no_forward: true, is_from_region: true, only_shard, ..options };
        let name = gateway.namespace_name(namespace);
        Box::pin(values.execute_forwarded(&method, request, &name, &call)).await
    };
    let auditor = extensions.get::<Arc<Auditor>>().cloned().unwrap_or_default();
    let outcome = match auditor.run(&method, (&Origin::of(&extensions), false), run).await {
        Ok(response) => Outcome::Response(response),
        Err(status) if Reason::of(&status) == Some(Reason::ConflictMoved) => {
            Outcome::ConflictMoved(status.message().to_owned())
        }
        Err(status) => return Err(status),
    };

    let frontier = shard.frontier(namespace).to_bytes();
    // A parent's frontier ends with its data.
    if shard.check_open().is_err() || shard.store().has_deleted_user_data() {
        return Err(
            Reason::OutcomeUnknown.status("the shard has moved or split during the write", &[])
        );
    }
    shard.policies().send_at_once_to(namespace, caller.region, options.deadline);
    // The response may have values, and the caller may have been removed meanwhile.
    regions.policy_for(caller.region, &shard, namespace).map_err(|status| {
        let text = format!("the holders changed during the write: {}", status.message());
        Reason::OutcomeUnknown.status(text, &[])
    })?;
    Ok(internal::ForwardWriteResponse { frontier, outcome: Some(outcome) })
}
