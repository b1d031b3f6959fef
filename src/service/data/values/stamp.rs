//! What a client's write says about its author ([`tombolo_core::stamp`]).

use bytes::Bytes;
use tombolo_core::{
    access::Verb,
    command::Write,
    level,
    stamp::{Purpose, Stamp},
};
use tombolo_edge::access::Allowed;
use tombolo_proto::v1::{self as pb, commit_request};
use tonic::Status;

use super::Values;

impl Values {
    /// Attributes a write to the client that its request names apart from its id, if any.
    pub(super) fn name_client(&self, write: &mut Write, client: u64) {
        if client != 0 && level::INTENTS <= self.gateway.topology().written_level() {
            write.stamp.get_or_insert_default().client = client;
        }
    }
}

/// `client` is only needed for a write without a request id.
pub(super) fn stamp_of(namespace: &Allowed, purpose: Purpose, client: u64) -> Option<Box<Stamp>> {
    let user = namespace.caller().user().unwrap_or_default();
    if user.is_empty() && purpose == Purpose::Request && client == 0 {
        return None;
    }
    let user = Bytes::copy_from_slice(user.as_bytes());
    Some(Box::new(Stamp { user, client, purpose, ..Stamp::default() }))
}

/// Later undos ignore the writes of an undo, so only an administrator can mark a commit as one.
pub(super) fn purpose_of(
    commit: &pb::CommitRequest,
    namespace: &Allowed,
) -> Result<Purpose, Status> {
    let of_admin = |purpose| namespace.caller().check(Verb::Admin).map(|()| purpose);
    match commit.purpose {
        None | Some(commit_request::Purpose::Batch(false)) => Ok(Purpose::Request),
        Some(commit_request::Purpose::Batch(true)) => Ok(Purpose::Batch),
        Some(commit_request::Purpose::UndoPlan(plan)) => of_admin(Purpose::Undo(plan)),
        Some(commit_request::Purpose::CancelledPlan(plan)) => of_admin(Purpose::Redo(plan)),
    }
}
