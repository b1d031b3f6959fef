//! `AccessService`: users, roles and tokens, and the heads of audit logs, which are stored with them.
//!
//! Changes run on the leader of the catalog's shard in this region. Checks use the policy that this
//! node has applied, because it decides in the same way.
//!
//! Not here: what grants allow ([`tombolo_core::access`]), and their enforcement
//! ([`tombolo_edge::access`]).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time::Instant;
use tombolo_control::AccessError;
use tombolo_core::{
    HybridTime,
    access::{
        AccessPolicy, GRANTS_MAX, Grant, Grants, NAME_BYTES_MAX, Role, Secret, Token, TokenId,
        User, Verb, is_name,
    },
    level,
};
use tombolo_edge::{
    access::{Access, everything},
    audit::note_target,
    convert::{decode_duration, timestamp},
    gateway::{CallOptions, Gateway},
    methods::{ForwardedRequest, Leader},
    pages::Paging,
    reason::Reason,
    status::{key_error_status, shard_error_status},
};
use tombolo_proto::v1::{
    self as pb,
    access_service_server::{AccessService, AccessServiceServer},
    check_access_request::Subject,
};
use tonic::{Request, Response, Status};

/// How long a list waits for the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3600);
const TTL: Duration = Duration::from_secs(90 * 24 * 3600);
const TTL_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Stands for every namespace.
const EVERY_NAMESPACE: &str = "*";

/// Implements `AccessService`.
pub struct AccessApi {
    gateway: Arc<Gateway>,
}

impl AccessApi {
    /// A service for the policy of `gateway`.
    pub fn service(gateway: Arc<Gateway>) -> AccessServiceServer<Self> {
        AccessServiceServer::new(Self { gateway })
    }

    /// The latest policy; the one that this node has applied if the leader does not respond, because
    /// operators need it during incidents.
    async fn policy<T>(&self, request: &Request<T>) -> Arc<AccessPolicy> {
        let call = self.gateway.call_options(request);
        let deadline = call.deadline.min(Instant::now() + LEADER_TIMEOUT);
        if let Err(status) = self.gateway.refresh_access_policy(deadline).await {
            tombolo_log::debug!(%status, "the leader does not respond; using this replica's policy");
        }
        self.gateway.shards().catalog().access_policy()
    }

    /// Runs `local` on the leader of the catalog's shard.
    async fn on_leader<M, L>(
        &self,
        call: &CallOptions,
        message: &M,
        mut local: impl FnMut() -> L,
    ) -> Result<Response<M::Reply>, Status>
    where
        M: ForwardedRequest<Target = Leader>,
        L: Future<Output = Result<M::Reply, AccessError>>,
    {
        let local = || {
            let reply = local();
            async move {
                // Fails on other nodes, so that the leader decides.
                let latest = self.gateway.catalog().latest_access_policy(call.deadline).await;
                latest.map_err(|error| self.gateway.status(error))?;
                self.gateway.access().check_change(&call.caller)?;
                reply.await.map_err(|error| self.status(error))
            }
        };
        self.gateway.routing.on_catalog_leader(call, message, local).await.map(Response::new)
    }

    fn status(&self, error: AccessError) -> Status {
        let text = error.to_string();
        match error {
            AccessError::Shard(error) => shard_error_status(self.gateway.topology(), error),
            AccessError::Exists(_) => Reason::AccessEntryExists.status(text, &[]),
            AccessError::NotFound(_) | AccessError::NoOwner(_) => {
                Reason::AccessEntryNotFound.status(text, &[])
            }
            AccessError::Invalid(_) => Reason::RequestInvalid.status(text, &[]),
            AccessError::Unreadable(_) => Reason::Internal.status(text, &[]),
            AccessError::Overloaded => Reason::Overloaded.status(text, &[]),
        }
    }

    async fn decode_grants(
        &self,
        grants: &[pb::Grant],
        call: &CallOptions,
    ) -> Result<BTreeSet<Grant>, Status> {
        let mut decoded = BTreeSet::new();
        for grant in grants {
            decoded.insert(self.decode_grant(grant, call).await?);
        }
        if decoded.contains(&Grant::everywhere(Verb::Backup)) {
            let what = "the grant `backup`";
            self.gateway.require_level(level::BACKUP_GRANTS, what, call.deadline).await?;
        }
        Ok(decoded)
    }

    async fn decode_grant(&self, grant: &pb::Grant, call: &CallOptions) -> Result<Grant, Status> {
        let (verb, prefix) = (decode_verb(grant.verb)?, grant.key_prefix.clone());
        let namespace = match grant.namespace.as_str() {
            "" | EVERY_NAMESPACE => None,
            name => Some(self.gateway.namespace(name, &[Verb::Admin], call).await?.id),
        };
        if verb.is_for_keys() && grant.namespace.is_empty() {
            let text = format!("a grant for `{}` needs a namespace, or `*` for all", verb.name());
            return Err(invalid(text));
        }
        let decoded = Grant { verb, namespace, prefix };
        if !decoded.is_valid() {
            let text = format!("`{}` has neither a namespace nor a key prefix", verb.name());
            return Err(invalid(text));
        }
        if !decoded.prefix.is_empty() {
            tombolo_core::key::check_key(&decoded.prefix).map_err(key_error_status)?;
        }
        Ok(decoded)
    }

    fn encode_grant(&self, grant: &Grant) -> pb::Grant {
        let namespace = match grant.namespace {
            Some(id) => self.gateway.namespace_name(id),
            None if grant.verb.is_for_keys() => EVERY_NAMESPACE.to_owned(),
            None => String::new(),
        };
        let verb = encode_verb(grant.verb).into();
        pb::Grant { verb, namespace, key_prefix: grant.prefix.clone() }
    }

    fn encode_role(&self, role: &Role) -> pb::Role {
        let grants = role.grants.iter().map(|grant| self.encode_grant(grant)).collect();
        pb::Role { name: role.name.clone(), grants }
    }

    fn encode_token(&self, token: &Token) -> pb::Token {
        let policy = self.gateway.shards().catalog().access_policy();
        let grants = token.grants.iter().flatten().map(|grant| self.encode_grant(grant));
        pb::Token {
            id: token.id.to_string(),
            owner: token.owner.clone(),
            create_time: Some(timestamp(token.created)),
            expire_time: Some(timestamp(token.expires)),
            disabled: token.disabled || policy.user_grants(&token.owner).is_none(),
            grants: grants.collect(),
            narrowed: token.grants.is_some(),
        }
    }

    /// Creates a token with a random secret.
    async fn create(
        &self,
        owner: &str,
        ttl: Duration,
        grants: Option<BTreeSet<Grant>>,
        call: &CallOptions,
    ) -> Result<(pb::Token, String), AccessError> {
        let shards = self.gateway.shards();
        if self.gateway.catalog().latest_access_policy(call.deadline).await?.user(owner).is_none() {
            return Err(AccessError::NoOwner(owner.to_owned()));
        }
        let secret = Secret { id: TokenId(rand::random()), bytes: rand::random() };
        let created = shards.clock().now();
        let token = Token {
            id: secret.id,
            hash: secret.hash(),
            owner: owner.to_owned(),
            created,
            expires: after(created, ttl),
            grants,
            disabled: false,
        };
        let create = |present: Option<Token>| match present {
            None => Ok(token.clone()),
            Some(_) => Err(AccessError::Exists(format!("token {}", token.id))),
        };
        let created =
            self.gateway.catalog().change_access(&secret.id, call.deadline, create).await?;
        Ok((self.encode_token(&created), secret.expose()))
    }

    /// The roles of a user, which must exist.
    fn check_roles(&self, roles: &BTreeSet<String>) -> Result<(), AccessError> {
        let policy = self.gateway.shards().catalog().access_policy();
        match roles.iter().find(|role| policy.role(role).is_none()) {
            Some(role) => Err(AccessError::NotFound(format!("role `{role}`"))),
            None if roles.len() > GRANTS_MAX => Err(too_many("roles")),
            None => Ok(()),
        }
    }

    /// What the subject of a check may do, its description, and the names of its roles.
    fn subject(
        &self,
        subject: Option<Subject>,
        call: &CallOptions,
    ) -> Result<(Arc<Grants>, String, BTreeSet<String>), Status> {
        let policy = self.gateway.shards().catalog().access_policy();
        let roles =
            |user: &str| policy.user(user).map(|user| user.roles.clone()).unwrap_or_default();
        let access = self.gateway.access();
        match subject {
            None => {
                let caller = &call.caller;
                let grants = caller.grants().cloned().unwrap_or_else(|| Arc::new(everything()));
                let roles = caller.user().map(roles).unwrap_or_default();
                Ok((grants, caller.describe(), roles))
            }
            Some(Subject::User(name)) => {
                if !call.caller.is_user(&name) {
                    call.caller.check(Verb::Admin)?;
                }
                let grants = access.user_grants(&name, &policy).unwrap_or_default();
                let roles = roles(&name);
                Ok((grants, format!("user `{name}`"), roles))
            }
            Some(Subject::TokenId(id)) => {
                call.caller.check(Verb::Admin)?;
                let id = decode_token_id(&id)?;
                let now = self.gateway.shards().clock().now();
                let grants = policy.token_grants(id, now).cloned().unwrap_or_default();
                let owner = policy.token(id).map(|token| token.owner.clone()).unwrap_or_default();
                let roles = roles(&owner);
                Ok((grants, format!("token {id} of user `{owner}`"), roles))
            }
        }
    }
}

fn invalid(text: impl Into<String>) -> Status {
    Reason::RequestInvalid.status(text, &[])
}

fn too_many(items: &str) -> AccessError {
    AccessError::Invalid(format!("more than {GRANTS_MAX} {items}"))
}

fn after(time: HybridTime, duration: Duration) -> HybridTime {
    let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    HybridTime::new(time.physical_ms().saturating_add(ms), 0).unwrap_or(HybridTime::MAX)
}

fn decode_name(name: &str) -> Result<&str, Status> {
    if is_name(name) {
        return Ok(name);
    }
    let text =
        format!("invalid name `{name}`: expected 1 to {NAME_BYTES_MAX} of a-z, 0-9, - and _");
    Err(invalid(text))
}

fn decode_token_id(id: &str) -> Result<TokenId, Status> {
    id.parse().map_err(|error| invalid(format!("{error}")))
}

/// Decodes a time to live; `default` if it is missing.
fn decode_ttl(ttl: Option<prost_types::Duration>, default: Duration) -> Result<Duration, Status> {
    let ttl = ttl.map_or(Some(default), decode_duration);
    let ttl = ttl.filter(|ttl| *ttl <= TTL_MAX);
    ttl.ok_or_else(|| Reason::TtlInvalid.status("expected a duration of at most ten years", &[]))
}

fn decode_verb(number: i32) -> Result<Verb, Status> {
    let verb = Verb::ALL.into_iter().find(|verb| i32::from(encode_verb(*verb)) == number);
    verb.ok_or_else(|| invalid(format!("unknown verb {number}")))
}

const fn encode_verb(verb: Verb) -> pb::Verb {
    match verb {
        Verb::Read => pb::Verb::Read,
        Verb::Write => pb::Verb::Write,
        Verb::Observe => pb::Verb::Observe,
        Verb::Operate => pb::Verb::Operate,
        Verb::Backup => pb::Verb::Backup,
        Verb::Admin => pb::Verb::Admin,
    }
}

fn encode_user(user: &User, access: &Access) -> pb::User {
    let roles = user.roles.iter().cloned().collect();
    pb::User {
        name: user.name.clone(),
        roles,
        disabled: user.disabled,
        configured_admin: access.is_admin(&user.name),
    }
}

#[tombolo_proto::handlers]
impl AccessService for AccessApi {
    async fn create_user(
        &self,
        request: Request<pb::CreateUserRequest>,
    ) -> Result<Response<pb::CreateUserResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let name = decode_name(&message.name)?;
        let roles: BTreeSet<String> = message.roles.iter().cloned().collect();
        let create = |present: Option<User>| {
            if present.is_some() {
                return Err(AccessError::Exists(format!("user `{name}`")));
            }
            self.check_roles(&roles)?;
            Ok(User { name: name.to_owned(), roles: roles.clone(), disabled: false })
        };
        self.on_leader(call, message, || async {
            let user = self.gateway.catalog().change_access(name, call.deadline, create).await?;
            Ok(pb::CreateUserResponse { user: Some(encode_user(&user, self.gateway.access())) })
        })
        .await
    }

    async fn update_user(
        &self,
        request: Request<pb::UpdateUserRequest>,
    ) -> Result<Response<pb::UpdateUserResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let pb::UpdateUserRequest { name, add_roles, remove_roles, disabled, .. } = message;
        if *disabled == Some(true)
            && !message.accept_exposure
            && self.gateway.access().is_admin(name)
        {
            let text = format!(
                "this stops only the tokens of `{name}`, whose certificate can do everything until you remove \
                 the name from `access.admins` in the configuration of all nodes"
            );
            return Err(crate::region::exclusion::unaccepted(text, "set `accept_exposure`"));
        }
        let added: BTreeSet<String> = add_roles.iter().cloned().collect();
        let update = |present: Option<User>| {
            let mut user =
                present.ok_or_else(|| AccessError::NotFound(format!("user `{name}`")))?;
            self.check_roles(&added)?;
            user.roles.retain(|role| !remove_roles.contains(role));
            user.roles.extend(added.iter().cloned());
            if user.roles.len() > GRANTS_MAX {
                return Err(too_many("roles"));
            }
            Ok(User { disabled: disabled.unwrap_or(user.disabled), ..user })
        };
        self.on_leader(call, message, || async {
            let user = self.gateway.catalog().change_access(&**name, call.deadline, update).await?;
            Ok(pb::UpdateUserResponse { user: Some(encode_user(&user, self.gateway.access())) })
        })
        .await
    }

    async fn list_users(
        &self,
        request: Request<pb::ListUsersRequest>,
    ) -> Result<Response<pb::ListUsersResponse>, Status> {
        let policy = self.policy(&request).await;
        let pb::ListUsersRequest { page_size, page_token } = request.get_ref();
        let paging =
            Paging::decode(self.gateway.token_key(), ["users", ""], *page_size, page_token)?;
        let users = policy.users().map(|user| (user.name.as_bytes(), user));
        let (users, next_page_token) =
            paging.page(users, |user| encode_user(user, self.gateway.access()));
        Ok(Response::new(pb::ListUsersResponse { users, next_page_token }))
    }

    async fn create_role(
        &self,
        request: Request<pb::CreateRoleRequest>,
    ) -> Result<Response<pb::CreateRoleResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let name = decode_name(&message.name)?;
        let grants = self.decode_grants(&message.grants, call).await?;
        let create = |present: Option<Role>| match present {
            Some(_) => Err(AccessError::Exists(format!("role `{name}`"))),
            None if grants.len() > GRANTS_MAX => Err(too_many("grants")),
            None => Ok(Role { name: name.to_owned(), grants: grants.clone() }),
        };
        self.on_leader(call, message, || async {
            let role = self.gateway.catalog().change_access(name, call.deadline, create).await?;
            Ok(pb::CreateRoleResponse { role: Some(self.encode_role(&role)) })
        })
        .await
    }

    async fn update_role(
        &self,
        request: Request<pb::UpdateRoleRequest>,
    ) -> Result<Response<pb::UpdateRoleResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let name = &*message.name;
        let added = self.decode_grants(&message.add_grants, call).await?;
        let update = |present: Option<Role>| {
            let mut role =
                present.ok_or_else(|| AccessError::NotFound(format!("role `{name}`")))?;
            // Compared as they are shown, because the namespace of a removed grant may be deleted.
            role.grants.retain(|it| !message.remove_grants.contains(&self.encode_grant(it)));
            role.grants.extend(added.iter().cloned());
            if role.grants.len() > GRANTS_MAX {
                return Err(too_many("grants"));
            }
            Ok(role)
        };
        self.on_leader(call, message, || async {
            let role = self.gateway.catalog().change_access(name, call.deadline, update).await?;
            Ok(pb::UpdateRoleResponse { role: Some(self.encode_role(&role)) })
        })
        .await
    }

    async fn list_roles(
        &self,
        request: Request<pb::ListRolesRequest>,
    ) -> Result<Response<pb::ListRolesResponse>, Status> {
        let policy = self.policy(&request).await;
        let pb::ListRolesRequest { page_size, page_token } = request.get_ref();
        let paging =
            Paging::decode(self.gateway.token_key(), ["roles", ""], *page_size, page_token)?;
        let roles = policy.roles().map(|role| (role.name.as_bytes(), role));
        let (roles, next_page_token) = paging.page(roles, |role| self.encode_role(role));
        Ok(Response::new(pb::ListRolesResponse { roles, next_page_token }))
    }

    async fn create_token(
        &self,
        request: Request<pb::CreateTokenRequest>,
    ) -> Result<Response<pb::CreateTokenResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let ttl = decode_ttl(message.ttl, TTL)?;
        let grants = self.decode_grants(&message.grants, call).await?;
        if grants.len() > GRANTS_MAX {
            return Err(self.status(too_many("grants")));
        }
        let grants = Some(grants).filter(|grants| !grants.is_empty());
        let created = self.on_leader(call, message, || async {
            let (token, secret) = self.create(&message.owner, ttl, grants.clone(), call).await?;
            Ok(pb::CreateTokenResponse { token: Some(token), secret })
        });
        let response = created.await?;
        if let Some(token) = &response.get_ref().token {
            note_target("token", &token.id);
        }
        Ok(response)
    }

    async fn rotate_token(
        &self,
        request: Request<pb::RotateTokenRequest>,
    ) -> Result<Response<pb::RotateTokenResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let id = decode_token_id(&message.id)?;
        let overlap = decode_ttl(message.overlap, DAY)?;
        let shards = self.gateway.shards();
        let until = after(shards.clock().now(), overlap);
        let not_found = || AccessError::NotFound(format!("token {id}"));
        let rotated = self.on_leader(call, message, || async {
            let policy = self.gateway.catalog().latest_access_policy(call.deadline).await?;
            let old = policy.token(id).cloned().ok_or_else(not_found)?;
            if old.disabled {
                return Err(AccessError::Invalid(format!("token {id} was revoked")));
            }
            let ttl_ms = old.expires.physical_ms().saturating_sub(old.created.physical_ms());
            let ttl = Duration::from_millis(ttl_ms);
            let (token, secret) = self.create(&old.owner, ttl, old.grants, call).await?;
            let shorten = |present: Option<Token>| {
                let token = present.ok_or_else(not_found)?;
                Ok(Token { expires: token.expires.min(until), ..token })
            };
            self.gateway.catalog().change_access(&id, call.deadline, shorten).await?;
            Ok(pb::RotateTokenResponse { token: Some(token), secret })
        });
        let response = rotated.await?;
        if let Some(token) = &response.get_ref().token {
            note_target("user", &token.owner);
            note_target("successor", &token.id);
        }
        Ok(response)
    }

    async fn revoke_token(
        &self,
        request: Request<pb::RevokeTokenRequest>,
    ) -> Result<Response<pb::RevokeTokenResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let id = decode_token_id(&message.id)?;
        let revoke = |present: Option<Token>| {
            let token = present.ok_or_else(|| AccessError::NotFound(format!("token {id}")))?;
            Ok(Token { disabled: true, ..token })
        };
        let revoked = self.on_leader(call, message, || async {
            let token = self.gateway.catalog().change_access(&id, call.deadline, revoke).await?;
            Ok(pb::RevokeTokenResponse { token: Some(self.encode_token(&token)) })
        });
        let response = revoked.await?;
        if let Some(token) = &response.get_ref().token {
            note_target("user", &token.owner);
        }
        Ok(response)
    }

    async fn list_tokens(
        &self,
        request: Request<pb::ListTokensRequest>,
    ) -> Result<Response<pb::ListTokensResponse>, Status> {
        let pb::ListTokensRequest { owner, page_size, page_token } = request.get_ref();
        let paging =
            Paging::decode(self.gateway.token_key(), ["tokens", owner], *page_size, page_token)?;
        let policy = self.policy(&request).await;
        let is_listed = |token: &&Token| owner.is_empty() || token.owner == *owner;
        let mut tokens: Vec<&Token> = policy.tokens().filter(is_listed).collect();
        // Pages keep the order of the ids, because an expiration can change between two of them.
        if !paging.is_requested() {
            tokens.sort_by_key(|token| (&token.owner, token.expires));
        }
        let tokens = tokens.into_iter().map(|token| (token.id.0.to_be_bytes(), token));
        let (tokens, next_page_token) = paging.page(tokens, |token| self.encode_token(token));
        Ok(Response::new(pb::ListTokensResponse { tokens, next_page_token }))
    }

    async fn check_access(
        &self,
        request: Request<pb::CheckAccessRequest>,
    ) -> Result<Response<pb::CheckAccessResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let pb::CheckAccessRequest { subject, verb, namespace, key } = request.into_inner();
        let verb = decode_verb(verb)?;
        let (grants, subject, mut roles) = self.subject(subject, call)?;
        let grant = if verb.is_for_keys() {
            // An unknown namespace is answered like one that the caller may not use.
            let catalog = self.gateway.shards().catalog().current();
            let id = catalog.named(&namespace).map(|namespace| namespace.id);
            id.and_then(|id| grants.for_key(verb, id, &key))
        } else {
            grants.for_cluster(verb)
        };
        let policy = self.gateway.shards().catalog().access_policy();
        let has_grant = |role: &String| {
            let role = policy.role(role);
            role.zip(grant).is_some_and(|(role, grant)| role.grants.contains(grant))
        };
        roles.retain(has_grant);
        Ok(Response::new(pb::CheckAccessResponse {
            allowed: grant.is_some(),
            subject,
            grant: grant.map(|grant| self.encode_grant(grant)),
            roles: roles.into_iter().collect(),
        }))
    }

    async fn list_audit_heads(
        &self,
        request: Request<pb::ListAuditHeadsRequest>,
    ) -> Result<Response<pb::ListAuditHeadsResponse>, Status> {
        self.policy(&request).await;
        let nodes = self.gateway.shards().catalog().protected_nodes();
        let node = nodes.iter().find(|node| node.name == request.get_ref().node);
        let heads = node.map(|node| node.heads.values().cloned().collect());
        Ok(Response::new(pb::ListAuditHeadsResponse { heads: heads.unwrap_or_default() }))
    }
}
