//! The caller of a request with its grants, and the checks that concern no single key.

use std::{borrow::Cow, sync::Arc};

use parking_lot::Mutex;
use tombolo_core::{
    NamespaceId,
    access::{Grant, Grants, Verb},
};
use tonic::{
    Status,
    metadata::{MetadataMap, MetadataValue},
};

use super::{
    KEYS,
    allowed::Check,
    identity::{CALLER, Identity, unauthenticated},
};
use crate::{methods::Needs, reason::Reason, status::namespace_not_found, user_limits::Usage};

/// Who sent a request, and what it may do. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Caller(
    /// `None` if access control is off, and the caller is unknown.
    Option<Arc<Identified>>,
);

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

impl Caller {
    /// The caller if access control is off, and nobody is identified.
    pub(super) const ANYONE: Self = Self(None);

    pub(super) fn new(
        identity: Identity,
        grants: Option<Arc<Grants>>,
        usage: Option<Arc<Usage>>,
    ) -> Self {
        Self(Some(Arc::new(Identified { identity, grants, usage, checks: None })))
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        self.0.as_ref().map(|identified| &identified.identity)
    }

    /// The same caller, which remembers its checks. `None` if it cannot lose a permission.
    pub(super) fn for_stream(&self) -> Option<Self> {
        let Identified { identity, grants, usage, .. } = &**self.0.as_ref()?;
        let (identity, grants) = (identity.clone(), Some(grants.clone()?));
        let (usage, checks) = (usage.clone(), Some(Mutex::default()));
        Some(Self(Some(Arc::new(Identified { identity, grants, usage, checks }))))
    }

    pub(super) fn checks(&self) -> Option<&Mutex<Vec<Check>>> {
        self.0.as_ref()?.checks.as_ref()
    }

    /// Remembers a check that has passed, if this is the caller of a stream.
    pub(super) fn remember(&self, check: impl FnOnce() -> Check) {
        if let Some(checks) = self.checks() {
            checks.lock().push(check());
        }
    }

    /// The caller of a request from another region, which must be authenticated.
    pub fn other_region() -> Self {
        Self::new(Identity::Region, None, None)
    }

    /// Whether a node of another region has sent the request.
    pub fn is_other_region(&self) -> bool {
        self.0.as_ref().is_some_and(|identified| identified.identity == Identity::Region)
    }

    /// The name of the user, or of a token's owner.
    pub fn user(&self) -> Option<&str> {
        self.0.as_ref()?.identity.user()
    }

    /// What the user uses of this node; `None` if the request counts for no user here.
    pub fn usage(&self) -> Option<&Arc<Usage>> {
        self.0.as_ref()?.usage.as_ref()
    }

    /// Counts the operations of a batch. The first one has counted as the request.
    pub fn count_batch(&self, operations: usize) {
        if let Some(usage) = self.usage() {
            usage.count_operations(operations.saturating_sub(1));
        }
    }

    /// Whether this is a user with a certificate. A token may do less than its owner.
    pub fn is_user(&self, name: &str) -> bool {
        matches!(self.identity(), Some(Identity::User(user) | Identity::Admin(user)) if user == name)
    }

    /// Everything that the caller may do; `None` if it may do everything.
    pub fn grants(&self) -> Option<&Arc<Grants>> {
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
    pub fn describe(&self) -> String {
        match self.identity() {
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
    pub fn for_other_region(&self) -> String {
        self.0.as_ref().map(|identified| identified.identity.to_string()).unwrap_or_default()
    }

    /// Checks that the caller may use the verb in the whole cluster.
    pub fn check(&self, verb: Verb) -> Result<(), Status> {
        if self.grants().is_some_and(|grants| grants.for_cluster(verb).is_none()) {
            return Err(self.denied(verb.name()));
        }
        self.remember(|| Check::Cluster(verb));
        Ok(())
    }

    /// Checks that the caller may use a method, at least for some keys.
    pub fn check_needs(&self, needs: Needs) -> Result<(), Status> {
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
    pub fn has_in(&self, verbs: &[Verb], namespace: NamespaceId) -> bool {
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

    /// The refusal of a namespace that does not exist, or that the caller may not use. Which of both is
    /// the case is only told to callers who may know all namespaces.
    pub(crate) fn refuse_namespace(&self, name: &str, exists: bool, verbs: &[Verb]) -> Status {
        if self.knows_all_namespaces() && !exists {
            return namespace_not_found(name);
        }
        let text = format!(
            "{} may not {} in namespace `{name}`, or it does not exist; an administrator can add a grant \
             to one of the user's roles with `tombolo ctl access role grant`",
            self.describe(),
            names(verbs)
        );
        Reason::PermissionDenied.status(text, &[("namespace", name.to_owned())])
    }
}

/// The names of verbs, as in "read or write".
fn names(verbs: &[Verb]) -> String {
    verbs.iter().map(|verb| verb.name()).collect::<Vec<_>>().join(" or ")
}
