//! With TLS and access control: routes allow what their RPCs allow, and are in the audit log like them.

use std::collections::BTreeSet;

use prost_reflect::{DynamicMessage, MethodDescriptor};
use serde_json::{Value, json};
use tombolo_net::{ChannelConfig, Principal, TlsFiles};
use tombolo_testing::{
    Certificates, Cluster, security_to, wait_until, with_cluster_key, with_token, world::reason,
};
use tonic::{client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

use super::{Http, Reply, encoded, streams::Stream, text};

/// An operation of the OpenAPI document.
pub(super) struct Operation {
    pub(super) method: String,
    template: String,
    /// Whether it is the route of `Mutate` that takes a merge patch.
    is_patch: bool,
    pub(super) rpc: MethodDescriptor,
}

pub(super) fn operations() -> Vec<Operation> {
    let document: Value = serde_json::from_str(&tombolo_http::openapi_document()).unwrap();
    let mut operations = Vec::new();
    for (template, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let mut rpcs =
                tombolo_json::descriptors().services().flat_map(|it| Vec::from_iter(it.methods()));
            let is_patch = operation["operationId"] == "Patch";
            let name = match text(&operation["operationId"]) {
                "Patch" => "Mutate",
                "TouchKeyInBody" => "Touch",
                name => name,
            };
            let rpc = rpcs.find(|rpc| rpc.name() == name).unwrap();
            operations.push(Operation {
                method: method.to_uppercase(),
                template: template.clone(),
                is_patch,
                rpc,
            });
        }
    }
    assert_eq!(operations.len(), tombolo_proto::v1::RPC_PATHS.len() + 2);
    operations
}

impl Operation {
    /// The values of its parameters. Except for the namespace and the shard, they name nothing.
    fn arguments<'a>(&self, key: &'a str) -> Vec<(&'static str, &'a str)> {
        let all = [
            ("namespace", "default"),
            ("key", key),
            ("shard", "0"),
            ("name", "nothing"),
            ("id", "nothing"),
            ("hash", "nothing"),
            ("peerRegion", "nothing"),
            ("nodeId", "9"),
        ];
        all.into_iter().filter(|(name, _)| self.template.contains(&format!("{{{name}}}"))).collect()
    }

    pub(super) fn path(&self, key: &str) -> String {
        let fill =
            |path: String, (name, value)| path.replace(&format!("{{{name}}}"), &encoded(value));
        self.arguments(key).into_iter().fold(self.template.clone(), fill)
    }

    /// The reason of the error; empty if the call succeeds.
    async fn over_http(&self, http: &Http, key: &str) -> String {
        let kind = if self.is_patch { "application/merge-patch+json" } else { "application/json" };
        let response =
            http.with("content-type", kind).open(&self.method, &self.path(key), "").await;
        if response.status() == 200 {
            return String::new();
        }
        text(&Reply::read(response).await.json()["reason"]).replace("KEY_ABSENT", "")
    }

    async fn over_grpc(&self, channel: &Channel, token: Option<&str>, key: &str) -> String {
        let mut message = DynamicMessage::new(self.rpc.input());
        for (name, value) in self.arguments(key) {
            let field = match self.rpc.name() {
                "UpdateNamespace" => "namespace.name",
                "SummarizeNamespace" => "namespace",
                _ => name,
            };
            tombolo_json::assign_text(&mut message, field, value.as_bytes()).unwrap();
        }
        if self.rpc.name() == "Put" {
            tombolo_json::assign_text(&mut message, "value.data", b"").unwrap();
        }
        if self.is_patch {
            tombolo_json::merge(&mut message, br#"{"operations": [{"mergePatch": ""}]}"#).unwrap();
        }
        let request = match token {
            Some(token) => with_token(message, token),
            None => tonic::Request::new(message),
        };
        let path = format!("/{}/{}", self.rpc.parent_service().full_name(), self.rpc.name());
        let mut grpc = Grpc::new(channel.clone());
        grpc.ready().await.unwrap();
        let codec = ProstCodec::<DynamicMessage, ()>::default();
        let result = grpc.server_streaming(request, path.parse().unwrap(), codec).await;
        result.err().map(|status| reason(&status)).unwrap_or_default()
    }
}

/// One region with TLS, whose administrator is the user `admin`.
struct Protected {
    cluster: Cluster,
    certificates: Certificates,
}

impl Protected {
    async fn start(nodes: usize) -> Self {
        let certificates = Certificates::without_intermediates();
        let cluster = Cluster::start_configured(&[("us", nodes)], 1, |config| {
            certificates.protect(config);
            with_cluster_key(config);
            config.audit.data_namespaces = vec!["default".to_owned()];
        })
        .await;
        Self { cluster, certificates }
    }

    /// A caller of a node, with the certificate of `owner`.
    fn caller(&self, node: usize, owner: Option<Principal>) -> Http {
        let certificates = &self.certificates;
        let files = match owner {
            Some(owner) => certificates.issue(&certificates.root, &owner),
            None => TlsFiles { ca: certificates.path("ca"), identity: None },
        };
        Http { security: security_to("us", files), ..Http::to(&self.cluster.nodes[node]) }
    }

    /// Creates a user with these grants, and returns the reply with a token.
    async fn create_user(&self, name: &str, grants: Value) -> Value {
        let admin = self.caller(0, Some(user("admin")));
        admin.post("/v1/roles", json!({ "name": name, "grants": grants })).await.ok();
        admin.post("/v1/users", json!({ "name": name, "roles": [name] })).await.ok();
        admin.post("/v1/tokens", json!({ "owner": name })).await.ok()
    }
}

fn user(name: &str) -> Principal {
    Principal::User(name.to_owned())
}

fn bearer(http: &Http, secret: &str) -> Http {
    http.with("authorization", format!("Bearer {secret}"))
}

fn app_grant(verb: &str) -> Value {
    json!({ "verb": verb, "namespace": "default", "keyPrefix": "app/" })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_opens_under_the_name_in_the_certificates() {
    let region = Protected::start(1).await;
    let browser = region.caller(0, None);
    for (name, status) in [("us", 200), ("eu", 403)] {
        let host = format!("{name}.{}:7104", tombolo_testing::DOMAIN);
        assert_eq!(browser.with("host", host).get("/console/").await.status, status, "{name}");
    }
    region.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_allows_exactly_what_its_rpc_allows() {
    let region = Protected::start(1).await;
    let mut callers = vec![(None, None), (None, Some("tbl1_damaged".to_owned()))];
    for (name, grants) in [
        ("guest", json!([])),
        ("reader", json!([app_grant("read")])),
        ("writer", json!([app_grant("write")])),
        ("all-reader", json!([{ "verb": "read", "namespace": "*" }])),
        ("observer", json!([{ "verb": "observe" }])),
        ("operator", json!([{ "verb": "operate" }])),
    ] {
        callers
            .push((None, Some(text(&region.create_user(name, grants).await["secret"]).to_owned())));
    }
    // A token counts instead of the certificate.
    callers.push((Some(user("admin")), callers[2].1.clone()));
    callers.extend(["writer", "unknown", "admin"].map(|name| (Some(user(name)), None)));

    let (operations, mut outcomes) = (operations(), BTreeSet::new());
    for (number, (owner, token)) in callers.into_iter().enumerate() {
        let is_admin = owner == Some(user("admin")) && token.is_none();
        let mut http = region.caller(0, owner);
        let address = &region.cluster.nodes[0].config.listen.client;
        let channel = ChannelConfig::default().open(address, &http.security).unwrap();
        if let Some(token) = &token {
            http = bearer(&http, token);
        }
        for operation in &operations {
            let keys = if operation.template.contains("{key}") { 2 } else { 1 };
            for key in &["app/k", "other"][..keys] {
                let over_grpc = operation.over_grpc(&channel, token.as_deref(), key).await;
                let over_http = operation.over_http(&http, key).await;
                let name = operation.rpc.name();
                assert_eq!(over_http, over_grpc, "{name} of {key} by caller {number}");
                assert!(number > 1 || over_http == "UNAUTHENTICATED", "{name}");
                assert!(
                    !is_admin || !["UNAUTHENTICATED", "PERMISSION_DENIED"].contains(&&*over_http)
                );
                outcomes.insert(over_http);
            }
        }
    }
    assert!(outcomes.contains("") && outcomes.contains("PERMISSION_DENIED"));

    let stranger = region.caller(0, None);
    // Its body is not even read.
    let refused = stranger.send("POST", "/v1/kv/default:commit", "not JSON").await;
    refused.failed(401, "UNAUTHENTICATED");
    assert_eq!(refused.header("www-authenticate"), "Bearer");
    for path in ["/console/", "/v1/openapi.json", "/readyz"] {
        assert_eq!(stranger.get(path).await.status, 200);
    }
    assert_eq!(stranger.get("/metrics").await.status, 401);
    // Only on the client port does a node name the caller of a request.
    let node = region.caller(0, Some(Principal::Node { region: "us".to_owned(), id: 1 }));
    for http in [stranger, node] {
        http.with("x-tombolo-caller", "admin admin")
            .get("/v1/users")
            .await
            .failed(401, "UNAUTHENTICATED");
    }
    region.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_caller_is_known_to_the_leader_to_streams_and_to_the_audit_log() {
    let mut region = Protected::start(2).await;
    let token = region.create_user("app", json!([app_grant("read"), app_grant("write")])).await;
    let (id, secret) = (text(&token["token"]["id"]), text(&token["secret"]));
    let apps = [0, 1].map(|node| bearer(&region.caller(node, None), secret));
    // One of the nodes forwards them.
    for app in &apps {
        wait_until("the node has the token", async || app.get("/v1/cluster").await.status == 200)
            .await;
        app.put("/v1/kv/default/app/hidden-key", "hidden-value").await.ok();
        app.put("/v1/kv/default/hidden-key", "hidden-value").await.failed(403, "PERMISSION_DENIED");
    }
    let mut watch = Stream::open(&apps[0], "/v1/watch/default?prefix=app/&snapshot").await;
    watch.find("snapshotDone").await;
    let admin = region.caller(0, Some(user("admin")));
    admin.post(&format!("/v1/tokens/{id}:revoke"), json!({})).await.ok();
    watch.ends_with("UNAUTHENTICATED").await;
    region.caller(0, None).get("/v1/nodes").await.failed(401, "UNAUTHENTICATED");

    let node = &mut region.cluster.nodes[0];
    node.stop().await;
    let mut events = Vec::new();
    tombolo_audit::read(&node.config.data_dir.join("audit"), |line| events.push(line.event))
        .unwrap();
    let credential = format!("token:{id}");
    for expected in [
        ("user:app", &*credential, "Put", "OK"),
        ("user:app", &*credential, "Put", "PERMISSION_DENIED"),
        ("user:admin", "certificate", "RevokeToken", "STARTED"),
        ("user:admin", "certificate", "RevokeToken", "OK"),
        ("", "", "ListNodes", "UNAUTHENTICATED"),
    ] {
        let found = events
            .iter()
            .find(|it| (&*it.caller, &*it.credential, &*it.method, &*it.outcome) == expected);
        let event = found.unwrap_or_else(|| panic!("{expected:?} is not in {events:#?}"));
        assert!(event.address.starts_with("127."));
        assert!(event.method != "RevokeToken" || event.target.contains(id));
    }
    let log = format!("{events:?}");
    assert!(!log.contains(secret) && !log.contains("hidden"), "{log}");
    region.cluster.stop().await;
}
