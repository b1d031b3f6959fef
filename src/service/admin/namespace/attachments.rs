//! The schemas and modules of policies: validates those of a request, tries them in a dry run, and
//! returns stored ones.
//!
//! Not here: how the catalog stores them ([`tombolo_shard::catalog`]).

use std::borrow::Cow;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;
use tombolo_control::{HistoryCursor, HistoryEntry, PolicyOutcome};
use tombolo_core::{NamespaceId, access::Verb, policy::AttachmentId};
use tombolo_data::values::{Values, merge};
use tombolo_edge::{
    access::KEYS,
    gateway::{CallOptions, Gateway},
    reason::Reason,
};
use tombolo_proto::v1 as pb;
use tonic::Status;

use super::{
    NamespaceApi,
    policy::invalid,
    trials::{self, Setting},
};

/// `GetAttachment` searches this many of the newest versions.
const VERSIONS_MAX: usize = 1000;

pub(super) fn encode(id: &AttachmentId) -> pb::Attachment {
    pb::Attachment { content: Bytes::new(), hash: id.to_string() }
}

pub(super) fn decode(field: &str, attachment: &pb::Attachment) -> Result<AttachmentId, Status> {
    let pb::Attachment { content, hash } = attachment;
    let named = (!hash.is_empty()).then(|| hash.parse::<AttachmentId>()).transpose();
    let named = named.map_err(|error| invalid(format!("`{field}.hash`: {error}")))?;
    match (named, (!content.is_empty()).then(|| AttachmentId::of(content))) {
        (Some(named), Some(actual)) if named != actual => {
            Err(invalid(format!("`{field}.hash` is not the hash of `{field}.content`")))
        }
        (_, Some(_)) => Ok(AttachmentId::of(&stored_form(field, content))),
        (Some(id), None) => Ok(id),
        (None, None) => Err(invalid(format!("`{field}` is empty"))),
    }
}

fn stored_form<'a>(field: &str, content: &'a [u8]) -> Cow<'a, [u8]> {
    if field == "schema" { tombolo_schema::stored_form(content) } else { content.into() }
}

/// The validated attachments of a request.
#[derive(Default)]
pub(super) struct Files {
    schema: Option<Bytes>,
    merge: Option<Bytes>,
    pub(super) warnings: Vec<String>,
}

impl Files {
    /// Reads and validates the attachments of `policy` that `paths` selects. Fails with `NOT_LEADER`
    /// before any work if there are some, and this node does not lead the catalog's shard.
    pub(super) async fn of_request(
        values: &Values,
        policy: Option<&pb::NamespacePolicy>,
        paths: &[&str],
        deadline: Instant,
    ) -> Result<Self, Status> {
        let mut files = Self::default();
        let Some(policy) = policy else { return Ok(files) };
        let selects = |path| paths.iter().any(|&it| it == "policy" || it == path);
        if let Some(attachment) = policy.schema.as_ref().filter(|_| selects("policy.schema")) {
            let content = content_of(values.gateway(), "schema", attachment, deadline).await?;
            files.warnings = values.admit_schema(&content, deadline).await?;
            files.schema = Some(content);
        }
        if let Some(attachment) = policy.merge.as_ref().filter(|_| selects("policy.merge")) {
            let content = content_of(values.gateway(), "merge", attachment, deadline).await?;
            merge::validate(values, &content, deadline).await?;
            files.merge = Some(content);
        }
        Ok(files)
    }

    /// Refuses a schema that checks less than it says, unless the catalog has accepted it before.
    pub(super) async fn check_new_schema(&self, gateway: &Gateway) -> Result<(), Status> {
        let Some(schema) = self.schema.as_ref().filter(|_| !self.warnings.is_empty()) else {
            return Ok(());
        };
        let stored = gateway.shards().attachment(&AttachmentId::of(schema)).await;
        match stored.map_err(|error| gateway.status(error))? {
            Some(_) => Ok(()),
            None => Err(invalid(self.warnings.join("; "))),
        }
    }

    pub(super) fn contents(&self) -> Vec<Bytes> {
        self.schema.iter().chain(&self.merge).cloned().collect()
    }

    /// Tries the attachments that are not in force yet on the data of a holder.
    pub(super) async fn trials(
        &self,
        values: &Values,
        outcome: &PolicyOutcome,
        deadline: Instant,
    ) -> Vec<pb::Trial> {
        let present = &outcome.before.version.settings;
        let files = [
            (Setting::Schema, &self.schema, &present.schema),
            (Setting::Merge, &self.merge, &present.merge),
        ];
        let new = files.into_iter().filter_map(|(setting, content, in_force)| {
            let content = content.as_ref()?;
            (*in_force != Some(AttachmentId::of(content))).then_some((setting, content))
        });
        let asked: Vec<_> = new.map(|file| trials::ask(values, outcome, file, deadline)).collect();
        join_all(asked).await
    }
}

/// The content that a request has, or names by its hash.
async fn content_of(
    gateway: &Gateway,
    field: &str,
    attachment: &pb::Attachment,
    deadline: Instant,
) -> Result<Bytes, Status> {
    let (id, shard) = (decode(field, attachment)?, gateway.shards().catalog_shard());
    gateway.read_latest(shard, NamespaceId::CATALOG, deadline).await?;
    if !attachment.content.is_empty() {
        return Ok(stored_form(field, &attachment.content).into_owned().into());
    }
    let stored = gateway.shards().attachment(&id).await.map_err(|error| gateway.status(error))?;
    stored.ok_or_else(|| {
        invalid(format!("`{field}`: the catalog has no file with the hash {id}; send the file"))
    })
}

impl NamespaceApi {
    /// `GetAttachment`.
    pub(super) async fn read_attachment(
        &self,
        call: &CallOptions,
        message: &pb::GetAttachmentRequest,
    ) -> Result<pb::Attachment, Status> {
        let (gateway, name) = (&self.gateway, &message.name);
        let id = message.hash.parse::<AttachmentId>();
        let id =
            id.map_err(|error| Reason::RequestInvalid.status(format!("`hash`: {error}"), &[]))?;
        let may_observe =
            call.caller.grants().is_none_or(|it| it.for_cluster(Verb::Observe).is_some());
        let namespace = if may_observe {
            self.observed(name, call).await?.id
        } else {
            gateway.refresh_catalog(call.deadline).await?;
            gateway.namespace(name, KEYS, call).await?.id
        };
        let limit = if may_observe { VERSIONS_MAX } else { 0 };
        let history = gateway.catalog().policy_history(namespace, HistoryCursor::default(), limit);
        let (history, _) = history.map_err(|error| gateway.status(error))?;
        let listed = gateway.topology().policies.of(namespace);
        let earlier = history.iter().filter_map(|entry| match entry {
            HistoryEntry::Version(version) => Some(&**version),
            HistoryEntry::Failover(_) => None,
        });
        let mut versions = listed.iter().map(|it| &it.policy.version).chain(earlier);
        let is_named = versions.any(|version| version.settings.attachments().any(|it| *it == id));
        let stored = gateway.shards().attachment(&id).await;
        let stored = stored.map_err(|error| gateway.status(error))?.filter(|_| is_named);
        let content = stored.ok_or_else(|| {
            let text = format!("namespace `{name}` has no file with the hash {id}");
            Reason::AttachmentNotFound.status(text, &[])
        })?;
        Ok(pb::Attachment { content, hash: id.to_string() })
    }
}
