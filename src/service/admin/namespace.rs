//! `NamespaceService`.
//!
//! A change runs on the leader of the catalog's shard in the home region. Other nodes forward the
//! request: within the region to the leader's client port, from another region to a link port.
//!
//! Not here: how the catalog changes ([`tombolo_shard::catalog`]).

mod attachments;
mod changes;
mod encryption;
mod erasure;
mod history;
pub mod indexes;
mod plan;
mod policy;
mod sizes;
mod trials;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_control::{CatalogError, PolicyChange};
use tombolo_core::{
    Dot, NamespaceId, Rule,
    access::Verb,
    catalog::{DEFAULT_NAME, Namespace},
    key::is_namespace_name,
    policy::{Settings, Wanted},
};
use tombolo_data::values::Values;
use tombolo_edge::{
    access::{Caller, KEYS},
    audit::note_namespace,
    convert::{
        decode_duration, decode_page_size, decode_request_id, decode_text_token, encode_rule,
        encode_text_token, timestamp,
    },
    gateway::{CallOptions, Gateway},
    methods::{ForwardedRequest, Leader},
    reason::Reason,
    replicated::{AwaitedWrites, pending_status},
    status::{catalog_error_status, invalid_namespace},
    wrong_port::WrongPort,
};
use tombolo_proto::v1::{
    self as pb,
    namespace_service_server::{NamespaceService, NamespaceServiceServer},
};
use tombolo_replication::{admit_call, is_from_region};
use tombolo_shard::catalog::Namespaces;
use tonic::{
    Request, Response, Status,
    service::{Interceptor, interceptor::InterceptedService},
};

use crate::{overview::OverviewApi, policy_status};

/// The request hash in page tokens. Constant, because the list has no parameters.
const LIST_HASH: u32 = 1;

/// Names of the system's own data in responses.
const RESERVED_NAMES: [&str; 3] = ["catalog", "access", "system"];
const HOLD_MIN: Duration = Duration::from_secs(1);
const HOLD_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Implements `NamespaceService`.
#[derive(Clone)]
pub struct NamespaceApi {
    gateway: Arc<Gateway>,
    values: Arc<Values>,
    overview: OverviewApi,
}

impl NamespaceApi {
    /// A service for the catalog of `values`.
    pub fn new(values: Arc<Values>, overview: OverviewApi) -> Self {
        Self { gateway: Arc::clone(values.gateway()), values, overview }
    }

    /// The tonic service for other regions, on the link port. It refuses clients.
    pub fn into_link_service(
        self,
        wrong_port: WrongPort,
    ) -> InterceptedService<NamespaceServiceServer<Self>, impl Interceptor + Clone> {
        let gateway = Arc::clone(&self.gateway);
        NamespaceServiceServer::with_interceptor(self, move |mut request: Request<()>| {
            if !is_from_region(request.metadata()) {
                return Err(wrong_port.status());
            }
            admit_call(gateway.shards(), &request)?;
            request.extensions_mut().insert(Caller::other_region());
            let topology = gateway.topology();
            if topology.is_catalog_home() {
                return Ok(request);
            }
            // Forwarded again, a request could loop between regions that disagree on the home.
            let home = topology.region_name(topology.catalog_home());
            let text = format!("namespaces can only be changed in the home region `{home}`");
            Err(Reason::NotCatalogHome.status(text, &[("home", home)]))
        })
    }

    /// Executes a change on the leader of the catalog's shard in the home region: with `local` if
    /// this node is the leader, and otherwise by forwarding the message.
    async fn change<M, L>(
        &self,
        call: &CallOptions,
        message: &M,
        local: impl FnMut() -> L,
    ) -> Result<M::Reply, Status>
    where
        M: ForwardedRequest<Target = Leader>,
        L: Future<Output = Result<M::Reply, Status>>,
    {
        if self.gateway.topology().is_catalog_home() {
            return self.gateway.routing.on_catalog_leader(call, message, local).await;
        }
        self.values.regions().call_catalog_home(message, call.deadline).await
    }

    /// Waits until `count` other regions have a namespace.
    async fn wait_for_regions(
        &self,
        name: &str,
        count: u32,
        call: &CallOptions,
    ) -> Result<(), Status> {
        let Some(dot) = self.dot_of(name)?.filter(|_| count > 0) else { return Ok(()) };
        let awaited = AwaitedWrites {
            namespace: Arc::new(Namespace::catalog()),
            shard: self.gateway.shards().catalog_shard().clone(),
            needed: [(dot.actor, dot.seq)].into_iter().collect(),
        };
        let call = &CallOptions { no_forward: false, ..call.clone() };
        let metadata = [("dot", dot.to_string())];
        let coverage = self.gateway.await_shard(&awaited, count as usize, call).await;
        let coverage = coverage.map_err(|status| {
            let cause = status.message();
            let text = format!("the namespace exists; its replication is unknown: {cause}");
            Reason::AckRegionsPending.status(text, &metadata)
        })?;
        if count as usize <= coverage.applied.len() {
            return Ok(());
        }
        let (topology, reason) = (self.gateway.topology(), Reason::AckRegionsPending);
        Err(pending_status(topology, reason, &coverage, count as usize, &metadata))
    }

    /// The dot of the latest write to a namespace's catalog entry.
    fn dot_of(&self, name: &str) -> Result<Option<Dot>, Status> {
        let key = Namespace::catalog_key(name);
        let shard = self.gateway.shards().catalog_shard();
        let record = shard.store().record(NamespaceId::CATALOG, &key);
        let record = record.map_err(|error| self.gateway.status(error.into()))?;
        Ok(record.as_ref().and_then(|it| it.siblings().first()).map(|sibling| sibling.dot))
    }

    fn status(&self, error: CatalogError) -> Status {
        catalog_error_status(self.gateway.topology(), error)
    }

    /// A namespace of the up-to-date catalog, for a caller that may observe the whole cluster.
    async fn observed(&self, name: &str, call: &CallOptions) -> Result<Arc<Namespace>, Status> {
        check_name(name)?;
        self.gateway.refresh_catalog(call.deadline).await?;
        let namespace = self.gateway.shards().catalog().current().named(name).cloned();
        namespace.ok_or_else(|| self.status(CatalogError::NotFound(name.to_owned())))
    }

    /// Creates a namespace with a policy, on the leader of the catalog's shard.
    async fn create_with_policy(
        &self,
        requested: &Namespace,
        message: &pb::CreateNamespaceRequest,
        call: &CallOptions,
    ) -> Result<pb::CreateNamespaceResponse, Status> {
        let wanted = match message.namespace.as_ref().and_then(|it| it.policy.clone()) {
            Some(policy) => policy::decode(self.gateway.topology(), policy, requested.hold_ms)?,
            None => Wanted::default(),
        };
        let (user, validate_only) = (message.forwarded_user.clone(), message.validate_only);
        let author = changes::author(user, &message.comment, message.request_id)?;
        let (name, shards) = (requested.name.clone(), self.gateway.shards());
        let policy = message.namespace.as_ref().and_then(|it| it.policy.as_ref());
        let files =
            attachments::Files::of_request(&self.values, policy, &["policy"], call.deadline)
                .await?;
        // An existing name gets its own error, or the result of the first attempt.
        if shards.catalog().current().named(&name).is_none() {
            self.check_encrypted_holders(&Settings::default(), &wanted.settings, call.deadline)
                .await?;
        }
        files.check_new_schema(&self.gateway).await?;
        let attachments = files.contents();
        let change = PolicyChange { name, etag: String::new(), author, validate_only, attachments };
        let created = self.gateway.catalog().create_with_policy(
            requested.clone(),
            &wanted,
            &change,
            call.deadline,
        );
        let (namespace, policy) = created.await.map_err(|error| self.status(error))?;
        let mut namespace = self.encode_with(&namespace, &policy)?;
        if validate_only {
            let pb::Namespace { name, rule, hold, policy, .. } = namespace;
            namespace = pb::Namespace { name, rule, hold, policy, ..Default::default() };
        }
        let mut plan =
            plan::of_creation(self.values.regions(), &wanted, validate_only, call.deadline).await;
        plan.warnings.extend(files.warnings);
        Ok(pb::CreateNamespaceResponse { namespace: Some(namespace), plan: Some(plan) })
    }

    fn encode(&self, namespace: &Namespace) -> Result<pb::Namespace, Status> {
        self.encode_with(namespace, &self.gateway.topology().policies.in_force(namespace))
    }

    /// A namespace without its policy.
    fn encode_plain(&self, namespace: &Namespace) -> Result<pb::Namespace, Status> {
        let dot = self.dot_of(&namespace.name)?;
        Ok(pb::Namespace {
            name: namespace.name.clone(),
            id: namespace.id.0,
            rule: encode_rule(namespace.rule),
            create_time: Some(timestamp(namespace.created)),
            etag: dot.map(|dot| dot.to_string()).unwrap_or_default(),
            hold: encode_hold(namespace.hold_ms),
            ..Default::default()
        })
    }
}

#[tombolo_proto::handlers]
impl NamespaceService for NamespaceApi {
    async fn create_namespace(
        &self,
        request: Request<pb::CreateNamespaceRequest>,
    ) -> Result<Response<pb::CreateNamespaceResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let mut message = request.into_inner();
        let requested = decode_creation(&message)?;
        note_namespace(&requested.name);
        self.gateway.check_regions("ack_regions", message.ack_regions)?;
        changes::user_of(&call.caller, &mut message.forwarded_user);
        // The accounts of bounded counters are defined by versions. A policy also ensures that all
        // regions know the rule.
        let has_policy = matches!(requested.rule, Rule::Bounded | Rule::Json)
            || message.namespace.as_ref().is_some_and(|it| it.policy.is_some());
        if message.validate_only && !has_policy {
            self.gateway.refresh_catalog(call.deadline).await?;
            if self.gateway.shards().catalog().current().named(&requested.name).is_some() {
                return Err(self.status(CatalogError::Exists(requested.name)));
            }
            self.gateway.catalog().check_room(&requested.name).map_err(|it| self.status(it))?;
            let rule = encode_rule(requested.rule);
            let namespace = message.namespace.map(|namespace| pb::Namespace { rule, ..namespace });
            return Ok(Response::new(pb::CreateNamespaceResponse { namespace, plan: None }));
        }
        // Wait for `ack_regions` on this node; don't forward it.
        let ack_regions = std::mem::take(&mut message.ack_regions);
        let local = || async {
            if has_policy {
                return self.create_with_policy(&requested, &message, call).await;
            }
            let created = self.gateway.catalog().create_namespace(requested.clone(), call.deadline);
            let created = self.encode_plain(&created.await.map_err(|error| self.status(error))?)?;
            Ok(pb::CreateNamespaceResponse { namespace: Some(created), plan: None })
        };
        let reply = self.change(call, &message, local).await?;
        if message.validate_only {
            return Ok(Response::new(reply));
        }
        let id = NamespaceId(reply.namespace.as_ref().map_or(0, |created| created.id));
        let mut catalog = self.gateway.shards().catalog().subscribe();
        wait_visible(call.deadline, catalog.wait_for(|it| it.with_id(id).is_some())).await?;
        self.wait_for_regions(&requested.name, ack_regions, call).await?;
        Ok(Response::new(reply))
    }

    async fn get_namespace(
        &self,
        request: Request<pb::GetNamespaceRequest>,
    ) -> Result<Response<pb::GetNamespaceResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let pb::GetNamespaceRequest { name, local } = request.into_inner();
        if !local {
            self.gateway.refresh_catalog(call.deadline).await?;
        }
        let namespace = self.gateway.definition(&name, call).await?;
        let namespace = Some(self.encode(&namespace)?);
        Ok(Response::new(pb::GetNamespaceResponse { namespace }))
    }

    async fn list_namespaces(
        &self,
        request: Request<pb::ListNamespacesRequest>,
    ) -> Result<Response<pb::ListNamespacesResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.into_inner();
        let page_size = decode_page_size(message.page_size)?;
        // The list is ordered by name, and the token contains the last name of the previous page.
        let token_key = self.gateway.token_key();
        let decode = |name: &Bytes| Some(name.clone());
        let after = decode_text_token(token_key, LIST_HASH, &message.page_token, decode)?;
        let after = after.unwrap_or_default();
        if !message.local {
            self.gateway.refresh_catalog(call.deadline).await?;
        }
        let current = self.gateway.shards().catalog().current();
        // A backup compares its namespaces with this list, and an erasure looks for the copies of its namespace.
        let sees_all =
            [Verb::Backup, Verb::Operate].into_iter().any(|verb| call.caller.check(verb).is_ok());
        let visible =
            current.iter().filter(|namespace| sees_all || call.caller.has_in(KEYS, namespace.id));
        let mut rest = visible.filter(|it| it.name.as_bytes() > &after[..]);
        let page = rest.by_ref().take(page_size).map(|namespace| self.encode(namespace));
        let namespaces = page.collect::<Result<Vec<_>, Status>>()?;
        let last = namespaces.last().filter(|_| rest.next().is_some());
        let next = last.map(|it| encode_text_token(token_key, LIST_HASH, it.name.as_bytes()));
        let next_page_token = next.unwrap_or_default();
        Ok(Response::new(pb::ListNamespacesResponse { namespaces, next_page_token }))
    }

    async fn list_namespace_sizes(
        &self,
        request: Request<pb::ListNamespaceSizesRequest>,
    ) -> Result<Response<pb::ListNamespaceSizesResponse>, Status> {
        sizes::list(&self.gateway, &request).await.map(Response::new)
    }

    async fn list_indexes(
        &self,
        request: Request<pb::ListIndexesRequest>,
    ) -> Result<Response<pb::ListIndexesResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let namespace = self.observed(&request.get_ref().name, call).await?;
        indexes::list(&self.gateway, &namespace, call).await.map(Response::new)
    }

    async fn delete_namespace(
        &self,
        request: Request<pb::DeleteNamespaceRequest>,
    ) -> Result<Response<pb::DeleteNamespaceResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let message = request.into_inner();
        if message.name == DEFAULT_NAME {
            return Err(
                Reason::NamespaceReserved.status("namespace `default` cannot be deleted", &[])
            );
        }
        check_name(&message.name)?;
        note_namespace(&message.name);
        let pb::DeleteNamespaceRequest { name, etag } = &message;
        let id = |catalog: &Namespaces| catalog.named(name).map(|namespace| namespace.id);
        let deleted = id(&self.gateway.shards().catalog().current());
        let local = || async {
            let result = self.gateway.catalog().delete_namespace(name, etag, call.deadline).await;
            result.map_err(|error| self.status(error))?;
            Ok(pb::DeleteNamespaceResponse {})
        };
        let reply = self.change(call, &message, local).await?;
        // The name may already belong to a new namespace with another id.
        let is_deleted = |it: &Arc<Namespaces>| id(it).is_none_or(|id| Some(id) != deleted);
        let mut catalog = self.gateway.shards().catalog().subscribe();
        wait_visible(call.deadline, catalog.wait_for(is_deleted)).await?;
        Ok(Response::new(reply))
    }

    async fn update_namespace(
        &self,
        request: Request<pb::UpdateNamespaceRequest>,
    ) -> Result<Response<pb::UpdateNamespaceResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.update(call, request.into_inner()).await.map(Response::new)
    }

    async fn get_namespace_status(
        &self,
        request: Request<pb::GetNamespaceStatusRequest>,
    ) -> Result<Response<pb::GetNamespaceStatusResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let name = &request.get_ref().name;
        let namespace = match self.observed(name, call).await {
            Ok(namespace) => namespace,
            Err(error) => {
                let status = self.deleted_status(name, error, call).await?;
                let status = policy_status::distrusting_regressed(self.gateway.shards(), status);
                return Ok(Response::new(status));
            }
        };
        let view = self.gateway.topology().policies.current();
        let encoded = match view.namespaces.get(&namespace.id) {
            Some(listed) => self.encode_with(&namespace, &listed.policy)?,
            None => self.encode_plain(&namespace)?,
        };
        let status = policy_status::of(self.gateway.topology(), &view, namespace.id);
        let status = erasure::with_predecessors(self.gateway.topology(), name, status);
        let mut status = policy_status::distrusting_regressed(self.gateway.shards(), status);
        status.problems = self.overview.problems_of(&namespace, call.deadline).await?;
        Ok(Response::new(pb::GetNamespaceStatusResponse { namespace: Some(encoded), ..status }))
    }

    async fn fail_over(
        &self,
        request: Request<pb::FailOverRequest>,
    ) -> Result<Response<pb::FailOverResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.take_over(call, request.into_inner()).await.map(Response::new)
    }

    async fn list_policy_versions(
        &self,
        request: Request<pb::ListPolicyVersionsRequest>,
    ) -> Result<Response<pb::ListPolicyVersionsResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let namespace = self.observed(&message.name, call).await?;
        history::list(&self.gateway, namespace.id, message).map(Response::new)
    }

    async fn get_sealing_keys(
        &self,
        request: Request<pb::GetSealingKeysRequest>,
    ) -> Result<Response<pb::GetSealingKeysResponse>, Status> {
        let (call, regions) = (&self.gateway.call_options(&request), self.values.regions());
        tombolo_peers::regions::sealing::keys(regions, call, request.get_ref())
            .await
            .map(Response::new)
    }

    async fn get_attachment(
        &self,
        request: Request<pb::GetAttachmentRequest>,
    ) -> Result<Response<pb::GetAttachmentResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let attachment = Some(self.read_attachment(call, request.get_ref()).await?);
        Ok(Response::new(pb::GetAttachmentResponse { attachment }))
    }

    async fn reclaim_rights(
        &self,
        request: Request<pb::ReclaimRightsRequest>,
    ) -> Result<Response<pb::ReclaimRightsResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        self.reclaim(call, request.into_inner()).await.map(Response::new)
    }
}

/// Waits until this region's catalog has the change, so that the caller can use it here.
async fn wait_visible(deadline: Instant, visible: impl Future) -> Result<(), Status> {
    let text = "the change succeeded, but is not replicated to this region yet";
    let result = tokio::time::timeout_at(deadline, visible).await;
    result.map(drop).map_err(|_| Reason::Deadline.status(text, &[]))
}

fn check_name(name: &str) -> Result<(), Status> {
    if !is_namespace_name(name) {
        return Err(invalid_namespace(name));
    }
    if RESERVED_NAMES.contains(&name) {
        return Err(
            Reason::NamespaceReserved.status(format!("`{name}` is reserved for the system"), &[])
        );
    }
    Ok(())
}

/// Decodes a namespace that is to be created. The catalog assigns its id and creation time.
fn decode_creation(message: &pb::CreateNamespaceRequest) -> Result<Namespace, Status> {
    let pb::Namespace { name, rule, hold, .. } = message.namespace.clone().unwrap_or_default();
    check_name(&name)?;
    let rule = decode_rule(rule)?;
    let hold_ms = decode_hold(hold, rule)?;
    let request = decode_request_id(message.request_id)?;
    Ok(Namespace { name, rule, hold_ms, request, ..Namespace::default_namespace() })
}

fn encode_hold(hold_ms: Option<u64>) -> Option<prost_types::Duration> {
    Duration::from_millis(hold_ms?).try_into().ok()
}

/// How long concurrent values are kept for review, in milliseconds.
fn decode_hold(hold: Option<prost_types::Duration>, rule: Rule) -> Result<Option<u64>, Status> {
    let Some(hold) = hold else { return Ok(None) };
    let invalid = |text: String| Reason::NamespaceInvalid.status(text, &[]);
    if rule != Rule::Siblings {
        let text = format!("`hold` requires rule `siblings`, but the rule is `{}`", rule.name());
        return Err(invalid(text));
    }
    let hold =
        decode_duration(hold).ok_or_else(|| invalid("`hold` is negative or invalid".to_owned()))?;
    if !(HOLD_MIN..=HOLD_MAX).contains(&hold) {
        return Err(invalid(format!("`hold` must be between {HOLD_MIN:?} and ten years")));
    }
    Ok(u64::try_from(hold.as_millis()).ok())
}

fn decode_rule(number: i32) -> Result<Rule, Status> {
    let rule = match number {
        0 => Some(Rule::Lww),
        _ => u8::try_from(number).ok().and_then(Rule::from_byte),
    };
    rule.ok_or_else(|| Reason::RequestInvalid.status(format!("unknown rule {number}"), &[]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_have_the_same_number_in_the_api_and_on_disk() {
        for rule in Rule::ALL {
            let public = pb::Rule::try_from(encode_rule(rule)).unwrap();
            assert_eq!(public.as_str_name(), format!("RULE_{}", rule.name().to_uppercase()));
            assert_eq!(decode_rule(public.into()).unwrap(), rule);
        }
    }
}
