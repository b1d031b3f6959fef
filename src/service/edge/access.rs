//! Access control at the edge: who sent a request, and whether it may do what it asks for.
//!
//! There is one door. [`AccessLayer`] identifies the caller of every request, and refuses it by the
//! column `needs` of the method table before its body is read. Handlers get namespaces only from
//! [`Gateway::namespace`] and the functions next to it, as an [`Allowed`] that also checks keys.
//!
//! A client names the region to which it has connected ([`FOUNDING_ID`]). If another one has taken its
//! address, the request is refused, because its contexts and tokens would be wrong there.
//!
//! A caller is identified by the certificate of its connection, or by a token in the request. If
//! another node of this region forwarded the request, it names the caller in [`CALLER`]. Others can
//! send that metadata, too, but it has no effect.
//!
//! Invariants:
//! * Without `access.admins`, everything is allowed, except that callers who are no administrators
//!   cannot change users, roles and tokens after another node of the cluster had access control.
//!   Callers are identified nevertheless, because the leader may have access control.
//! * A namespace that does not exist and one that the caller may not use are answered alike, unless
//!   the caller has a grant for all namespaces.
//! * A stream lasts only while its caller passes every check that it has passed so far.
//!
//! Not here: what grants allow (`tombolo_core::access`), how streams end (`streams`), and
//! certificates (`tombolo-net`).

use std::{
    borrow::Cow,
    collections::BTreeSet,
    fmt::{self, Display, Formatter},
    ops::Deref,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::future::{BoxFuture, Either, FutureExt as _, TryFutureExt as _, pending, ready};
use parking_lot::Mutex;
use tombolo_core::{
    NamespaceId,
    access::{Grant, Grants, Policy, Secret, TokenError, TokenId, Verb},
    catalog::Namespace,
    key::is_namespace_name,
};
use tombolo_net::{Caller as Connection, PING_HEADER, Principal};
use tombolo_shard::{Shards, catalog::Namespaces};
use tonic::{
    Status,
    body::Body,
    codegen::http::{Extensions, HeaderMap, Request, Response, header::AUTHORIZATION},
    metadata::{MetadataMap, MetadataValue},
};
use tower::{Layer, Service};

use crate::{
    config::AccessConfig,
    edge::{
        audit::{Auditor, Origin, note_namespace},
        gateway::{CallOptions, Gateway},
        methods::{Method, Needs, is_stream},
        reason::Reason,
        status::{quoted, shard_error_status},
        streams::Permission,
        user_limits::{Usage, UserLimits},
    },
};

/// Metadata of a forwarded request: its caller. Only nodes of this region are believed.
const CALLER: &str = "x-tombolo-caller";

/// Metadata of a client's request: the founding id of the region to which it has connected.
const FOUNDING_ID: &str = "x-tombolo-founding-id";

/// A stream without messages is checked at least this often, because the clock may jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Reading or writing keys.
pub(crate) const KEYS: &[Verb] = &[Verb::Read, Verb::Write];

/// Decides about the requests of a node. The default allows everything and identifies nobody.
#[derive(Default)]
pub struct Access(Option<Control>);

struct Control {
    shards: Shards,
    /// Users who may do everything if their connection has a certificate. Without any, access
    /// control is off.
    admins: BTreeSet<String>,
    limits: UserLimits,
}

/// Who sent a request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Identity {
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

#[derive(Debug)]
struct Identified {
    identity: Identity,
    /// `None` allows everything.
    grants: Option<Arc<Grants>>,
    /// What the user uses of this node. `None` without a user, and for requests that another node
    /// has forwarded, because they count there.
    usage: Option<Arc<Usage>>,
    /// For the caller of a stream: the checks that its handler has made.
    checks: Option<Mutex<Vec<Check>>>,
}

/// A check of a handler, which is repeated for as long as its stream lasts.
#[derive(Debug)]
enum Check {
    Cluster(Verb),
    Key(Arc<Namespace>, Verb, Bytes),
    Range(Arc<Namespace>, Verb, Bytes, Option<Bytes>),
}

impl Check {
    fn repeat(&self, caller: &Caller) -> Result<(), Status> {
        let within =
            |namespace| Allowed { namespace: Arc::clone(namespace), caller: caller.clone() };
        match self {
            Self::Cluster(verb) => caller.check(*verb),
            Self::Key(namespace, verb, key) => within(namespace).check_key(*verb, key),
            Self::Range(namespace, verb, start, end) => {
                within(namespace).check_range(*verb, start, end.as_deref())
            }
        }
    }
}

/// Who sent a request, and what it may do. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Caller(
    /// `None` if access control is off, and the caller is unknown.
    Option<Arc<Identified>>,
);

impl Access {
    /// Access control is off if the configuration has no administrators.
    pub fn new(shards: Shards, config: &AccessConfig, limits: UserLimits) -> Arc<Self> {
        let admins = config.admins.iter().cloned().collect();
        Arc::new(Self(Some(Control { shards, admins, limits })))
    }

    /// The rules, unless access control is off.
    fn enforced(&self) -> Option<&Control> {
        self.0.as_ref().filter(|control| !control.admins.is_empty())
    }

    /// Whether requests need grants on this node.
    pub(crate) fn is_on(&self) -> bool {
        self.enforced().is_some()
    }

    /// Whether the configuration of this node makes a user an administrator.
    pub(crate) fn is_admin(&self, name: &str) -> bool {
        self.enforced().is_some_and(|control| control.admins.contains(name))
    }

    /// Identifies the caller of a request, and adds it to the request's extensions. Refuses a caller
    /// without a grant for what the request needs.
    pub(crate) fn admit(
        &self,
        needs: Needs,
        headers: &HeaderMap,
        extensions: &mut Extensions,
    ) -> Result<(), Status> {
        let Some(control) = self.0.as_ref().filter(|_| needs != Needs::Nothing) else {
            return Ok(());
        };
        control.check_region(headers)?;
        let identity = control.identify(headers, extensions);
        if self.enforced().is_none() {
            if let Ok(identity) = identity
                && identity != Identity::Unknown
            {
                extensions.insert(Caller::new(identity, None, None));
            }
            return Ok(());
        }
        let identity = identity?;
        let usage = control.usage_of(&identity, extensions);
        let caller = control.with_grants(identity, usage)?;
        extensions.insert(caller.clone());
        caller.check_needs(needs)
    }

    /// The caller of a request that was admitted.
    pub(crate) fn caller(&self, extensions: &Extensions) -> Caller {
        let unknown = || match self.enforced() {
            Some(_) => Caller::new(Identity::Unknown, Some(Arc::default()), None),
            None => Caller(None),
        };
        extensions.get().cloned().unwrap_or_else(unknown)
    }

    /// The same caller with its current grants.
    pub(crate) fn renew(&self, caller: &Caller) -> Result<Caller, Status> {
        match (self.enforced(), &caller.0) {
            (Some(control), Some(identified)) => {
                let Identified { identity, usage, .. } = &**identified;
                control.with_grants(identity.clone(), usage.clone())
            }
            (_, _) => Ok(caller.clone()),
        }
    }

    /// The client whose request another region has forwarded, with the grants that it has here. See
    /// [`Caller::for_other_region`].
    pub(crate) fn of_other_region(&self, client: &str) -> Result<Caller, Status> {
        let identity = match Identity::parse(client) {
            // Only this region's configuration makes an administrator here.
            Some(Identity::User(name) | Identity::Admin(name)) => Identity::User(name),
            Some(token @ Identity::Token(..)) => token,
            Some(Identity::Unknown | Identity::Region) | None => Identity::Unknown,
        };
        match self.enforced() {
            Some(control) => control.with_grants(identity, None),
            None if identity == Identity::Unknown => Ok(Caller(None)),
            None => Ok(Caller::new(identity, None, None)),
        }
    }

    /// Checks that the caller of a stream could still open it.
    pub(crate) fn check_again(&self, caller: &Caller, needs: Needs) -> Result<(), Status> {
        let now = self.renew(caller)?;
        now.check_needs(needs)?;
        let Some(checks) = caller.checks() else { return Ok(()) };
        checks.lock().iter().try_for_each(|check| check.repeat(&now))
    }

    /// Waits until [`Self::check_again`] fails.
    pub(crate) async fn refusal(&self, caller: &Caller, needs: Needs) -> Status {
        let Some(control) = self.enforced() else { return pending().await };
        let mut policies = control.shards.catalog().watch_policy();
        loop {
            let policy = Arc::clone(&policies.borrow_and_update());
            if let Err(refusal) = self.check_again(caller, needs) {
                return refusal;
            }
            let token = match caller.0.as_ref().map(|identified| &identified.identity) {
                Some(Identity::Token(id, _)) => policy.token(*id),
                Some(_) | None => None,
            };
            let valid_for = token.map_or(CHECK_INTERVAL, |token| {
                let now = control.shards.clock().now().physical_ms();
                Duration::from_millis(token.expires.physical_ms().saturating_sub(now) + 1)
            });
            // Cancellation safe: both branches only wait.
            tokio::select! {
                Ok(()) = policies.changed() => {}
                () = tokio::time::sleep(valid_for.min(CHECK_INTERVAL)) => {}
            }
        }
    }

    /// What a user with a certificate may do; `None` if it does not exist or is disabled.
    pub(crate) fn user_grants(&self, name: &str, policy: &Policy) -> Option<Arc<Grants>> {
        match &self.0 {
            Some(control) if control.admins.contains(name) => Some(Arc::new(everything())),
            Some(_) | None => policy.user_grants(name).cloned(),
        }
    }

    /// Checks on the leader that the caller may change users, roles and tokens.
    ///
    /// Where access control is on, [`Self::admit`] has already checked it. Elsewhere, everyone may
    /// change them until access control was turned on at any node of the cluster: from then on,
    /// strangers could give themselves permissions there.
    pub(crate) fn check_change(&self, caller: &Caller) -> Result<(), Status> {
        let Some(control) = self.0.as_ref().filter(|_| self.enforced().is_none()) else {
            return Ok(());
        };
        let protected = control.shards.catalog().protected_nodes();
        let Some(node) = protected.first() else { return Ok(()) };
        let identity = caller.0.as_ref().map(|identified| identified.identity.clone());
        let caller_now = control.with_grants(identity.unwrap_or(Identity::Unknown), None);
        let checked = caller_now.and_then(|caller| caller.check_needs(Needs::One(Verb::Admin)));
        checked.map_err(|_| {
            let text = format!(
                "{} may not change users, roles and tokens, because access control was turned on at \
                 node {}; connect to a node that has you in `access.admins`",
                caller.describe(),
                node.name
            );
            Reason::PermissionDenied.status(text, &[("grant", Verb::Admin.name().to_owned())])
        })
    }
}

/// The grants of administrators.
pub(crate) fn everything() -> Grants {
    Grants::new([Grant::everywhere(Verb::Admin)])
}

impl Control {
    /// Refuses a client of a region that had the address of this one before.
    fn check_region(&self, headers: &HeaderMap) -> Result<(), Status> {
        let Some(expected) = headers.get(FOUNDING_ID) else { return Ok(()) };
        let founding_id = self.shards.roster().founding_id();
        let expected = expected.to_str().ok().and_then(|text| text.parse().ok());
        if founding_id.is_some() && founding_id == expected {
            return Ok(());
        }
        let region = &self.shards.topology().region_name;
        let text = format!(
            "the client has connected to another region, or region `{region}` was created again \
             since; check the addresses, or restart the client to use the region as it is"
        );
        Err(Reason::WrongRegion.status(text, &[("region", region.clone())]))
    }

    fn identify(&self, headers: &HeaderMap, extensions: &Extensions) -> Result<Identity, Status> {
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
        let policy = self.shards.catalog().policy();
        let token =
            policy.authenticate(&secret).map_err(|error| match policy.token(secret.id) {
                // The secret of a token never changes.
                Some(_) => invalid_token(error),
                None => self.refused(error),
            })?;
        Ok(Identity::Token(token.id, token.owner.clone()))
    }

    /// Looks up what a caller may do now.
    fn with_grants(&self, identity: Identity, usage: Option<Arc<Usage>>) -> Result<Caller, Status> {
        let policy = self.shards.catalog().policy();
        let grants = match &identity {
            Identity::Admin(_) | Identity::Region => return Ok(Caller::new(identity, None, usage)),
            Identity::User(name) if self.admins.contains(name) => {
                return Ok(Caller::new(Identity::Admin(name.clone()), None, usage));
            }
            Identity::Unknown => Arc::default(),
            Identity::User(name) => policy.user_grants(name).cloned().ok_or_else(|| {
                let text = format!(
                    "user `{name}` is disabled or does not exist; an administrator can enable it with \
                     `tombolo ctl access user enable`, or create it with `user create`"
                );
                self.unless_incomplete(unauthenticated(text))
            })?,
            Identity::Token(id, _) => {
                let grants = policy.token_grants(*id, self.shards.clock().now());
                Arc::clone(grants.map_err(|error| self.refused(error))?)
            }
        };
        Ok(Caller::new(identity, Some(grants), usage))
    }

    /// What the user of a request uses of this node, if the request counts here.
    fn usage_of(&self, identity: &Identity, extensions: &Extensions) -> Option<Arc<Usage>> {
        let connection = extensions.get::<Connection>();
        let principal = connection.and_then(|connection| connection.principal.as_deref());
        match principal {
            Some(Principal::Node { .. }) => None,
            Some(Principal::User(_)) | None => Some(self.limits.usage_of(identity.user()?)),
        }
    }

    fn refused(&self, error: TokenError) -> Status {
        let refusal = invalid_token(error);
        match error {
            TokenError::Expired | TokenError::Revoked => refusal,
            TokenError::Unknown | TokenError::NoOwner => self.unless_incomplete(refusal),
        }
    }

    /// Replaces a refusal by a temporary error while this node may lack users and tokens.
    fn unless_incomplete(&self, refusal: Status) -> Status {
        let shard = self.shards.catalog_shard();
        match shard.check_not_rebuilding().and_then(|()| shard.check_seeded()) {
            Ok(()) if self.shards.has_caught_up() => refusal,
            Ok(()) => {
                let text = "this node has just started, and may not know all users and tokens yet";
                Reason::NoLeader.status(text, &[("shard", shard.id().to_string())])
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

fn unauthenticated(text: impl Into<String>) -> Status {
    Reason::Unauthenticated.status(text, &[])
}

impl Identity {
    /// The name of the user, or of a token's owner.
    fn user(&self) -> Option<&str> {
        match self {
            Self::User(name) | Self::Admin(name) | Self::Token(_, name) => Some(name),
            Self::Unknown | Self::Region => None,
        }
    }

    /// Parses the output of [`Display`], in the metadata [`CALLER`].
    fn parse(text: &str) -> Option<Self> {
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

impl Caller {
    fn new(identity: Identity, grants: Option<Arc<Grants>>, usage: Option<Arc<Usage>>) -> Self {
        Self(Some(Arc::new(Identified { identity, grants, usage, checks: None })))
    }

    /// The same caller, which remembers its checks. `None` if it cannot lose a permission.
    fn for_stream(&self) -> Option<Self> {
        let Identified { identity, grants, usage, .. } = &**self.0.as_ref()?;
        let (identity, grants) = (identity.clone(), Some(grants.clone()?));
        let (usage, checks) = (usage.clone(), Some(Mutex::default()));
        Some(Self(Some(Arc::new(Identified { identity, grants, usage, checks }))))
    }

    fn checks(&self) -> Option<&Mutex<Vec<Check>>> {
        self.0.as_ref()?.checks.as_ref()
    }

    /// Remembers a check that has passed, if this is the caller of a stream.
    fn remember(&self, check: impl FnOnce() -> Check) {
        if let Some(checks) = self.checks() {
            checks.lock().push(check());
        }
    }

    /// The caller of a request from another region, which must be authenticated.
    pub(crate) fn other_region() -> Self {
        Self::new(Identity::Region, None, None)
    }

    /// Whether a node of another region has sent the request.
    pub(crate) fn is_other_region(&self) -> bool {
        self.0.as_ref().is_some_and(|identified| identified.identity == Identity::Region)
    }

    /// The name of the user, or of a token's owner.
    pub(crate) fn user(&self) -> Option<&str> {
        self.0.as_ref()?.identity.user()
    }

    /// What the user uses of this node; `None` if the request counts for no user here.
    pub(crate) fn usage(&self) -> Option<&Arc<Usage>> {
        self.0.as_ref()?.usage.as_ref()
    }

    /// Counts the operations of a batch. The first one has counted as the request.
    pub(crate) fn count_batch(&self, operations: usize) {
        if let Some(usage) = self.usage() {
            usage.count_operations(operations.saturating_sub(1));
        }
    }

    /// Whether this is a user with a certificate. A token may do less than its owner.
    pub(crate) fn is_user(&self, name: &str) -> bool {
        let identity = self.0.as_ref().map(|identified| &identified.identity);
        matches!(identity, Some(Identity::User(user) | Identity::Admin(user)) if user == name)
    }

    /// Everything that the caller may do; `None` if it may do everything.
    pub(crate) fn grants(&self) -> Option<&Arc<Grants>> {
        self.0.as_ref()?.grants.as_ref()
    }

    /// The caller and its credential in the audit log; `None` if access control does not know them.
    pub(crate) fn credential(&self) -> Option<(String, Cow<'static, str>)> {
        match &self.0.as_ref()?.identity {
            Identity::User(name) | Identity::Admin(name) => {
                Some((format!("user:{name}"), "certificate".into()))
            }
            Identity::Token(id, owner) => {
                Some((format!("user:{owner}"), format!("token:{id}").into()))
            }
            Identity::Unknown | Identity::Region => None,
        }
    }

    /// Describes the caller in errors.
    pub(crate) fn describe(&self) -> String {
        match self.0.as_ref().map(|identified| &identified.identity) {
            None | Some(Identity::Unknown) => "a caller without a certificate or token".to_owned(),
            Some(Identity::User(name) | Identity::Admin(name)) => format!("user `{name}`"),
            Some(Identity::Token(id, owner)) => format!("token {id} of user `{owner}`"),
            Some(Identity::Region) => "another region".to_owned(),
        }
    }

    /// Adds the caller to the metadata of a request that is forwarded.
    pub(crate) fn forward_in(&self, metadata: &mut MetadataMap) {
        let text = self.0.as_ref().map(|identified| identified.identity.to_string());
        if let Some(Ok(value)) = text.map(MetadataValue::try_from) {
            metadata.insert(CALLER, value);
        }
    }

    /// Names the caller in a write that is forwarded to its home.
    pub(crate) fn for_other_region(&self) -> String {
        self.0.as_ref().map(|identified| identified.identity.to_string()).unwrap_or_default()
    }

    /// Checks that the caller may use the verb in the whole cluster.
    pub(crate) fn check(&self, verb: Verb) -> Result<(), Status> {
        if self.grants().is_some_and(|grants| grants.for_cluster(verb).is_none()) {
            return Err(self.denied(verb.name()));
        }
        self.remember(|| Check::Cluster(verb));
        Ok(())
    }

    /// Checks that the caller may use a method, at least for some keys.
    pub(crate) fn check_needs(&self, needs: Needs) -> Result<(), Status> {
        let Some(identified) = &self.0 else { return Ok(()) };
        let verbs = match needs {
            Needs::Nothing => return Ok(()),
            Needs::Caller | Needs::Peer => &[][..],
            Needs::Keys => KEYS,
            Needs::One(verb) => &[verb],
        };
        if identified.identity == Identity::Unknown {
            let text = "the request has neither a user's certificate nor a token; create one with \
                        `tombolo cert create --user NAME` or `tombolo ctl access token create`";
            return Err(unauthenticated(text));
        }
        let has = |grants: &Arc<Grants>| verbs.iter().any(|verb| grants.has(*verb));
        if verbs.is_empty() || identified.grants.as_ref().is_none_or(has) {
            return Ok(());
        }
        Err(self.denied(&names(verbs)))
    }

    /// Whether the caller may control the cluster.
    pub(crate) fn is_operator(&self) -> bool {
        self.grants().is_none_or(|grants| grants.for_cluster(Verb::Operate).is_some())
    }

    /// Whether the caller has a grant in a namespace for one of the verbs.
    pub(crate) fn has_in(&self, verbs: &[Verb], namespace: NamespaceId) -> bool {
        let has = |grants: &Arc<Grants>| verbs.iter().any(|verb| grants.has_in(*verb, namespace));
        self.grants().is_none_or(has)
    }

    /// Whether the caller may know which namespaces exist.
    fn knows_all_namespaces(&self) -> bool {
        let is_for_all = |grant: &Grant| {
            let shows_names = grant.verb.is_for_keys() || grant.verb == Verb::Admin;
            grant.namespace.is_none() && shows_names
        };
        self.grants().is_none_or(|grants| grants.iter().any(is_for_all))
    }

    /// The refusal for a missing grant, which is written as in `tombolo ctl access role grant`.
    fn denied(&self, grant: &str) -> Status {
        let text = format!(
            "{} has no grant `{grant}`; an administrator can add it to one of the user's roles with \
             `tombolo ctl access role grant`",
            self.describe()
        );
        Reason::PermissionDenied.status(text, &[("grant", grant.to_owned())])
    }
}

/// The names of verbs, as in "read or write".
fn names(verbs: &[Verb]) -> String {
    verbs.iter().map(|verb| verb.name()).collect::<Vec<_>>().join(" or ")
}

/// Adds [`Access`] to a gRPC server, before its audit log and admission control.
#[derive(Clone)]
pub(crate) struct AccessLayer {
    pub(crate) access: Arc<Access>,
    pub(crate) auditor: Arc<Auditor>,
}

impl<S> Layer<S> for AccessLayer {
    type Service = AccessService<S>;

    fn layer(&self, inner: S) -> AccessService<S> {
        AccessService { layer: self.clone(), inner }
    }
}

/// A gRPC service behind [`Access`].
#[derive(Clone)]
pub(crate) struct AccessService<S> {
    layer: AccessLayer,
    inner: S,
}

impl<S> Service<Request<Body>> for AccessService<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let AccessLayer { access, auditor } = &self.layer;
        let (mut parts, body) = request.into_parts();
        let method = Method::with_path(parts.uri.path());
        let (name, needs) = (method.map_or("other", |method| method.name), Method::needs(method));
        let admitted = check_connection(needs, &parts.headers, &parts.extensions)
            .and_then(|()| access.admit(needs, &parts.headers, &mut parts.extensions));
        if let Err(refusal) = admitted {
            auditor.record_refusal(name, &Origin::of(&parts.extensions), &refusal);
            return Either::Right(ready(Ok(refusal.into_http())).boxed());
        }
        let caller = parts.extensions.get::<Caller>().filter(|_| is_stream(parts.uri.path()));
        let Some(caller) = caller.and_then(Caller::for_stream) else {
            return Either::Left(self.inner.call(Request::from_parts(parts, body)));
        };
        parts.extensions.insert(caller.clone());
        let (layer, origin) = (self.layer.clone(), Origin::of(&parts.extensions));
        let permission = Arc::new(Permission { layer, caller, needs, method: name, origin });
        let response = self.inner.call(Request::from_parts(parts, permission.guard_requests(body)));
        Either::Right(response.map_ok(|response| permission.guard_responses(response)).boxed())
    }
}

/// Closes a connection beyond `limits.max_connections`, unless the request is a health check. A
/// client that only got the status would keep sending its requests to this node.
///
/// A ping gets the refusal itself, so that its sender keeps a call that has only one attempt.
fn check_connection(
    needs: Needs,
    headers: &HeaderMap,
    extensions: &Extensions,
) -> Result<(), Status> {
    let Some(end) = extensions.get::<Connection>().and_then(Connection::spare) else {
        return Ok(());
    };
    if needs != Needs::Nothing {
        end.cancel();
    } else if !headers.contains_key(PING_HEADER) {
        return Ok(());
    }
    Err(Reason::Overloaded.status("there are too many connections (limits.max_connections)", &[]))
}

/// A namespace that a caller may use, at least for some keys. Handlers must check the keys.
#[derive(Clone, Debug)]
pub(crate) struct Allowed {
    namespace: Arc<Namespace>,
    caller: Caller,
}

impl Deref for Allowed {
    type Target = Arc<Namespace>;

    fn deref(&self) -> &Arc<Namespace> {
        &self.namespace
    }
}

impl Allowed {
    /// How long a stream must wait before it sends more, if the caller exceeds its rate of bytes.
    pub(crate) fn pause(&self) -> Option<Duration> {
        self.caller.usage()?.pause()
    }

    /// Checks that the caller may read or write a key. It must be the user's key, not that of an
    /// element.
    pub(crate) fn check_key(&self, verb: Verb, key: &[u8]) -> Result<(), Status> {
        if !self.allows(verb, key) {
            return Err(self.denied(verb, key));
        }
        let namespace = &self.namespace;
        self.caller.remember(|| Check::Key(Arc::clone(namespace), verb, key.to_vec().into()));
        Ok(())
    }

    /// Whether the caller may read or write a key.
    pub(crate) fn allows(&self, verb: Verb, key: &[u8]) -> bool {
        let allows = |grants: &Arc<Grants>| grants.for_key(verb, self.namespace.id, key).is_some();
        self.caller.grants().is_none_or(allows)
    }

    /// Checks that the caller may read or write all keys from `start` up to but excluding `end`.
    pub(crate) fn check_range(
        &self,
        verb: Verb,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<(), Status> {
        let forbidden =
            |grants: &Arc<Grants>| grants.first_forbidden(verb, self.namespace.id, start, end);
        if let Some(key) = self.caller.grants().and_then(forbidden) {
            return Err(self.denied(verb, &key));
        }
        self.caller.remember(|| {
            let (start, end) = (Bytes::copy_from_slice(start), end.map(Bytes::copy_from_slice));
            Check::Range(Arc::clone(&self.namespace), verb, start, end)
        });
        Ok(())
    }

    fn denied(&self, verb: Verb, key: &[u8]) -> Status {
        let (verb, namespace, key) = (verb.name(), &self.namespace.name, quoted(key));
        let text = format!(
            "{} may not {verb} all requested keys of namespace `{namespace}`: the first one without \
             a grant is {key}; an administrator can add one to the user's roles with `tombolo ctl \
             access role grant ROLE {verb}:{namespace}:PREFIX`",
            self.caller.describe()
        );
        Reason::PermissionDenied.status(text, &[("grant", format!("{verb}:{namespace}"))])
    }
}

impl Gateway {
    /// The namespace with this name, if the caller has a grant there for one of the verbs. Reads the
    /// latest catalog before it refuses.
    pub(crate) async fn namespace(
        &self,
        name: &str,
        verbs: &[Verb],
        call: &CallOptions,
    ) -> Result<Allowed, Status> {
        note_namespace(name);
        let find = |catalog: &Namespaces| {
            let namespace = catalog.named(name)?;
            let is_allowed = call.caller.has_in(verbs, namespace.id);
            let (namespace, caller) = (Arc::clone(namespace), call.caller.clone());
            is_allowed.then_some(Allowed { namespace, caller })
        };
        if let Some(found) = find(&self.shards().catalog().current()) {
            return Ok(found);
        }
        if !is_namespace_name(name) {
            return Err(Reason::NamespaceInvalid.status(
                format!(
                    "invalid namespace `{name}`: expected a-z, then up to 63 of a-z, 0-9, - and _"
                ),
                &[],
            ));
        }
        // On the heap, because few requests get here.
        Box::pin(self.refresh_catalog(call.deadline)).await?;
        let catalog = self.shards().catalog().current();
        find(&catalog).ok_or_else(|| {
            let exists = catalog.named(name).is_some();
            not_found(name, exists, verbs, &call.caller)
        })
    }

    /// Like [`Self::namespace`], but also finds those of the system, for administrators.
    pub(crate) async fn namespace_or_system(
        &self,
        name: &str,
        verbs: &[Verb],
        call: &CallOptions,
    ) -> Result<Allowed, Status> {
        match Namespace::system().into_iter().find(|system| system.name == name) {
            None => self.namespace(name, verbs, call).await,
            Some(system) if call.caller.has_in(verbs, system.id) => {
                Ok(Allowed { namespace: Arc::new(system), caller: call.caller.clone() })
            }
            Some(_) => Err(not_found(name, true, verbs, &call.caller)),
        }
    }

    /// The namespace with this name, if the caller may read or write all of its keys.
    pub(crate) async fn whole_namespace(
        &self,
        name: &str,
        verb: Verb,
        call: &CallOptions,
    ) -> Result<Allowed, Status> {
        let namespace = self.namespace_or_system(name, &[verb], call).await?;
        namespace.check_range(verb, &[], None)?;
        Ok(namespace)
    }

    /// The same namespace, with what the caller may do there now. For requests that have waited.
    pub(crate) fn renew(&self, namespace: &Allowed) -> Result<Allowed, Status> {
        let caller = self.access().renew(&namespace.caller)?;
        Ok(Allowed { caller, namespace: Arc::clone(&namespace.namespace) })
    }
}

/// The refusal of a namespace that does not exist, or that the caller may not use. Which of both is
/// the case is only told to callers who may know all namespaces.
fn not_found(name: &str, exists: bool, verbs: &[Verb], caller: &Caller) -> Status {
    if caller.knows_all_namespaces() && !exists {
        let text = format!("there is no namespace `{name}`");
        return Reason::NamespaceNotFound.status(text, &[("namespace", name.to_owned())]);
    }
    let text = format!(
        "{} may not {} in namespace `{name}`, or it does not exist; an administrator can add a grant \
         to one of the user's roles with `tombolo ctl access role grant`",
        caller.describe(),
        names(verbs)
    );
    Reason::PermissionDenied.status(text, &[("namespace", name.to_owned())])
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

    #[test]
    fn without_administrators_everything_is_allowed() {
        let access = Access::default();
        let mut extensions = Extensions::new();
        let needs = Needs::One(Verb::Admin);
        assert!(access.admit(needs, &HeaderMap::new(), &mut extensions).is_ok());
        let caller = access.caller(&extensions);
        assert!(caller.check(Verb::Admin).is_ok() && extensions.is_empty());
    }
}
