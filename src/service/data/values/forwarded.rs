//! Decodes a write that another region has forwarded to its home.
//!
//! Not here: whether that region and its client may send it (`tombolo-service`).

use bytes::Bytes;
use prost::Message as _;
use tombolo_edge::{gateway::CallOptions, methods::ForwardedRequest, reason::Reason};
use tombolo_proto::v1 as pb;
use tonic::Status;

use super::Values;

impl Values {
    /// Executes an encoded request to the namespace with this name, and encodes the response.
    pub async fn execute_forwarded(
        &self,
        method: &str,
        request: Bytes,
        namespace: &str,
        call: &CallOptions,
    ) -> Result<Bytes, Status> {
        macro_rules! dispatch {
            ($($request:ident => $handler:ident $(after $sample:ident)?,)*) => {$(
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
                    $(self.gateway().$sample(&message, call);)?
                    let response = Box::pin(self.$handler(&message, call)).await?;
                    return Ok(response.encode_to_vec().into());
                }
            )*};
        }
        dispatch! {
            PutRequest => put_value after sample_keys,
            DeleteRequest => delete_key after sample_keys,
            MutateRequest => mutate_value after sample_keys,
            CommitRequest => commit_batch after sample_keys,
            RestoreConflictRequest => restore_conflict,
            ResolveConflictRequest => resolve_conflict,
        }
        Err(Reason::RequestInvalid.status("this kind of request cannot be forwarded", &[]))
    }
}
