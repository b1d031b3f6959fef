//! Limits of each user: one user cannot keep a node from serving the others.

use tombolo_client::proto::{self, Verb, multiplexed_call, multiplexed_reply};
use tombolo_net::Principal;
use tombolo_proto::v1::{
    kv_service_client::KvServiceClient, watch_service_client::WatchServiceClient,
};
use tombolo_service::reason::Reason;
use tombolo_testing::{
    Certificates, Cluster, TIMEOUT, TestNode, US_AND_EU, channel, create_user, grant,
    metric_with_token, put_request, wait_until, with_token,
};
use tonic::{Code, Request, Status, codec::CompressionEncoding};
use tonic_types::StatusExt as _;

use crate::security::access::protect;

/// The configuration key of the limit that a user has reached.
fn limit_in(status: &Status) -> String {
    assert_eq!(Reason::of(status), Some(Reason::UserLimitReached), "{status:?}");
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.get_details_retry_info().is_some_and(|info| info.retry_delay.is_some()));
    let info = status.get_details_error_info().expect("a reason");
    assert!(status.message().contains(&info.metadata["limit"]), "{}", status.message());
    info.metadata["limit"].clone()
}

fn get_request(key: &'static str) -> proto::GetRequest {
    proto::GetRequest { namespace: "default".to_owned(), key: key.into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_at_its_limit_leaves_others_served() {
    // Writes that wait for the other region stay in flight.
    let mut cluster = Cluster::start_prepared(&US_AND_EU, 1, async |nodes: &mut [TestNode]| {
        nodes[0].config.limits.max_in_flight = 4;
        // After its start, the node waits a while for the other region before it accepts writes.
        nodes[0].config.limits.default_deadline = TIMEOUT;
        nodes[1].starts_later = true;
    })
    .await;
    let client = cluster.client("us").await;
    let keys = || vec![grant(Verb::Read, "default", ""), grant(Verb::Write, "default", "")];
    let (_, greedy) = create_user(&client, "greedy", keys()).await;
    let (_, modest) = create_user(&client, "modest", keys()).await;
    let (_, observer) = create_user(&client, "observer", vec![grant(Verb::Observe, "", "")]).await;
    protect(&mut cluster).await;
    let mut kv = KvServiceClient::new(channel(&cluster.nodes[0]).await);

    // As many requests as the node serves, on a stream that they share.
    let timeout_ms = u32::try_from(TIMEOUT.as_millis()).expect("a short time");
    let call = |id| {
        let put = proto::PutRequest { ack_regions: 1, ..put_request(format!("k{id}"), "v") };
        let request = Some(multiplexed_call::Request::Put(put));
        proto::MultiplexedCall { id, timeout_ms, request, ..Default::default() }
    };
    let frame = proto::MultiplexRequest { calls: (0..4).map(call).collect() };
    let stream = kv.multiplex(with_token(tokio_stream::iter([frame]), &greedy)).await;
    let mut stream = stream.unwrap().into_inner();
    let mut refused = 0;
    while refused < 2 {
        for reply in stream.message().await.unwrap().expect("a reply").replies {
            let Some(multiplexed_reply::Response::Failed(failed)) = reply.response else {
                panic!("a write that waits has ended: {reply:?}");
            };
            let (code, details) = (Code::from(failed.code), failed.details);
            let status = Status::with_details(code, failed.message, details);
            assert_eq!(limit_in(&status), "limits.user_in_flight");
            refused += 1;
        }
    }
    let status = kv.get(with_token(get_request("k"), &greedy)).await.unwrap_err();
    assert_eq!(limit_in(&status), "limits.user_in_flight");

    for _ in 0..10 {
        kv.get(with_token(get_request("k"), &modest)).await.unwrap();
        kv.put(with_token(put_request("k", "v"), &modest)).await.unwrap();
    }
    let series = "tombolo_user_limit_refusals_total{limit=\"in_flight\"}";
    assert_eq!(metric_with_token(&cluster.nodes[0], series, &observer).await, 3.0);
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_and_watches_have_limits_that_all_tokens_of_a_user_share() {
    let mut cluster = Cluster::start_configured(&[("us", 1)], 1, |config| {
        config.limits.user_bytes_per_second = Some(64 << 10);
        config.limits.user_watches = Some(1);
    })
    .await;
    let client = cluster.client("us").await;
    let keys = || vec![grant(Verb::Read, "default", ""), grant(Verb::Write, "default", "")];
    let (_, first) = create_user(&client, "app", keys()).await;
    let (_, second) = client.admin().create_token("app", None, vec![]).await.unwrap();
    let (_, other) = create_user(&client, "other", keys()).await;
    let (_, witness) = create_user(&client, "witness", keys()).await;
    protect(&mut cluster).await;
    let channel = channel(&cluster.nodes[0]).await;

    let mut watches = WatchServiceClient::new(channel.clone());
    let watch = proto::WatchRequest { namespace: "default".to_owned(), ..Default::default() };
    let open = watches.watch(with_token(watch.clone(), &first)).await.unwrap();
    let mut open = open.into_inner();
    open.message().await.unwrap().expect("a checkpoint");
    let status = watches.watch(with_token(watch.clone(), &second)).await.unwrap_err();
    assert_eq!(limit_in(&status), "limits.user_watches");
    let mut unlimited = watches.watch(with_token(watch, &witness)).await.unwrap().into_inner();
    unlimited.message().await.unwrap().expect("a checkpoint");

    // It takes the user 14 seconds to pay for this value, although it is sent in far fewer bytes.
    let mut kv = KvServiceClient::new(channel).send_compressed(CompressionEncoding::Gzip);
    kv.put(with_token(put_request("k", vec![0; 960 << 10]), &first)).await.unwrap();
    let status = kv.get(with_token(get_request("x"), &second)).await.unwrap_err();
    assert_eq!(limit_in(&status), "limits.user_bytes_per_second");
    // So does reading it.
    kv.get(with_token(get_request("k"), &other)).await.unwrap();
    let status = kv.get(with_token(get_request("x"), &other)).await.unwrap_err();
    assert_eq!(limit_in(&status), "limits.user_bytes_per_second");
    wait_until("another user's watch has the change", async || {
        let events = unlimited.message().await.unwrap().expect("a response").events;
        events.iter().any(|it| matches!(it.body, Some(proto::watch_event::Body::Change(_))))
    })
    .await;
    let change = futures::FutureExt::now_or_never(open.message());
    assert!(change.is_none(), "the user's watches wait, too: {change:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_request_does_not_count_again() {
    let certificates = Certificates::new();
    let cluster = Cluster::start_prepared(&[("us", 1)], 1, async |nodes: &mut [TestNode]| {
        certificates.secure(&mut nodes[0].config);
        nodes[0].config.access.admins = vec!["admin".to_owned()];
        nodes[0].config.limits.user_operations_per_second = Some(1);
    })
    .await;
    let admin = certificates.client_of(&cluster, "us", "admin").await;
    create_user(&admin, "app", vec![grant(Verb::Write, "default", "")]).await;
    let address = &cluster.nodes[0].config.listen.client;
    let connect = |owner| KvServiceClient::new(certificates.channel_of(&owner, address));
    let mut app = connect(Principal::User("app".to_owned()));

    // Every write of a batch counts.
    let write = |number| proto::Write {
        key: format!("k{number}").into(),
        action: Some(proto::write::Action::Delete(proto::Remove {})),
        ..Default::default()
    };
    let commit = proto::CommitRequest {
        namespace: "default".to_owned(),
        writes: (0..100).map(write).collect(),
        ..Default::default()
    };
    app.commit(commit).await.unwrap();
    let status = app.put(put_request("k", "v")).await.unwrap_err();
    assert_eq!(limit_in(&status), "limits.user_operations_per_second");

    let mut node = connect(Principal::Node { region: "us".to_owned(), id: 2 });
    let mut forwarded = Request::new(put_request("k", "v"));
    forwarded.metadata_mut().insert("x-tombolo-caller", "user app".parse().expect("ASCII"));
    node.put(forwarded).await.unwrap();
    cluster.stop().await;
}
