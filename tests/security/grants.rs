//! Random requests of users with random grants. No response has a key that the grants do not cover,
//! and a request is refused only if it asks for such a key.
//!
//! `TOMBOLO_SEED` repeats a run.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tombolo_client::{
    Client,
    proto::{self, Grant, Verb, watch_event::Body, watch_request::Start},
};
use tombolo_core::element::prefix_end;
use tombolo_proto::v1::{
    conflict_service_client::ConflictServiceClient, kv_service_client::KvServiceClient,
    watch_service_client::WatchServiceClient,
};
use tombolo_service::reason::Reason;
use tombolo_testing::{Cluster, channel, create_user, grant, seed, with_token};
use tonic::{Response, Status, transport::Channel};

use crate::security::access::{connect, protect};

const USERS: u64 = 16;
const REQUESTS_PER_USER: u64 = 40;
const CONCURRENT_REQUESTS: usize = 8;
const NAMESPACES: [(&str, proto::Rule); 3] =
    [("plain", proto::Rule::Lww), ("notes", proto::Rule::Siblings), ("tags", proto::Rule::Set)];
/// The first and last bytes, and those with which the stored keys of elements separate their parts.
const BYTES: [u8; 5] = [0, 1, b'a', b'b', 0xff];

/// All keys of one or two of [`BYTES`].
fn all_keys() -> Vec<Bytes> {
    let one = BYTES.map(|byte| vec![byte]);
    let two = BYTES.iter().flat_map(|&first| BYTES.map(|second| vec![first, second]));
    one.into_iter().chain(two).map(Bytes::from).collect()
}

/// Writes all keys, with conflicts where the rule of the namespace allows them.
async fn fill(client: &Client, keys: &[Bytes]) {
    for (name, rule) in NAMESPACES {
        client.admin().create_namespace(name, rule).await.expect("created");
        let namespace = client.namespace(name);
        for key in keys {
            if rule == proto::Rule::Set {
                let elements = BYTES.map(|byte| vec![byte]);
                let insert = tombolo_client::Operations::new().insert_all(elements);
                namespace.mutate(key.clone(), insert).await.expect("inserted");
                continue;
            }
            let context = namespace.get(key.clone()).await.expect("read").context;
            for value in ["1", "2"] {
                namespace.put(key.clone(), value).context(&context).await.expect("written");
            }
        }
    }
}

/// What a user may read, by the definition of grants.
struct Readable<'a>(&'a [Grant]);

impl Readable<'_> {
    fn prefixes<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Bytes> {
        let is_for = move |grant: &&Grant| {
            grant.verb() == Verb::Read && ["*", namespace].contains(&&*grant.namespace)
        };
        self.0.iter().filter(is_for).map(|grant| &grant.key_prefix)
    }

    fn has_key(&self, namespace: &str, key: &[u8]) -> bool {
        self.prefixes(namespace).any(|prefix| key.starts_with(prefix))
    }

    /// The first missing key of a range is its start, or the first key after those with some prefix.
    fn has_range(&self, namespace: &str, start: &Bytes, end: Option<&Bytes>) -> bool {
        let after = self.prefixes(namespace).filter_map(|prefix| prefix_end(prefix));
        let mut candidates = after.map(Bytes::from).chain([start.clone()]);
        candidates.all(|key| {
            let is_inside = *start <= key && end.is_none_or(|end| key < *end);
            !is_inside || self.has_key(namespace, &key)
        })
    }
}

#[derive(Clone, Debug)]
enum Asked {
    Get(Bytes),
    BatchGet(Vec<Bytes>),
    /// With a prefix, a start and an end.
    Scan([Bytes; 3]),
    Watch([Bytes; 3]),
    Conflicts(Bytes),
    OpenConflicts(Bytes),
}

impl Asked {
    fn random(rng: &mut StdRng, keys: &[Bytes]) -> Self {
        // A third of the bounds is missing.
        let mut bound = || {
            if rng.random_ratio(1, 3) {
                Bytes::new()
            } else {
                keys.choose(rng).expect("not empty").clone()
            }
        };
        let bounds = [bound(), bound(), bound()];
        let key = keys.choose(rng).expect("not empty").clone();
        match rng.random_range(0..6) {
            0 => Self::Get(key),
            1 => Self::BatchGet(
                (0..=rng.random_range(0..3))
                    .map(|_| keys.choose(rng).expect("not empty").clone())
                    .collect(),
            ),
            2 => Self::Scan(bounds),
            // An empty range would be invalid.
            3 if bounds[1] < bounds[2] => {
                Self::Watch([Bytes::new(), bounds[1].clone(), bounds[2].clone()])
            }
            3 => Self::Watch([bounds[0].clone(), Bytes::new(), Bytes::new()]),
            4 => Self::Conflicts(bounds[0].clone()),
            _ => Self::OpenConflicts(bounds[0].clone()),
        }
    }

    fn name(&self) -> String {
        format!("{self:?}").split('(').next().unwrap_or_default().to_owned()
    }

    /// Whether the user may read everything that is asked for.
    fn is_allowed(&self, namespace: &str, readable: &Readable<'_>) -> bool {
        let has_range = |prefix: &Bytes, start: &Bytes, end: &Bytes| {
            let prefix_end = prefix_end(prefix).map(Bytes::from);
            let ends = prefix_end.into_iter().chain(Some(end.clone()).filter(|it| !it.is_empty()));
            readable.has_range(namespace, start.max(prefix), ends.min().as_ref())
        };
        // Without any grant, not even the namespace exists.
        readable.prefixes(namespace).next().is_some()
            && match self {
                Self::Get(key) => readable.has_key(namespace, key),
                Self::BatchGet(keys) => keys.iter().all(|key| readable.has_key(namespace, key)),
                Self::Scan([prefix, start, end]) | Self::Watch([prefix, start, end]) => {
                    has_range(prefix, start, end)
                }
                Self::Conflicts(prefix) | Self::OpenConflicts(prefix) => {
                    has_range(prefix, &Bytes::new(), &Bytes::new())
                }
            }
    }

    /// Sends the request, and returns the keys in the response.
    async fn send(&self, to: &Channel, token: &str, namespace: &str) -> Result<Vec<Bytes>, Status> {
        let mut kv = KvServiceClient::new(to.clone());
        let mut conflicts = ConflictServiceClient::new(to.clone());
        let namespace = namespace.to_owned();
        match self.clone() {
            Self::Get(key) => {
                let request =
                    proto::GetRequest { namespace, key: key.clone(), ..Default::default() };
                kv.get(with_token(request, token)).await.map(|_| vec![key])
            }
            Self::BatchGet(keys) => {
                let request = proto::BatchGetRequest { namespace, keys, ..Default::default() };
                let response = kv.batch_get(with_token(request, token)).await?.into_inner();
                Ok(response.results.into_iter().map(|result| result.key).collect())
            }
            Self::Scan([prefix, start_key, end_key]) => {
                let request = proto::ScanRequest {
                    namespace,
                    prefix,
                    start_key,
                    end_key,
                    ..Default::default()
                };
                let mut pages = kv.scan(with_token(request, token)).await?.into_inner();
                let mut keys = Vec::new();
                while let Some(page) = pages.message().await? {
                    keys.extend(page.results.into_iter().map(|result| result.key));
                }
                Ok(keys)
            }
            Self::Watch([prefix, start_key, end_key]) => {
                let request = proto::WatchRequest {
                    namespace,
                    prefix,
                    start_key,
                    end_key,
                    start: Some(Start::Snapshot(proto::Snapshot {})),
                    ..Default::default()
                };
                watched_keys(to, with_token(request, token)).await
            }
            Self::Conflicts(key_prefix) => {
                let request =
                    proto::ListConflictsRequest { namespace, key_prefix, ..Default::default() };
                let page = conflicts.list_conflicts(with_token(request, token)).await;
                let page = page.map(Response::into_inner)?;
                Ok(page.conflicts.into_iter().map(|conflict| conflict.key).collect())
            }
            Self::OpenConflicts(key_prefix) => {
                let request =
                    proto::ListOpenConflictsRequest { namespace, key_prefix, ..Default::default() };
                let page = conflicts.list_open_conflicts(with_token(request, token)).await;
                let page = page.map(Response::into_inner)?;
                Ok(page.conflicts.into_iter().map(|conflict| conflict.key).collect())
            }
        }
    }
}

/// The keys in the snapshot of a watch.
async fn watched_keys(
    to: &Channel,
    request: tonic::Request<proto::WatchRequest>,
) -> Result<Vec<Bytes>, Status> {
    let mut responses = WatchServiceClient::new(to.clone()).watch(request).await?.into_inner();
    let mut keys = Vec::new();
    while let Some(response) = responses.message().await? {
        for event in response.events {
            match event.body {
                Some(Body::SnapshotEntry(entry)) => keys.push(entry.key),
                Some(Body::SnapshotDone(done)) if done.shards_left == 0 => return Ok(keys),
                _ => {}
            }
        }
    }
    panic!("the watch ended without an error");
}

fn random_grant(rng: &mut StdRng, keys: &[Bytes]) -> Grant {
    // A write allows no reading.
    let verb = *[Verb::Read, Verb::Read, Verb::Read, Verb::Write].choose(rng).expect("not empty");
    let namespace = *["plain", "notes", "tags", "*"].choose(rng).expect("not empty");
    let key_prefix = if rng.random_ratio(1, 8) {
        Bytes::new()
    } else {
        keys.choose(rng).expect("not empty").clone()
    };
    Grant { key_prefix, ..grant(verb, namespace, "") }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_have_only_granted_keys_and_refused_requests_ask_for_others() {
    let mut rng = StdRng::seed_from_u64(seed());
    let keys = all_keys();
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let client = cluster.client("us").await;
    fill(&client, &keys).await;
    let (_, boss) = create_user(&client, "boss", vec![grant(Verb::Admin, "", "")]).await;
    protect(&mut cluster).await;
    let boss = connect(&cluster, "us", &boss).await;
    let channel = channel(&cluster.nodes[0]).await;

    // By kind of request: how many were allowed and refused, and the number of keys in responses.
    let mut counts: BTreeMap<String, [usize; 3]> = BTreeMap::new();
    for user in 0..4 * USERS {
        // With a few seeds, the first users may not read any conflict.
        if USERS <= user && counts.values().flatten().all(|count| *count > 0) {
            break;
        }
        let grants: Vec<Grant> =
            (0..=rng.random_range(0..8)).map(|_| random_grant(&mut rng, &keys)).collect();
        let (_, token) = create_user(&boss, &format!("user-{user}"), grants.clone()).await;
        let readable = Readable(&grants);
        let (channel, token) = (&channel, &token);
        let requests = (0..REQUESTS_PER_USER).map(|_| {
            let (namespace, _) = *NAMESPACES.choose(&mut rng).expect("not empty");
            let asked = Asked::random(&mut rng, &keys);
            async move {
                let response = asked.send(channel, token, namespace).await;
                (namespace, asked, response)
            }
        });
        let responses: Vec<_> =
            stream::iter(requests).buffered(CONCURRENT_REQUESTS).collect().await;
        for (namespace, asked, response) in responses {
            let context = || format!("{asked:?} in {namespace} with {grants:?}");
            let count = counts.entry(asked.name()).or_default();
            match response {
                Ok(found) => {
                    let foreign = found.iter().find(|key| !readable.has_key(namespace, key));
                    assert_eq!(foreign, None, "{}", context());
                    assert!(asked.is_allowed(namespace, &readable), "{}", context());
                    count[0] += 1;
                    count[2] += found.len();
                }
                Err(status) => {
                    assert_eq!(Reason::of(&status), Some(Reason::PermissionDenied), "{status:?}");
                    assert!(!asked.is_allowed(namespace, &readable), "{}", context());
                    count[1] += 1;
                }
            }
        }
    }
    println!("{counts:?}");
    assert_eq!(counts.len(), 6);
    assert!(counts.values().flatten().all(|count| *count > 0), "{counts:?}");
    cluster.stop().await;
}
