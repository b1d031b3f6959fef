//! Executes a write that another region has forwarded. It takes the path of a client's write: this
//! region checks the client's grants, and records the call in its audit log.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use tombolo_core::Actor;
use tombolo_proto::{
    internal::v1::{self as internal, forward_write_response::Outcome},
    v1 as pb,
};
use tonic::{Request, Status};

use super::Accepted;
use crate::{
    api::{conflict::ConflictApi, kv::KvWrites},
    edge::{
        audit::{Auditor, Origin},
        gateway::{CallOptions, Gateway},
        methods::{ForwardedRequest, Method},
        reason::Reason,
    },
};

/// Implements `HolderService.ForwardWrite`.
pub(crate) async fn serve_write(
    gateway: &Arc<Gateway>,
    caller: Actor,
    request: Request<internal::ForwardWriteRequest>,
) -> Result<internal::ForwardWriteResponse, Status> {
    let options = gateway.call_options(&request);
    let (_, mut extensions, message) = request.into_parts();
    let internal::ForwardWriteRequest { call, client, method, request } = message;
    let Accepted { shard, namespace, .. } =
        gateway.accept_call(caller.region, call, options.deadline).await?;

    let needs = Method::needs(Method::with_path(&method));
    let client = gateway.access().of_other_region(&client);
    if let Ok(client) = &client {
        extensions.insert(client.clone());
    }
    let run = async {
        let caller = client?;
        caller.check_needs(needs)?;
        // If this node no longer leads, the calling region tries the next one.
        let call = CallOptions { caller, no_forward: true, is_from_region: true, ..options };
        let name = gateway.namespace_name(namespace);
        Box::pin(execute(gateway, &method, request, &name, &call)).await
    };
    let auditor = extensions.get::<Arc<Auditor>>().cloned().unwrap_or_default();
    let outcome = match auditor.run(&method, &Origin::of(&extensions), run).await {
        Ok(response) => Outcome::Response(response),
        Err(status) if Reason::of(&status) == Some(Reason::ConflictMoved) => {
            Outcome::ConflictMoved(status.message().to_owned())
        }
        Err(status) => return Err(status),
    };

    let frontier = shard.frontier(namespace).to_bytes();
    shard.send_at_once(namespace);
    // The response may have values, and the caller may have been removed meanwhile.
    gateway.policy_for(caller.region, shard, namespace).map_err(|status| {
        let text = format!("the holders changed during the write: {}", status.message());
        Reason::OutcomeUnknown.status(text, &[])
    })?;
    Ok(internal::ForwardWriteResponse { frontier, outcome: Some(outcome) })
}

/// Executes an encoded request to the namespace with this name, and encodes the response.
async fn execute(
    gateway: &Arc<Gateway>,
    method: &str,
    request: Bytes,
    namespace: &str,
    call: &CallOptions,
) -> Result<Bytes, Status> {
    let (keys, conflicts) = (KvWrites::new(gateway.clone()), ConflictApi::new(gateway.clone()));
    macro_rules! dispatch {
        ($($request:ident => $api:ident.$handler:ident,)*) => {$(
            if method == pb::$request::PATH {
                let message = pb::$request::decode(request).map_err(|_| {
                    Reason::RequestInvalid.status("the forwarded request cannot be read", &[])
                })?;
                // The caller was checked only as a holder of the namespace with its number.
                if message.namespace != namespace {
                    let text = format!("the home has no namespace `{}`", message.namespace);
                    let metadata = [("namespace", message.namespace)];
                    return Err(Reason::NamespaceNotFound.status(text, &metadata));
                }
                let response = Box::pin($api.$handler(&message, call)).await?;
                return Ok(response.encode_to_vec().into());
            }
        )*};
    }
    dispatch! {
        PutRequest => keys.put_value,
        DeleteRequest => keys.delete_key,
        MutateRequest => keys.mutate_value,
        CommitRequest => keys.commit_batch,
        RestoreConflictRequest => conflicts.restore,
        ResolveConflictRequest => conflicts.resolve,
    }
    Err(Reason::RequestInvalid.status("this kind of request cannot be forwarded", &[]))
}
