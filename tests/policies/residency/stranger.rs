//! A mock of the region ap that ignores policies.

use std::{
    pin::Pin,
    time::{SystemTime, UNIX_EPOCH},
};

use futures::{Stream, StreamExt, stream};
use prost::Message as _;
use tombolo_core::{
    Actor, Change, Dot, HybridTime, NamespaceId, RegionId, ShardId, VersionVector,
    branch::Branch,
    level,
    policy::Epoch,
    record::{Content, Delta, Eviction, Sibling},
};
use tombolo_proto::{
    internal::v1::{
        self as link,
        link_service_client::LinkServiceClient,
        link_service_server::{LinkService, LinkServiceServer},
        pull_request, pull_response, repair_request,
    },
    v1 as pb,
};
use tombolo_replication::Decompressor;
use tombolo_testing::{
    TIMEOUT, metric, values, wait_until,
    world::{SHARDS, World, held_by, marker},
};
use tonic::{Code, Request, Response, Status, Streaming, codec::CompressionEncoding};

use super::{NAME, REFUSALS, key_in, put_marker, wait_for_marker};

const AP: Actor = Actor { region: RegionId(3), incarnation: 1 };

fn identity(to: &str) -> Option<link::LinkIdentity> {
    Some(link::LinkIdentity {
        cluster_id: "test".into(),
        from_region: "ap".into(),
        to_region: to.into(),
        from_region_number: AP.region.0.into(),
        shard_count: SHARDS.into(),
        protocol: *tombolo_replication::LINK_PROTOCOLS.end(),
        from_incarnation: AP.incarnation,
        level: level::NEWEST,
        ..Default::default()
    })
}

/// The first change of ap in a namespace, which writes a key of a shard.
fn first_change(namespace: NamespaceId, shard: ShardId, marker: &str) -> pull_response::Body {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    let sibling = Sibling {
        dot: Dot { actor: AP, seq: 1 },
        time: HybridTime::new(now.try_into().unwrap(), 0).unwrap(),
        epoch: Epoch::ZERO,
        request: None,
        content: Content::Value { data: marker.to_owned().into(), expire: None },
    };
    let (key, evicted) = (key_in(shard, marker).into(), Eviction::default());
    let change = Change {
        actor: AP,
        branch: Branch { id: 1, since: 1, follows: 0 },
        first_seq: 1,
        depends_on: VersionVector::new(),
        commit: Vec::new(),
        stamp: None,
        request: None,
        deltas: vec![Delta { key, sibling, supersedes: Vec::new(), evicted }],
    };
    let (namespace, changes) = (namespace.0, vec![change.to_bytes()]);
    pull_response::Body::Changes(link::Changes { namespace, changes, ..Default::default() })
}

/// Answers each pull with a change of the restricted namespace, and then with one of `default`.
struct Pusher {
    restricted: NamespaceId,
    marker: String,
}

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tombolo_proto::handlers]
impl LinkService for Pusher {
    type PullStream = Replies<link::PullResponse>;
    type RepairStream = Replies<link::RepairResponse>;
    type TunnelStream = Replies<link::TunnelFrame>;

    async fn tunnel(
        &self,
        _: Request<Streaming<link::TunnelFrame>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        Err(Status::unimplemented("it only pushes changes"))
    }

    async fn introduce(
        &self,
        _: Request<link::IntroduceRequest>,
    ) -> Result<Response<link::IntroduceResponse>, Status> {
        Err(Status::unimplemented("it only pushes changes"))
    }

    async fn pull(
        &self,
        request: Request<Streaming<link::PullRequest>>,
    ) -> Result<Response<Self::PullStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.and_then(|it| it.body);
        let Some(pull_request::Body::Open(open)) = first else { panic!("{first:?}") };
        let shard = ShardId(open.shard.try_into().unwrap());
        let identity = identity(&open.identity.unwrap().from_region);
        let bodies = [
            pull_response::Body::Opened(link::OpenResponse { identity, ..Default::default() }),
            first_change(self.restricted, shard, &self.marker),
            first_change(NamespaceId::DEFAULT, shard, "pushed"),
        ];
        let replies = stream::iter(bodies.map(|body| Ok(link::PullResponse { body: Some(body) })));
        Ok(Response::new(Box::pin(replies.chain(requests.filter_map(async |_| None)))))
    }

    async fn repair(
        &self,
        _: Request<Streaming<link::RepairRequest>>,
    ) -> Result<Response<Self::RepairStream>, Status> {
        Err(Status::unimplemented("the mock has no data"))
    }
}

/// A peer that is no holder subscribes, repairs and pushes changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_refuse_a_peer_that_is_no_holder() {
    let mut world = World::start().await;
    world.create(NAME, pb::Rule::Lww, held_by(&["eu"])).await;
    let (eu, secret, pushed) = (world.client("eu"), marker(), marker());
    let restricted = NamespaceId(eu.admin().get_namespace(NAME).await.unwrap().id);
    put_marker(&eu, NAME, &secret).await;
    put_marker(&eu, "default", "public").await;
    world.cluster.node("ap").stop().await;
    let refusals = |side: &str, path: &str| format!("{REFUSALS}{{side=\"{side}\",path=\"{path}\"");

    let address = format!("http://{}", world.cluster.node("eu").config.listen.link);
    let mut client = LinkServiceClient::connect(address).await.unwrap();
    let subscribe = |NamespaceId(namespace)| {
        pull_request::Body::Subscribe(link::Subscribe { namespace, ..Default::default() })
    };
    let open =
        pull_request::Body::Open(link::Open { identity: identity("eu"), ..Default::default() });
    let requests = [open, subscribe(restricted), subscribe(NamespaceId::DEFAULT)];
    let requests = stream::iter(requests.map(|body| link::PullRequest { body: Some(body) }));
    let mut replies = client.pull(requests.chain(stream::pending())).await.unwrap().into_inner();
    let (mut has_data, mut has_report) = (false, false);
    let mut decompressor = Decompressor::default();
    let read = async {
        while !(has_data && has_report) {
            let mut body = replies.message().await.unwrap().unwrap().body.unwrap();
            if let pull_response::Body::Part(part) = &body {
                assert!(!part.more, "the messages are small");
                let message = decompressor.decompress(part).unwrap();
                body = link::PullResponse::decode(&message[..]).unwrap().body.unwrap();
            }
            let (namespace, seen) = match body {
                pull_response::Body::Opened(_) => continue,
                other @ (pull_response::Body::Part(_) | pull_response::Body::Confirmations(_)) => {
                    panic!("it was not requested: {other:?}")
                }
                pull_response::Body::Changes(it) => (it.namespace, &mut has_data),
                pull_response::Body::Trimmed(it) => (it.namespace, &mut has_data),
                pull_response::Body::Heartbeat(it) => (it.namespace, &mut has_report),
            };
            assert_eq!(NamespaceId(namespace), NamespaceId::DEFAULT);
            *seen = true;
        }
    };
    tokio::time::timeout(TIMEOUT, read).await.expect("the other namespace flows");

    let open = link::RepairOpen {
        identity: identity("eu"),
        namespace: restricted.0,
        nodes: vec![0; 256 * 8].into(),
        ..Default::default()
    };
    let open = link::RepairRequest { body: Some(repair_request::Body::Open(open)) };
    let mut pages = client.repair(stream::iter([open])).await.unwrap().into_inner();
    assert_eq!(pages.message().await.unwrap_err().code(), Code::Aborted);
    for path in ["changes", "repair"] {
        assert!(metric(world.cluster.node("eu"), &refusals("sender", path)).await >= 1.0, "{path}");
    }

    let address = world.cluster.node("ap").config.listen.link.parse().unwrap();
    let service = LinkServiceServer::new(Pusher { restricted, marker: pushed.clone() })
        .accept_compressed(CompressionEncoding::Zstd);
    let mock = tokio::spawn(tonic::transport::Server::builder().serve(address, service));
    for region in ["us", "eu"] {
        wait_for_marker(&world.client(region), "default", "pushed").await;
        let (node, name) = (&*world.cluster.node(region), refusals("receiver", "changes"));
        wait_until("both shards refuse", async || metric(node, &name).await >= 2.0).await;
        assert!(world.files_with(region, &pushed).is_empty(), "{region} has stored the change");
    }
    assert_eq!(values(&eu, NAME).await.len(), usize::from(SHARDS));
    mock.abort();
    drop((replies, client));
    world.stop().await;
}
