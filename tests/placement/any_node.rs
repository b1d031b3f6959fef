//! Every RPC and route, on a node that has only the catalog, with TLS and grants.

mod call;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::{Value, json};
use tombolo_client::proto::{Rule, Verb};
use tombolo_core::ShardId;
use tombolo_net::ChannelConfig;
use tombolo_testing::{
    Certificates, Cluster, SplitStep, TestNode, create_user, free_address, grant, in_time, values,
    wait_for_namespace, wait_until, wait_until_equal, with_cluster_key, with_links_paused,
};

use self::call::{Transport, route_of, routes};
use crate::api::http::client::{Http, text};

/// Positions in a Raft log, which grows in the background.
const VOLATILE: [&str; 2] = ["revision", "appliedIndex"];
/// The time in which the work in the background must end.
const BACKGROUND_TIME: Duration = Duration::from_secs(3);
/// What a user with grants for other keys of all namespaces may call.
const OPEN: [&str; 8] = [
    "AwaitReplication",
    "GetAttachment",
    "GetCluster",
    "GetNamespace",
    "JoinSessions",
    "ListHotKeys",
    "ListNamespaceSizes",
    "ListNamespaces",
];

/// A line of `any_node/cases.txt`.
struct Case {
    rpc: String,
    mode: String,
    request: String,
    expected: String,
}

fn cases() -> Vec<Case> {
    let parse = |line: &str| {
        let (rpc, rest) = line.split_once(' ')?;
        let (mode, rest) = rest.split_once(' ')?;
        let (request, expected) = rest.split_once(" => ")?;
        let [rpc, mode, request, expected] = [rpc, mode, request, expected].map(str::to_owned);
        Some(Case { rpc, mode, request, expected })
    };
    let file = std::fs::read_to_string("tests/placement/any_node/cases.txt").unwrap();
    let lines = file.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| parse(line).expect(line)).collect()
}

/// One node and protocol.
struct Way {
    admin: Transport,
    stranger: Transport,
    variables: BTreeMap<String, String>,
}

impl Way {
    fn new(certificates: &Certificates, node: &TestNode, is_http: bool) -> Self {
        let [admin, stranger] = ["admin", "stranger"].map(|user| {
            let (security, address) =
                (certificates.security_of("us", user), &node.config.listen.client);
            match is_http {
                true => Transport::Http(Http { security, ..Http::to(node) }),
                false => {
                    Transport::Grpc(ChannelConfig::default().open(address, &security).unwrap())
                }
            }
        });
        Self { admin, stranger, variables: BTreeMap::new() }
    }

    fn expand(&self, text: &str) -> String {
        let mut parts = text.split('$');
        let start = parts.next().unwrap().to_owned();
        parts.fold(start, |all, part| {
            let (name, rest) = part.split_at(part.find(|it: char| !it.is_alphabetic()).unwrap());
            all + self.variables.get(name).map_or("unset", String::as_str) + rest
        })
    }

    async fn ask(&self, case: &Case, request: &str) -> Value {
        in_time(&case.rpc, self.admin.call(&case.rpc, request)).await
    }

    /// Returns the administrator's reply, if it is as expected and the other user is refused.
    async fn run(&mut self, case: &Case) -> Result<Value, String> {
        let request = self.expand(&case.request);
        let expected: Value = serde_json::from_str(&self.expand(&case.expected)).unwrap();
        let other = in_time(&case.rpc, self.stranger.call(&case.rpc, &request)).await;
        let mut reply = self.ask(case, &request).await;
        if reply["reason"] != expected["reason"] || !self.matches(&reply, &expected) {
            return Err(format!("the reply is {reply}"));
        }
        // Others' conflicts look like unknown ones, and only a holder checks keys.
        let refusals = ["PERMISSION_DENIED", "CONFLICT_NOT_FOUND", "NOT_HOLDER"];
        let is_refused = refusals.iter().any(|it| other["reason"] == *it)
            || other["replies"][0]["failed"]["code"] == tonic::Code::PermissionDenied as i32;
        if is_refused == OPEN.contains(&&*case.rpc) {
            return Err(format!("a user without a grant gets {other}"));
        }
        remove_volatile(&mut reply);
        Ok(reply)
    }

    fn matches(&mut self, found: &Value, expected: &Value) -> bool {
        match (found, expected) {
            (Value::Object(_), Value::Object(fields)) => {
                fields.iter().all(|(name, it)| self.matches(&found[name], it))
            }
            (Value::Array(found), Value::Array(all)) => {
                found.len() == all.len() && found.iter().zip(all).all(|it| self.matches(it.0, it.1))
            }
            (Value::Array(found), length) => *length == found.len(),
            (Value::String(found), Value::String(name)) if name.starts_with('>') => {
                self.variables.insert(name[1..].to_owned(), found.clone());
                !found.is_empty()
            }
            _ => found == expected,
        }
    }
}

fn remove_volatile(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !VOLATILE.contains(&name.as_str()));
            fields.values_mut().for_each(remove_volatile);
        }
        Value::Array(values) => values.iter_mut().for_each(remove_volatile),
        _ => {}
    }
}

async fn run(ways: &mut [Way], case: &Case) -> Result<(), String> {
    let mut replies = Vec::new();
    for (number, way) in ways.iter_mut().enumerate() {
        replies.push(way.run(case).await.map_err(|problem| format!("in way {number}, {problem}")));
    }
    let replies = replies.into_iter().collect::<Result<Vec<_>, _>>()?;
    match replies.iter().find(|it| case.mode != "each" && **it != replies[0]) {
        Some(other) => Err(format!("the replies differ:\n{}\n{other}", replies[0])),
        None => Ok(()),
    }
}

/// How the cluster has got its four shards.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Layout {
    Founded,
    /// Two shards have split, among them the catalog's.
    Split,
    /// The first of three shards has split, and the roster does not have its children yet.
    Splitting,
}

/// Two hosts in `us`, one in `eu`, and the last node, which has and leads only the catalog of `us`.
async fn start(certificates: &Certificates, layout: Layout) -> Cluster {
    let founding = match layout {
        Layout::Founded => 4,
        Layout::Split => 2,
        Layout::Splitting => 3,
    };
    let mut cluster = Cluster::start_configured(&[("us", 2), ("eu", 1)], founding, |config| {
        certificates.protect(config);
        with_cluster_key(config);
        config.raft.balance = false;
        config.audit.data_namespaces = vec!["default".to_owned()];
    })
    .await;
    cluster.wait_in("us", "it is placed", async || cluster.roster("us").is_placed()).await;
    if layout == Layout::Split {
        cluster.split(4).await;
    }
    let admin = Way::new(certificates, &cluster.nodes[0], false).admin;
    assert_eq!(admin.call("UpdatePlacement", r#"{"paused":true}"#).await, json!({}));
    let last = cluster.join_configured("us", "", |config| certificates.protect(config)).await;
    cluster.wait_ready().await;
    cluster.make_leader_of(cluster.catalog_shard(), last).await;
    if layout == Layout::Splitting {
        for region in ["us", "eu"] {
            cluster.suspend_splits_before(region, Some(SplitStep::Replace));
        }
        cluster.begin_split(6).await;
        for region in ["us", "eu"] {
            cluster.wait_until_suspended(region).await;
        }
    }
    for (index, shard) in remote_shards(&cluster).into_iter().enumerate() {
        cluster.make_leader_of(shard, index % 2).await;
    }
    let shards = cluster.nodes[last].running().shards();
    let knows_all = async || shards.ids().all(|id| shards.status_of(id).is_some());
    cluster.wait_in("us", "the new node knows all leaders", knows_all).await;
    cluster
}

/// The shards that the last node lacks.
fn remote_shards(cluster: &Cluster) -> Vec<ShardId> {
    cluster.shard_ids("us").into_iter().filter(|&it| it != cluster.catalog_shard()).collect()
}

/// Creates the user `stranger`, and conflicts of these keys.
async fn populate(certificates: &Certificates, cluster: &Cluster, keys: &[String]) {
    let us = certificates.client_of(cluster, "us", "admin").await;
    let eu = certificates.client_of(cluster, "eu", "admin").await;
    create_user(&us, "stranger", [Verb::Read, Verb::Write].map(|it| grant(it, "*", "own/")).into())
        .await;
    for (name, rule) in [("carts", Rule::Lww), ("open", Rule::Siblings)] {
        us.admin().create_namespace(name, rule).await.unwrap();
        wait_for_namespace(&eu, name).await;
    }
    with_links_paused(&us, &eu, async || {
        for (client, value) in [(&us, "1"), (&eu, "2")] {
            for (name, key) in keys.iter().flat_map(|key| [("carts", key), ("open", key)]) {
                client.namespace(name).put(key.clone(), value).await.unwrap();
            }
        }
    })
    .await;
    wait_until_equal(&us, &eu, "carts").await;
    let has_conflicts = async || values(&us, "open").await.iter().all(|it| it.1.len() == 2);
    wait_until("us has both values of each key", has_conflicts).await;
}

/// How often a stopped node has recorded a successful call.
fn recorded(node: &TestNode, method: &str) -> usize {
    let mut count = 0;
    tombolo_audit::read(&node.config.data_dir.join("audit"), |line| {
        count += usize::from(line.event.method == method && line.event.outcome == "OK");
    })
    .unwrap();
    count
}

#[test]
fn every_rpc_and_route_has_a_case() {
    let used: BTreeSet<_> = cases().iter().map(|it| route_of(&it.rpc, &it.request)).collect();
    assert_eq!(used, routes().collect());
    let rpcs = tombolo_proto::v1::RPC_PATHS.iter().filter_map(|path| path.rsplit('/').next());
    assert_eq!(used.iter().map(|it| it.2).collect::<BTreeSet<_>>(), rpcs.collect());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_only_the_catalog_answers_and_refuses_like_a_host() {
    run_all_cases(Layout::Founded).await;
}

pub(crate) async fn run_all_cases(layout: Layout) {
    let certificates = Certificates::without_intermediates();
    let mut cluster = start(&certificates, layout).await;
    // No key is the prefix of another one.
    let key =
        |shard: ShardId, letter| cluster.keys_in(shard, &format!("{letter}{shard}-"), 1).remove(0);
    let keys: Vec<_> = cluster
        .shard_ids("us")
        .into_iter()
        .flat_map(|id| ['a', 'b'].map(|it| key(id, it)))
        .collect();
    populate(&certificates, &cluster, &keys).await;
    let mut ways = [(0, false), (3, false), (3, true)]
        .map(|(node, is_http)| Way::new(&certificates, &cluster.nodes[node], is_http));
    let (shards, known) = (remote_shards(&cluster), cluster.nodes[0].running().shards());
    let count = known.wanted_count();
    let cancelled = match layout {
        // A shard is sealed, so the split can only go on.
        Layout::Splitting => r#""reason":"NODE_REFUSED""#.to_owned(),
        Layout::Founded | Layout::Split => format!(r#""previousCount":{count},"count":{count}"#),
    };
    for (number, way) in ways.iter_mut().enumerate() {
        let variables = [
            ("n", number.to_string()),
            ("key", key(shards[number], 'a')),
            ("first", key(shards[0], 'b')),
            ("shard", shards[0].to_string()),
            ("count", count.to_string()),
            ("cancelled", cancelled.clone()),
            ("groups", known.ids().len().to_string()),
            ("keys", json!(keys).to_string()),
            ("module", json!(include_str!("../../examples/merge/longest.wat")).to_string()),
            ("unused", free_address()),
        ];
        way.variables.extend(variables.map(|(name, value)| (name.to_owned(), value)));
    }

    let mut problems = Vec::new();
    for case in cases() {
        if case.mode == "soon" {
            tokio::time::sleep(BACKGROUND_TIME).await;
        }
        let outcome = run(&mut ways, &case).await;
        problems.extend(outcome.err().map(|it| format!("{} {}: {it}", case.rpc, case.request)));
    }
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
    assert_eq!(cluster.nodes[3].replicas(), [cluster.catalog_shard()].into());

    // Conditions are headers, which the host does not get.
    let Transport::Http(http) = &ways[2].admin else { unreachable!() };
    let path = format!("/v1/kv/carts/{}", key(shards[0], 'b'));
    let refusal = http.with("if-none-match", "*").put(&path, "3").await.json();
    assert_eq!(text(&refusal["reason"]), "CONDITION_FAILED");

    // Only the node that a client has called records its reads and writes.
    drop(ways);
    for (index, count) in [(3, 2), (0, 1), (1, 0)] {
        cluster.nodes[index].config.drain.timeout = Duration::from_millis(200);
        cluster.nodes[index].stop().await;
        let counts =
            ["Get", "Delete", "Commit", "Touch"].map(|it| recorded(&cluster.nodes[index], it));
        assert_eq!(counts, [count, count, count, 2 * count]);
    }
    cluster.stop().await;
}
