//! Users, roles and tokens, and what each of them may do.
//!
//! Regions change these entries without consensus, so an entry can have concurrent versions.
//! [`Merge`] turns them into one that allows only what each of them allows: a revocation beats a
//! concurrent grant. Entries are never deleted, because a concurrent change would survive a
//! deletion. Users and tokens are disabled instead, and roles lose their grants.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    Grant, Grants, intersect,
    secret::{Secret, SecretHash, TokenId},
};
use crate::hlc::HybridTime;

/// A named set of grants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    pub name: String,
    pub grants: BTreeSet<Grant>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub name: String,
    /// The names of its roles.
    pub roles: BTreeSet<String>,
    /// Whether all of its requests are refused, and those with its tokens.
    pub disabled: bool,
}

/// Allows the holder of its secret to act for its owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub id: TokenId,
    pub hash: SecretHash,
    /// The name of a user.
    pub owner: String,
    pub created: HybridTime,
    pub expires: HybridTime,
    /// `None` allows everything that the owner may do; otherwise, only what these grants also
    /// allow.
    pub grants: Option<BTreeSet<Grant>>,
    pub disabled: bool,
}

/// Merges concurrent versions of an entry.
pub trait Merge {
    /// The entry that allows only what both versions allow.
    #[must_use]
    fn merge(self, other: Self) -> Self;
}

impl Merge for Role {
    fn merge(self, other: Self) -> Self {
        Self { grants: intersect(&self.grants, &other.grants), ..self }
    }
}

impl Merge for User {
    fn merge(mut self, other: Self) -> Self {
        self.roles.retain(|role| other.roles.contains(role));
        Self { disabled: self.disabled || other.disabled, ..self }
    }
}

impl Merge for Token {
    fn merge(self, other: Self) -> Self {
        // Ids are random, so a token with another secret or owner is not a later version.
        let is_same = (self.hash, &self.owner) == (other.hash, &other.owner);
        let grants = match (self.grants, other.grants) {
            (Some(left), Some(right)) => Some(intersect(&left, &right)),
            (left, right) => left.or(right),
        };
        Self {
            expires: self.expires.min(other.expires),
            grants,
            disabled: self.disabled || other.disabled || !is_same,
            ..self
        }
    }
}

/// The reason a token is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Also returned for a wrong secret, so that ids cannot be guessed.
    #[error("the token is unknown")]
    Unknown,
    #[error("the token has expired")]
    Expired,
    #[error("the token was revoked")]
    Revoked,
    #[error("the token's owner is disabled or does not exist")]
    NoOwner,
}

/// All users, roles and tokens that a node knows, and what they may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessPolicy {
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    tokens: BTreeMap<TokenId, Token>,
    /// Of each user that is not disabled.
    user_grants: BTreeMap<String, Arc<Grants>>,
    /// Of each token that is not revoked and whose owner is not disabled.
    token_grants: BTreeMap<TokenId, Arc<Grants>>,
}

impl AccessPolicy {
    /// A policy of merged entries.
    pub fn new(users: Vec<User>, roles: Vec<Role>, tokens: Vec<Token>) -> Self {
        let roles: BTreeMap<_, _> = roles.into_iter().map(|it| (it.name.clone(), it)).collect();
        let users: BTreeMap<_, _> = users.into_iter().map(|it| (it.name.clone(), it)).collect();
        let tokens: BTreeMap<_, _> = tokens.into_iter().map(|it| (it.id, it)).collect();
        let grants_of = |user: &User| {
            let roles = user.roles.iter().filter_map(|name| roles.get(name));
            Arc::new(Grants::new(roles.flat_map(|role| role.grants.iter().cloned())))
        };
        let enabled = users.values().filter(|user| !user.disabled);
        let user_grants: BTreeMap<_, _> =
            enabled.map(|user| (user.name.clone(), grants_of(user))).collect();
        let token_grants = tokens.values().filter(|token| !token.disabled).filter_map(|token| {
            let owner = user_grants.get(&token.owner)?;
            let grants = match &token.grants {
                None => Arc::clone(owner),
                Some(narrower) => {
                    let owner: BTreeSet<Grant> = owner.iter().cloned().collect();
                    Arc::new(Grants::new(intersect(&owner, narrower)))
                }
            };
            Some((token.id, grants))
        });
        let token_grants = token_grants.collect();
        Self { users, roles, tokens, user_grants, token_grants }
    }

    /// What a user may do; `None` if it does not exist or is disabled.
    pub fn user_grants(&self, name: &str) -> Option<&Arc<Grants>> {
        self.user_grants.get(name)
    }

    /// What a token allows now, without a check of its secret.
    ///
    /// # Errors
    /// If it allows nothing any more.
    pub fn token_grants(&self, id: TokenId, now: HybridTime) -> Result<&Arc<Grants>, TokenError> {
        let token = self.tokens.get(&id).ok_or(TokenError::Unknown)?;
        if token.disabled {
            return Err(TokenError::Revoked);
        }
        if token.expires <= now {
            return Err(TokenError::Expired);
        }
        self.token_grants.get(&id).ok_or(TokenError::NoOwner)
    }

    /// Checks a token's secret. Does not check whether the token is still valid.
    ///
    /// # Errors
    /// If there is no such token, or it has another secret.
    pub fn authenticate(&self, secret: &Secret) -> Result<&Token, TokenError> {
        let hash = secret.hash();
        let token = self.tokens.get(&secret.id).filter(|token| token.hash == hash);
        token.ok_or(TokenError::Unknown)
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name)
    }

    pub fn token(&self, id: TokenId) -> Option<&Token> {
        self.tokens.get(&id)
    }

    /// All users, in order of their names.
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values()
    }

    /// All roles, in order of their names.
    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values()
    }

    /// All tokens, in order of their ids.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values()
    }
}
