//! Administrative calls of access control: users, roles and tokens.

use crate::admin::{Admin, call_any};
use crate::error::{Error, Result};
use crate::retry::Safety;
use std::time::Duration;
use tombolo_proto::v1;
use tombolo_proto::v1::access_service_client::AccessServiceClient;

/// Access control. Only administrators can make these calls, except
/// [`check_access`](Self::check_access) of themselves.
///
/// ```no_run
/// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
/// use tombolo_client::proto::{Grant, Verb};
///
/// let admin = client.admin();
/// let grant = Grant { verb: Verb::Read.into(), namespace: "carts".into(), ..Default::default() };
/// admin.create_role("carts-reader", vec![grant]).await?;
/// admin.create_user("app", vec!["carts-reader".into()]).await?;
/// let (token, secret) = admin.create_token("app", None, vec![]).await?;
/// println!("token {} has the secret {secret}", token.id);
/// # Ok(()) }
/// ```
impl Admin {
    /// Creates a user with these roles.
    ///
    /// # Errors
    /// [`Error::Precondition`] if the name is taken; [`Error::NotFound`] if a role does not exist.
    pub async fn create_user(
        &self,
        name: impl Into<String>,
        roles: Vec<String>,
    ) -> Result<v1::User> {
        let request = v1::CreateUserRequest { name: name.into(), roles };
        let reply =
            call_any!(self, Safety::NotIdempotent, AccessServiceClient, create_user, request)?;
        reply.user.ok_or_else(|| missing("user"))
    }

    /// Adds and removes roles of a user, and disables or enables it.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any write. Idempotent.
    pub async fn update_user(&self, request: v1::UpdateUserRequest) -> Result<v1::User> {
        let reply = call_any!(self, Safety::Idempotent, AccessServiceClient, update_user, request)?;
        reply.user.ok_or_else(|| missing("user"))
    }

    /// Lists all users, ordered by name.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_users(&self) -> Result<Vec<v1::User>> {
        let request = v1::ListUsersRequest::default();
        Ok(call_any!(self, Safety::Idempotent, AccessServiceClient, list_users, request)?.users)
    }

    /// Creates a role with these grants.
    ///
    /// # Errors
    /// [`Error::Precondition`] if the name is taken.
    pub async fn create_role(
        &self,
        name: impl Into<String>,
        grants: Vec<v1::Grant>,
    ) -> Result<v1::Role> {
        let request = v1::CreateRoleRequest { name: name.into(), grants };
        let reply =
            call_any!(self, Safety::NotIdempotent, AccessServiceClient, create_role, request)?;
        reply.role.ok_or_else(|| missing("role"))
    }

    /// Adds and removes grants of a role.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any write. Idempotent.
    pub async fn update_role(&self, request: v1::UpdateRoleRequest) -> Result<v1::Role> {
        let reply = call_any!(self, Safety::Idempotent, AccessServiceClient, update_role, request)?;
        reply.role.ok_or_else(|| missing("role"))
    }

    /// Lists all roles, ordered by name.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_roles(&self) -> Result<Vec<v1::Role>> {
        let request = v1::ListRolesRequest::default();
        Ok(call_any!(self, Safety::Idempotent, AccessServiceClient, list_roles, request)?.roles)
    }

    /// Creates a token of a user, and returns it with its secret, which cannot be read again.
    /// Without `ttl`, it is valid for 90 days; without `grants`, it allows everything that the user
    /// may do.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such user.
    pub async fn create_token(
        &self,
        owner: impl Into<String>,
        ttl: Option<Duration>,
        grants: Vec<v1::Grant>,
    ) -> Result<(v1::Token, String)> {
        let ttl = ttl.map(crate::types::proto_duration);
        let request = v1::CreateTokenRequest { owner: owner.into(), ttl, grants };
        let reply =
            call_any!(self, Safety::NotIdempotent, AccessServiceClient, create_token, request)?;
        Ok((reply.token.ok_or_else(|| missing("token"))?, reply.secret))
    }

    /// Replaces a token by a new one, which is returned with its secret. The old one stays valid for
    /// `overlap`, or 24 hours.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such token.
    pub async fn rotate_token(
        &self,
        id: impl Into<String>,
        overlap: Option<Duration>,
    ) -> Result<(v1::Token, String)> {
        let overlap = overlap.map(crate::types::proto_duration);
        let request = v1::RotateTokenRequest { id: id.into(), overlap };
        let reply =
            call_any!(self, Safety::NotIdempotent, AccessServiceClient, rotate_token, request)?;
        Ok((reply.token.ok_or_else(|| missing("token"))?, reply.secret))
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any write. Idempotent.
    pub async fn revoke_token(&self, id: impl Into<String>) -> Result<v1::Token> {
        let request = v1::RevokeTokenRequest { id: id.into() };
        let reply =
            call_any!(self, Safety::Idempotent, AccessServiceClient, revoke_token, request)?;
        reply.token.ok_or_else(|| missing("token"))
    }

    /// Lists the tokens of a user, or of all if `None`, without their secrets.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_tokens(&self, owner: Option<&str>) -> Result<Vec<v1::Token>> {
        let owner = owner.unwrap_or_default().to_owned();
        let request = v1::ListTokensRequest { owner, ..Default::default() };
        Ok(call_any!(self, Safety::Idempotent, AccessServiceClient, list_tokens, request)?.tokens)
    }

    /// Returns whether the caller, a user or a token may do something, and which grant allows it.
    ///
    /// # Errors
    /// As any read.
    pub async fn check_access(
        &self,
        request: v1::CheckAccessRequest,
    ) -> Result<v1::CheckAccessResponse> {
        call_any!(self, Safety::Idempotent, AccessServiceClient, check_access, request)
    }

    /// Lists the heads (`SEQ:HASH`) of a node's audit log that the database has, the oldest first.
    /// `node` is its name in the log, such as `us-1`.
    ///
    /// # Errors
    /// As any read.
    pub async fn list_audit_heads(&self, node: impl Into<String>) -> Result<Vec<String>> {
        let request = v1::ListAuditHeadsRequest { node: node.into() };
        let reply =
            call_any!(self, Safety::Idempotent, AccessServiceClient, list_audit_heads, request)?;
        Ok(reply.heads)
    }
}

fn missing(what: &str) -> Error {
    Error::protocol(format!("no {what} in the reply"))
}
