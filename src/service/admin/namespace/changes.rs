//! `UpdateNamespace`, `FailOver` and `ReclaimRights`.
//!
//! The history names the user of each change. Other regions do not know the caller of a forwarded
//! request, so the message has its name. That field counts only if a region sent it.

use tokio::time::Instant;
use tombolo_control::{CatalogError, PolicyChange, PolicyOutcome, policy_etag};
use tombolo_core::{
    NamespaceId,
    catalog::Namespace,
    policy::{Author, Consent, NamespacePolicy, Settings, Wanted},
};
use tombolo_edge::{
    access::Caller,
    audit::note_namespace,
    convert::{decode_region, decode_request_id},
    gateway::CallOptions,
    reason::Reason,
};
use tombolo_proto::v1 as pb;
use tonic::Status;

use super::{NamespaceApi, attachments::Files, check_name, plan, policy, wait_visible};

/// The reason an update fails.
enum UpdateError {
    Catalog(CatalogError),
    Request(Status),
}

impl From<CatalogError> for UpdateError {
    fn from(error: CatalogError) -> Self {
        Self::Catalog(error)
    }
}

/// The user who asks for a change. Replaces `forwarded_user` by it.
pub(super) fn user_of(caller: &Caller, forwarded_user: &mut String) -> String {
    if !caller.is_other_region() {
        caller.user().unwrap_or_default().clone_into(forwarded_user);
    }
    forwarded_user.clone()
}

/// An author without the region and the time, which the commit adds.
pub(super) fn author(
    user: String,
    comment: &str,
    request: Option<pb::RequestId>,
) -> Result<Author, Status> {
    let (comment, request) = (comment.to_owned(), decode_request_id(request)?);
    Ok(Author { user, comment, request, ..Author::NONE })
}

fn policy_change(
    (name, etag): (&str, &str),
    author: Author,
    validate_only: bool,
) -> Result<PolicyChange, Status> {
    check_name(name)?;
    note_namespace(name);
    let (name, etag) = (name.to_owned(), etag.to_owned());
    Ok(PolicyChange { name, etag, author, validate_only, attachments: Vec::new() })
}

impl NamespaceApi {
    /// Refuses a `max_ttl` that stored values may outlive. A holder that does not answer may have such values.
    async fn check_max_ttl(
        &self,
        namespace: &Namespace,
        present: &Settings,
        wanted: &Settings,
        deadline: Instant,
    ) -> Result<(), Status> {
        let limit_ms = wanted.retention.max_ttl_ms;
        if limit_ms == 0 || (1..=limit_ms).contains(&present.retention.max_ttl_ms) {
            return Ok(());
        }
        let holders = present.holders(&self.gateway.topology().regions());
        let answers =
            plan::describe_all(self.values.regions(), namespace.id, &holders, deadline).await;
        if answers.values().filter(|answer| answer.applied.is_empty()).count() == holders.len() {
            return Ok(());
        }
        let text = format!(
            "stored values of `{}` keep their deadlines, and can outlive the new `max_ttl`; shorten them \
             with a touch if they must not, and confirm with `keep_deadlines`",
            namespace.name
        );
        Err(Reason::PolicyInvalid.status(text, &[]))
    }

    pub(super) async fn update(
        &self,
        call: &CallOptions,
        mut message: pb::UpdateNamespaceRequest,
    ) -> Result<pb::UpdateNamespaceResponse, Status> {
        let user = user_of(&call.caller, &mut message.forwarded_user);
        let author = author(user, &message.comment, message.request_id)?;
        let requested = &message.namespace.clone().unwrap_or_default();
        let is_dry = message.validate_only;
        let change = &policy_change((&requested.name, &requested.etag), author, is_dry)?;
        // A dry run shows what needs a confirmation.
        let consent = Consent {
            erase: message.erase || is_dry,
            move_home: message.move_home || is_dry,
            drop_indexes: message.drop_indexes || is_dry,
        };
        let (topology, mask) = (self.gateway.topology(), message.update_mask.as_ref());
        let wanted = |namespace: &Namespace, present: &NamespacePolicy| {
            let wanted = policy::updated(topology, (namespace, present), requested, mask);
            wanted.map_err(UpdateError::Request)
        };
        let local = || async {
            let (new, paths) = (requested.policy.as_ref(), policy::paths(mask));
            self.gateway.refresh_catalog(call.deadline).await?;
            let namespace = self.gateway.shards().catalog().current().named(&change.name).cloned();
            // `update_policy` reports a missing namespace and an invalid request.
            if let Some(namespace) = &namespace
                && let present = topology.policies.in_force(namespace)
                && let Ok(goal) = wanted(namespace, &present)
            {
                let settings = &present.version.settings;
                self.check_encrypted_holders(settings, &goal.settings, call.deadline).await?;
                if !is_dry && !message.keep_deadlines {
                    self.check_max_ttl(namespace, settings, &goal.settings, call.deadline).await?;
                }
            }
            let files = Files::of_request(&self.values, new, &paths, call.deadline).await?;
            if !message.restores_schema {
                files.check_new_schema(&self.gateway).await?;
            }
            let change = &PolicyChange { attachments: files.contents(), ..change.clone() };
            let (catalog, options) = (self.gateway.catalog(), (consent, message.stepwise));
            let outcome = match catalog.update_policy(change, wanted, options, call.deadline).await
            {
                Ok(outcome) => outcome,
                Err(UpdateError::Catalog(error)) => return Err(self.status(error)),
                Err(UpdateError::Request(status)) => return Err(status),
            };
            let mut plan =
                plan::of_update(self.values.regions(), &outcome, is_dry, call.deadline).await;
            if is_dry {
                plan.trials = files.trials(&self.values, &outcome, call.deadline).await;
            }
            plan.warnings.extend(files.warnings);
            Ok(pb::UpdateNamespaceResponse {
                namespace: Some(self.encode_outcome(change, &outcome)?),
                remaining_steps: outcome.steps.len().saturating_sub(1).try_into().unwrap_or(0),
                changed: !outcome.steps.is_empty(),
                plan: Some(plan),
            })
        };
        let reply = self.change(call, &message, local).await?;
        self.wait_for_version(reply.namespace.as_ref(), call.deadline).await?;
        Ok(reply)
    }

    /// Runs in the contacted region, which is to become the home.
    pub(super) async fn take_over(
        &self,
        call: &CallOptions,
        message: pb::FailOverRequest,
    ) -> Result<pb::FailOverResponse, Status> {
        let user = call.caller.user().unwrap_or_default().to_owned();
        let author = author(user, &message.comment, message.request_id)?;
        let change = &policy_change((&message.name, &message.etag), author, message.validate_only)?;
        let catalog = self.gateway.catalog();
        let local = || async {
            let from = policy::optional_region(self.gateway.topology(), &message.from_region)?;
            let outcome = catalog.force_failover(change, from, call.deadline).await;
            let outcome = outcome.map_err(|error| self.status(error))?;
            Ok(pb::FailOverResponse {
                awaits_holders: !outcome.steps.is_empty() && !outcome.after.writers.open_at_once(),
                namespace: Some(self.encode_outcome(change, &outcome)?),
                changed: !outcome.steps.is_empty(),
            })
        };
        let reply = self.gateway.routing.on_catalog_leader(call, &message, local).await?;
        // The failover stands, even if this node does not see it in time.
        let _ = self.gateway.refresh_catalog(call.deadline).await;
        Ok(reply)
    }

    pub(super) async fn reclaim(
        &self,
        call: &CallOptions,
        mut message: pb::ReclaimRightsRequest,
    ) -> Result<pb::ReclaimRightsResponse, Status> {
        let user = user_of(&call.caller, &mut message.forwarded_user);
        let author = author(user, &message.comment, message.request_id)?;
        let change = &policy_change((&message.name, &message.etag), author, message.validate_only)?;
        let local = || async {
            let topology = self.gateway.topology();
            let lost = decode_region(topology, &message.region)?;
            let heir = policy::optional_region(topology, &message.heir_region)?;
            let outcome =
                self.gateway.catalog().reclaim_rights(change, (lost, heir), call.deadline);
            let outcome = outcome.await.map_err(|error| self.status(error))?;
            Ok(pb::ReclaimRightsResponse {
                namespace: Some(self.encode_outcome(change, &outcome)?),
                changed: !outcome.steps.is_empty(),
            })
        };
        let reply = self.change(call, &message, local).await?;
        self.wait_for_version(reply.namespace.as_ref(), call.deadline).await?;
        Ok(reply)
    }

    /// The namespace after a change. A dry run has the wanted policy, and the present version and etag.
    fn encode_outcome(
        &self,
        change: &PolicyChange,
        outcome: &PolicyOutcome,
    ) -> Result<pb::Namespace, Status> {
        let PolicyOutcome { namespace, before, after, steps } = outcome;
        if !change.validate_only {
            return self.encode_with(namespace, after);
        }
        let wanted = steps.last().cloned().unwrap_or_else(|| Wanted::of(after));
        Ok(pb::Namespace {
            hold: super::encode_hold(wanted.settings.hold_ms),
            policy: Some(policy::encode(self.gateway.topology(), &wanted)),
            ..self.encode_with(namespace, before)?
        })
    }

    pub(super) fn encode_with(
        &self,
        namespace: &Namespace,
        policy: &NamespacePolicy,
    ) -> Result<pb::Namespace, Status> {
        let plain = self.encode_plain(namespace)?;
        let Some(etag) = policy_etag(policy) else { return Ok(plain) };
        Ok(pb::Namespace {
            etag,
            hold: super::encode_hold(policy.version.settings.hold_ms),
            policy: Some(policy::encode(self.gateway.topology(), &Wanted::of(policy))),
            policy_version: policy.version.number,
            ..plain
        })
    }

    /// Waits until this node has a version, so that a status that is asked for here is about it.
    async fn wait_for_version(
        &self,
        namespace: Option<&pb::Namespace>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let Some(namespace) = namespace.filter(|it| it.policy_version > 0) else { return Ok(()) };
        let mut policies = self.gateway.topology().policies.subscribe();
        let visible = policies.wait_for(|view| {
            let listed = view.namespaces.get(&NamespaceId(namespace.id));
            listed.is_some_and(|it| namespace.policy_version <= it.policy.version.number)
        });
        wait_visible(deadline, visible).await
    }
}
