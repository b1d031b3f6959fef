//! Who sent a request: by the certificate of its connection, by its token, or as another node says.

use std::fmt::{self, Display, Formatter};

use tombolo_core::access::{Secret, TokenError, TokenId};
use tombolo_net::{Caller as Connection, Principal};
use tonic::{
    Status,
    codegen::http::{Extensions, HeaderMap, header::AUTHORIZATION},
};

use super::Control;
use crate::{reason::Reason, status::shard_error_status};

/// Metadata of a forwarded request: its caller. Only nodes of this region are believed.
pub(super) const CALLER: &str = "x-tombolo-caller";

/// Who sent a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Identity {
    /// Neither a certificate nor a token.
    Unknown,
    /// By certificate.
    User(String),
    /// The same, and a node has the user in `access.admins`. Not all nodes need to have it there.
    Admin(String),
    /// By token, with the name of its owner.
    Token(TokenId, String),
    /// A node of another region, for changes of namespaces that it has already checked.
    Region,
}

impl Identity {
    /// The name of the user, or of a token's owner.
    pub(super) fn user(&self) -> Option<&str> {
        match self {
            Self::User(name) | Self::Admin(name) | Self::Token(_, name) => Some(name),
            Self::Unknown | Self::Region => None,
        }
    }

    /// Parses the output of [`Display`], in the metadata [`CALLER`].
    pub(super) fn parse(text: &str) -> Option<Self> {
        match text.split(' ').collect::<Vec<_>>()[..] {
            ["user", name] => Some(Self::User(name.to_owned())),
            ["admin", name] => Some(Self::Admin(name.to_owned())),
            ["token", id, owner] => Some(Self::Token(id.parse().ok()?, owner.to_owned())),
            ["region"] => Some(Self::Region),
            _ => None,
        }
    }
}

impl Display for Identity {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("unknown"),
            Self::User(name) => write!(f, "user {name}"),
            Self::Admin(name) => write!(f, "admin {name}"),
            Self::Token(id, owner) => write!(f, "token {id} {owner}"),
            Self::Region => f.write_str("region"),
        }
    }
}

impl Control {
    pub(super) fn identify(
        &self,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Identity, Status> {
        let connection = extensions.get::<Connection>();
        match connection.and_then(|connection| connection.principal.as_deref()) {
            Some(Principal::Node { region, .. }) => {
                let is_own = *region == self.shards.topology().region_name;
                let caller = headers.get(CALLER).filter(|_| is_own);
                let caller = caller.and_then(|text| Identity::parse(text.to_str().ok()?));
                Ok(caller.unwrap_or(Identity::Unknown))
            }
            principal => match (headers.get(AUTHORIZATION), principal) {
                (Some(value), _) => self.authenticate(value.as_bytes(), extensions),
                (None, Some(Principal::User(name))) => Ok(Identity::User(name.clone())),
                (None, _) => Ok(Identity::Unknown),
            },
        }
    }

    /// Checks a token. Errors never contain it.
    fn authenticate(&self, header: &[u8], extensions: &Extensions) -> Result<Identity, Status> {
        let secret = secret_in(header, extensions)?;
        let policy = self.shards.catalog().access_policy();
        let token =
            policy.authenticate(&secret).map_err(|error| match policy.token(secret.id) {
                // The secret of a token never changes.
                Some(_) => invalid_token(error),
                None => self.refused(error),
            })?;
        Ok(Identity::Token(token.id, token.owner.clone()))
    }

    pub(super) fn refused(&self, error: TokenError) -> Status {
        let refusal = invalid_token(error);
        match error {
            TokenError::Expired | TokenError::Revoked => refusal,
            TokenError::Unknown | TokenError::NoOwner => self.unless_incomplete(refusal),
        }
    }

    /// Fails while this region's users, roles and tokens may be from its past.
    pub(super) fn check_trusted(&self) -> Result<(), Status> {
        let trusted = self.shards.check_grants_trusted();
        trusted.map_err(|error| shard_error_status(self.shards.topology(), error))
    }

    /// Replaces a refusal by a temporary error while this node may lack users and tokens.
    pub(super) fn unless_incomplete(&self, refusal: Status) -> Status {
        let shard = self.shards.catalog_shard();
        let complete = shard.check_not_rebuilding().and_then(|()| shard.check_seeded());
        match complete.and_then(|()| shard.trust().check_not_regressed()) {
            Ok(()) if self.shards.has_caught_up() => refusal,
            Ok(()) => {
                let text = "this node has just started, and may not know all users and tokens yet";
                Reason::NoLeader.in_shard(text, shard.id())
            }
            Err(error) => shard_error_status(self.shards.topology(), error),
        }
    }
}

fn invalid_token(error: TokenError) -> Status {
    let advice = match error {
        TokenError::NoOwner => {
            "an administrator can enable the user with `tombolo ctl access user enable`"
        }
        TokenError::Unknown => {
            "a new one reaches other regions within seconds; an administrator can create another one \
                 with `tombolo ctl access token create`"
        }
        TokenError::Expired | TokenError::Revoked => {
            "an administrator can create another one with `tombolo ctl access token create`"
        }
    };
    unauthenticated(format!("{error}; {advice}"))
}

/// The token in the metadata `authorization`, which others must not have been able to read.
fn secret_in(header: &[u8], extensions: &Extensions) -> Result<Secret, Status> {
    if !is_private(extensions) {
        let text =
            "tokens are only accepted over TLS, because others could read them; replace this one";
        return Err(unauthenticated(text));
    }
    let token = header.strip_prefix(b"Bearer ").and_then(|it| std::str::from_utf8(it).ok());
    let secret = token.and_then(|token| Secret::parse(token.trim()));
    let text = "the token is incomplete or damaged: expected `Bearer tbl1_...` in the metadata \
                `authorization`";
    secret.ok_or_else(|| unauthenticated(text))
}

/// Whether others cannot read the connection.
fn is_private(extensions: &Extensions) -> bool {
    let is_private = |it: &Connection| it.is_encrypted || it.address.ip().is_loopback();
    extensions.get().is_some_and(is_private)
}

pub(super) fn unauthenticated(text: impl Into<String>) -> Status {
    Reason::Unauthenticated.status(text, &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_caller_is_recognized() {
        let identities = [
            Identity::User("app".to_owned()),
            Identity::Admin("ada".to_owned()),
            Identity::Token(TokenId(7), "app".to_owned()),
            Identity::Region,
        ];
        for identity in identities {
            assert_eq!(Identity::parse(&identity.to_string()), Some(identity));
        }
        for invalid in ["unknown", "", "user", "user a b", "token 7 app", "admin"] {
            assert_eq!(Identity::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_token_that_others_could_read_is_refused() {
        let secret = Secret { id: TokenId(7), bytes: [1; 32] };
        let header = format!("Bearer {}", secret.expose());
        let send = |host: [u8; 4], is_encrypted| {
            let address = (host, 4711).into();
            let mut extensions = Extensions::new();
            extensions.insert(Connection::new(address, None, is_encrypted));
            secret_in(header.as_bytes(), &extensions).map(|secret| secret.id)
        };
        let refusal = send([10, 0, 0, 9], false).unwrap_err();
        assert_eq!(Reason::of(&refusal), Some(Reason::Unauthenticated));
        assert!(refusal.message().contains("only accepted over TLS"), "{refusal}");
        assert_eq!(send([10, 0, 0, 9], true).unwrap(), TokenId(7));
        assert_eq!(send([127, 0, 0, 1], false).unwrap(), TokenId(7));
    }
}
