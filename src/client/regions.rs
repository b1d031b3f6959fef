//! A client for several regions: their list, and which of them are down.
//!
//! Each region has a [`Client`] of its own. A call on a namespace uses one region at a time.
//!
//! Invariants:
//! * A key is sent only to a listed region that the namespace's policy named as a holder when the
//!   client last read it, and only after the region has confirmed its name.
//! * A region that is down is used only if no other one can serve the call. It is probed in the
//!   background, so that no call waits to learn whether it is back.
//!
//! Modules: `placement` orders the regions for a call, `policies` reads and caches the policies,
//! `trip` decides when a call changes its region, and `detour` when calls return to a preferred region.
//! `holder` protects the keys of a client that has only one region.

mod detour;
mod holder;
mod placement;
mod policies;
mod trip;

use crate::client::{Client, Plan};
use crate::config::ClientConfig;
use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::router::{Expected, Router, Target};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tombolo_proto::v1;

use detour::Detours;
pub(crate) use holder::HeldNamespaces;
pub(crate) use placement::Purpose;
use policies::Policies;
pub(crate) use trip::Trip;

/// The time between two probes of a region that is down.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// After the first region has answered, how long connecting waits for errors of the others.
const CONNECT_LINGER: Duration = Duration::from_millis(100);

/// The regions of a client, in the order of preference.
pub(crate) struct Regions {
    members: Vec<Arc<Member>>,
    policies: Policies,
    detours: Detours,
}

struct Member {
    name: String,
    client: Client,
    /// While the region is down: the time of its next probe.
    probe_at: Mutex<Option<Instant>>,
}

impl Member {
    fn router(&self) -> &Arc<Router> {
        &self.client.inner.router
    }

    fn mark_down(&self) {
        self.probe_at.lock().get_or_insert_with(|| Instant::now() + PROBE_INTERVAL);
    }

    fn is_down(&self) -> bool {
        self.probe_at.lock().is_some()
    }

    /// Starts a probe if the region is down and one is due.
    fn probe(self: &Arc<Self>, namespace: &Arc<str>) {
        let now = Instant::now();
        match &mut *self.probe_at.lock() {
            Some(at) if *at <= now => *at = now + PROBE_INTERVAL,
            Some(_) | None => return,
        }
        let (member, namespace) = (self.clone(), namespace.clone());
        tokio::spawn(async move {
            // Unlike the topology, a namespace cannot be read without a quorum.
            if let Ok(Ok(_)) = timeout_at(now + PROBE_INTERVAL, member.read(&namespace)).await {
                *member.probe_at.lock() = None;
            }
        });
    }

    /// The namespace as this region knows it.
    async fn read(&self, namespace: &str) -> Result<v1::Namespace> {
        self.router().reach().await?;
        self.client.admin().get_namespace(namespace).await
    }
}

impl Regions {
    /// Validates the endpoints, and waits until one region has answered.
    pub(crate) async fn connect(config: &ClientConfig) -> Result<Self> {
        let cluster_id = Arc::default();
        let mut members = Vec::new();
        for region in &config.regions {
            let (name, endpoints) = (region.name.clone(), region.endpoints.clone());
            let config = ClientConfig { endpoints, regions: Vec::new(), ..config.clone() };
            let config = Arc::new(config.checked()?);
            let expected = Expected { region: name.clone(), cluster_id: Arc::clone(&cluster_id) };
            let router = Arc::new(Router::new(config.clone())?.expecting(expected));
            let client = Client::new(config, router, None);
            members.push(Arc::new(Member { name, client, probe_at: Mutex::default() }));
        }
        let regions = Self { members, policies: Policies::default(), detours: Detours::default() };
        regions.discover(Instant::now() + config.deadline).await?;
        Ok(regions)
    }

    async fn discover(&self, until: Instant) -> Result<()> {
        let mut calls = FuturesUnordered::new();
        for member in &self.members {
            calls.push(async move { (member, member.router().discover(until).await) });
        }
        let (mut linger_until, mut failure) = (None, None::<Error>);
        loop {
            let next = match linger_until {
                Some(until) => timeout_at(until, calls.next()).await.ok().flatten(),
                None => calls.next().await,
            };
            let Some((member, result)) = next else { break };
            match result.map_err(|error| error.in_region(&member.name)) {
                Ok(()) => linger_until = linger_until.or(Some(Instant::now() + CONNECT_LINGER)),
                Err(error @ Error::Invalid { .. }) => return Err(error),
                Err(error) => {
                    member.mark_down();
                    failure = Some(match failure {
                        Some(earlier) => earlier.with_note(&error.to_string()),
                        None => error,
                    });
                }
            }
        }
        failure.filter(|_| linger_until.is_none()).map_or(Ok(()), Err)
    }

    /// The router of the first region.
    pub(crate) fn first_router(&self) -> Arc<Router> {
        self.members[0].router().clone()
    }

    pub(crate) fn shard_count(&self) -> Option<u16> {
        self.members.iter().map(|member| member.router().shard_count()).max()
    }

    fn names(&self) -> Vec<&str> {
        self.members.iter().map(|member| member.name.as_str()).collect()
    }

    /// The conflict rule of a namespace.
    pub(crate) async fn rule(&self, namespace: &str, until: Instant) -> Result<v1::Rule> {
        Ok(self.refresh(namespace, None, until).await?.rule)
    }

    /// The id of a namespace.
    pub(crate) async fn id(&self, namespace: &str, until: Instant) -> Result<u32> {
        Ok(self.refresh(namespace, None, until).await?.id)
    }

    /// For each key, the region that is asked first for its latest value, and its leader there.
    pub(crate) async fn leaders(
        self: &Arc<Self>,
        namespace: &Arc<str>,
        keys: &[bytes::Bytes],
        until: Instant,
    ) -> Result<Vec<(usize, Option<Arc<str>>)>> {
        let (placement, names) = (self.placement(namespace, until).await?, self.names());
        let leader = |key: &bytes::Bytes| {
            let candidates = placement.candidates(&names, &Purpose::Latest(key.clone()));
            let index = candidates.first().copied().unwrap_or_default();
            (index, self.members[index].router().leader_of(key))
        };
        Ok(keys.iter().map(leader).collect())
    }

    /// For each key, the region that is asked first for any value, and a host there.
    pub(crate) async fn hosts(
        self: &Arc<Self>,
        namespace: &Arc<str>,
        keys: &[bytes::Bytes],
        until: Instant,
    ) -> Result<Vec<(usize, Option<Arc<str>>)>> {
        let placement = self.placement(namespace, until).await?;
        let index = placement.candidates(&self.names(), &Purpose::Read).first().map_or(0, |it| *it);
        Ok(self.members[index].router().hosts_of(keys).into_iter().map(|it| (index, it)).collect())
    }

    /// The client for the locks of a namespace: always that of the first region, so that clients with
    /// the same list agree whatever they know about policies and outages.
    pub(crate) async fn for_locks(&self, namespace: &str, until: Instant) -> Result<Client> {
        let (placement, first) = (self.refresh(namespace, None, until).await?, &self.members[0]);
        if !placement.is_held_by(&first.name) {
            let error = placement.not_holder(namespace, &[&first.name]);
            return Err(error.with_note("locks are taken only in the first region of the list"));
        }
        first.router().discover(until).await.map_err(|error| error.in_region(&first.name))?;
        Ok(first.client.clone())
    }
}

impl Client {
    /// Returns a namespace, and creates it if it is missing. If it exists, one region is enough, so a program that calls
    /// this at its start also starts while the catalog's home is down.
    ///
    /// # Errors
    /// As [`create_namespace`](crate::Admin::create_namespace). The reason is `NAMESPACE_EXISTS` if it has another rule.
    pub async fn ensure_namespace(&self, name: &str, rule: v1::Rule) -> Result<Keyspace> {
        let regions = self.inner.regions.as_ref();
        let read = async || match regions {
            Some(regions) => regions.rule(name, Instant::now() + self.deadline(None)).await,
            None => Ok(self.admin().get_namespace(name).await?.rule()),
        };
        let found = match read().await {
            Err(Error::NotFound { .. }) => {
                let mut members = regions.iter().flat_map(|regions| &regions.members);
                let client = members.find(|it| !it.is_down()).map_or(self, |it| &it.client);
                match client.admin().create_namespace(name, rule).await {
                    Err(error) if error.reason() == Some("NAMESPACE_EXISTS") => read().await?,
                    created => created?.rule(),
                }
            }
            found => found?,
        };
        if found != rule {
            let (found, rule) = (found.as_str_name(), rule.as_str_name());
            let text = format!("namespace `{name}` exists with {found}, not {rule}");
            return Err(Error::refused("NAMESPACE_EXISTS", text));
        }
        Ok(self.namespace(name))
    }

    /// Returns a client that uses only one of the regions in [`ClientConfig::regions`], and shares
    /// the connections of this one.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the region is not in the list; otherwise as [`connect`](Self::connect).
    pub async fn region(&self, name: &str) -> Result<Self> {
        let mut members = self.inner.regions.iter().flat_map(|regions| &regions.members);
        let member = members.find(|member| member.name == name).ok_or_else(|| {
            Error::invalid(format!("region `{name}` is not in `ClientConfig::regions`"))
        })?;
        if member.router().generation() == 0 {
            member.router().discover(Instant::now() + self.deadline(None)).await?;
        }
        Ok(member.client.clone())
    }
}

/// For a call to any node of the region that must end by `until`.
fn plan(until: Instant) -> Plan {
    Plan::idempotent(Target::AnyNode, until.saturating_duration_since(Instant::now()))
}
