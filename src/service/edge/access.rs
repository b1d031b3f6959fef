//! Access control at the edge: who sent a request, and whether it may do what it asks for.
//!
//! There is one door. [`AccessLayer`] identifies the caller of every request, and refuses it by the
//! column `needs` of the method table before its body is read. Handlers get namespaces only from
//! `Gateway::namespace` and the functions next to it, as an [`Allowed`] that also checks keys.
//!
//! A client names the region to which it has connected (`FOUNDING_ID`). If another one has taken its
//! address, the request is refused, because its contexts and tokens would be wrong there.
//!
//! A caller is identified by the certificate of its connection, or by a token in the request. If
//! another node of this region forwarded the request, it names the caller in `identity::CALLER`.
//! Others can send that metadata, too, but it has no effect.
//!
//! Invariants:
//! * Without `access.admins`, everything is allowed, except that callers other than administrators
//!   cannot change users, roles and tokens after another node of the cluster had access control.
//!   Callers are identified nevertheless, because the leader may have access control.
//! * A namespace that does not exist and one that the caller may not use are answered alike, unless
//!   the caller has a grant for all namespaces.
//! * A region that has regressed knows only the users in `access.admins`, until it is recovered.
//! * A stream lasts only while its caller passes every check that it has passed so far.
//!
//! Not here: what grants allow (`tombolo_core::access`), how streams end (`streams`), and
//! certificates (`tombolo-net`).

mod allowed;
mod caller;
mod identity;
mod layer;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::{BoxFuture, pending};
use tombolo_core::access::{AccessPolicy, Grant, Grants, Verb};
use tombolo_net::{Caller as Connection, Principal};
use tombolo_shard::Shards;
use tonic::{
    Status,
    codegen::http::{Extensions, HeaderMap},
};

use self::identity::{Identity, unauthenticated};
pub use self::{allowed::Allowed, caller::Caller, layer::AccessLayer};
use crate::{
    config::AccessConfig,
    methods::Needs,
    reason::Reason,
    user_limits::{Usage, UserLimits},
};

/// Metadata of a client's request: the founding id of the region to which it has connected.
const FOUNDING_ID: &str = "x-tombolo-founding-id";

/// A stream without messages is checked at least this often, because the clock may jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Reading or writing keys.
pub const KEYS: &[Verb] = &[Verb::Read, Verb::Write];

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
    pub fn is_on(&self) -> bool {
        self.enforced().is_some()
    }

    /// Whether the configuration of this node makes a user an administrator.
    pub fn is_admin(&self, name: &str) -> bool {
        self.enforced().is_some_and(|control| control.admins.contains(name))
    }

    /// Identifies the caller of a request, and adds it to the request's extensions. Refuses a caller
    /// without a grant for what the request needs.
    pub fn admit(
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

    /// The wait after which an admitted request must be admitted again, if it relies on grants that the
    /// start check may yet revoke.
    pub fn pending_check(&self, extensions: &Extensions) -> Option<BoxFuture<'static, ()>> {
        let shard = self.enforced()?.shards.catalog_shard();
        let has_grants = || extensions.get::<Caller>().is_some_and(|it| it.grants().is_some());
        let shard = (shard.trust().is_checking_start() && has_grants()).then(|| shard.clone())?;
        Some(Box::pin(async move { shard.trust().wait_for_start_check().await }))
    }

    /// The caller of a request that was admitted.
    pub fn caller(&self, extensions: &Extensions) -> Caller {
        let unknown = || match self.enforced() {
            Some(_) => Caller::new(Identity::Unknown, Some(Arc::default()), None),
            None => Caller::ANYONE,
        };
        extensions.get().cloned().unwrap_or_else(unknown)
    }

    /// The same caller with its current grants.
    pub fn renew(&self, caller: &Caller) -> Result<Caller, Status> {
        match (self.enforced(), caller.identity()) {
            (Some(control), Some(identity)) => {
                control.with_grants(identity.clone(), caller.usage().cloned())
            }
            (_, _) => Ok(caller.clone()),
        }
    }

    /// The client whose request another region has forwarded, with the grants that it has here. See
    /// [`Caller::for_other_region`].
    pub fn of_other_region(&self, client: &str) -> Result<Caller, Status> {
        let identity = match Identity::parse(client) {
            // Only this region's configuration makes an administrator here.
            Some(Identity::User(name) | Identity::Admin(name)) => Identity::User(name),
            Some(token @ Identity::Token(..)) => token,
            Some(Identity::Unknown | Identity::Region) | None => Identity::Unknown,
        };
        match self.enforced() {
            Some(control) => control.with_grants(identity, None),
            None if identity == Identity::Unknown => Ok(Caller::ANYONE),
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

    /// Waits until `Self::check_again` fails.
    pub async fn refusal(&self, caller: &Caller, needs: Needs) -> Status {
        let Some(control) = self.enforced() else { return pending().await };
        let mut policies = control.shards.catalog().watch_access_policy();
        let mut membership = control.shards.watch_own_member();
        loop {
            let policy = Arc::clone(&policies.borrow_and_update());
            if let Err(refusal) = self.check_again(caller, needs) {
                return refusal;
            }
            let token = match caller.identity() {
                Some(Identity::Token(id, _)) => policy.token(*id),
                Some(_) | None => None,
            };
            let valid_for = token.map_or(CHECK_INTERVAL, |token| {
                let now = control.shards.clock().now().physical_ms();
                Duration::from_millis(token.expires.physical_ms().saturating_sub(now) + 1)
            });
            // Cancellation safe: all branches only wait.
            tokio::select! {
                Ok(()) = policies.changed() => {}
                Ok(()) = membership.changed() => {}
                () = tokio::time::sleep(valid_for.min(CHECK_INTERVAL)) => {}
            }
        }
    }

    /// What a user with a certificate may do; `None` if it does not exist or is disabled.
    pub fn user_grants(&self, name: &str, policy: &AccessPolicy) -> Option<Arc<Grants>> {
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
    pub fn check_change(&self, caller: &Caller) -> Result<(), Status> {
        let Some(control) = self.0.as_ref().filter(|_| self.enforced().is_none()) else {
            return Ok(());
        };
        let protected = control.shards.catalog().protected_nodes();
        let Some(node) = protected.first() else { return Ok(()) };
        let identity = caller.identity().cloned();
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
pub fn everything() -> Grants {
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

    /// Looks up what a caller may do now.
    fn with_grants(&self, identity: Identity, usage: Option<Arc<Usage>>) -> Result<Caller, Status> {
        let policy = self.shards.catalog().access_policy();
        let grants = match &identity {
            Identity::Admin(_) | Identity::Region => return Ok(Caller::new(identity, None, usage)),
            Identity::User(name) if self.admins.contains(name) => {
                return Ok(Caller::new(Identity::Admin(name.clone()), None, usage));
            }
            Identity::Unknown => return Ok(Caller::new(identity, Some(Arc::default()), usage)),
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
        self.check_trusted()?;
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
}

#[cfg(test)]
mod tests {
    use super::*;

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
