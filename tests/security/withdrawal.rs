//! Permissions that are withdrawn while requests wait: these get nothing more, either.

use futures::future::join3;
use tombolo_client::{
    Client, Session,
    proto::{self, Verb, watch_event::Body},
};
use tombolo_core::key_hash::shard_of_key;
use tombolo_proto::v1::{
    kv_service_client::KvServiceClient, watch_service_client::WatchServiceClient,
};
use tombolo_service::reason::Reason;
use tombolo_testing::{
    Cluster, TIMEOUT, channel, create_user, grant, in_time, metric_with_token, put_request,
    wait_until, with_links_paused, with_token,
};
use tonic::Request;

use crate::security::access::{connect, protect};

/// Removes a grant from the role of the user `app`.
async fn withdraw(admin: &Client, verbs: &[Verb]) {
    let request = proto::UpdateRoleRequest {
        name: "app".to_owned(),
        remove_grants: verbs.iter().map(|&verb| grant(verb, "default", "")).collect(),
        ..Default::default()
    };
    let role = admin.admin().update_role(request).await.expect("updated");
    assert!(role.grants.is_empty());
}

/// A request that may wait for as long as the test.
fn patient<T>(message: T, token: &str) -> Request<T> {
    let mut request = with_token(message, token);
    request.set_timeout(TIMEOUT);
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_writes_that_wait_for_another_region_are_refused() {
    let (mut cluster, us, eu) = Cluster::start_pair(1).await;
    let verbs = [Verb::Read, Verb::Write];
    let grants = verbs.map(|verb| grant(verb, "default", "")).to_vec();
    let (_, app) = create_user(&us, "app", grants).await;
    let (_, boss) = create_user(&us, "boss", vec![grant(Verb::Admin, "", "")]).await;
    let has_users = async || eu.admin().list_tokens(None).await.unwrap().len() == 2;
    wait_until("eu has the tokens", has_users).await;
    protect(&mut cluster).await;
    let (us, eu) = (connect(&cluster, "us", &boss).await, connect(&cluster, "eu", &boss).await);
    // Not the client library, which would repeat the write after a while.
    let kv = KvServiceClient::new(channel(&cluster.nodes[0]).await);

    let mut waiting = None;
    with_links_paused(&us, &eu, async || {
        let session = Session::new();
        eu.namespace("default").with_session(&session).put("k", "of eu").await.unwrap();
        let (namespace, session_token) = ("default".to_owned(), session.token());
        let get = proto::GetRequest {
            namespace: namespace.clone(),
            key: "k".into(),
            session_token: session_token.clone(),
            ..Default::default()
        };
        let batch = proto::BatchGetRequest {
            namespace,
            keys: vec!["k".into()],
            session_token: session_token.clone(),
            ..Default::default()
        };
        let put = proto::PutRequest { session_token, ..put_request("p", "of app") };
        let (get, batch, put) = (patient(get, &app), patient(batch, &app), patient(put, &app));
        let [mut first, mut second, mut third] = [(); 3].map(|()| kv.clone());
        waiting = Some(tokio::spawn(async move {
            join3(first.get(get), second.batch_get(batch), third.put(put)).await
        }));
        for method in ["Get", "BatchGet", "Put"] {
            let series = format!("tombolo_rpc_in_flight{{method=\"{method}\"}}");
            let is_waiting =
                async || metric_with_token(&cluster.nodes[0], &series, &boss).await == 1.0;
            wait_until("the request waits", is_waiting).await;
        }
        withdraw(&us, &verbs).await;
    })
    .await;
    let (get, batch, put) = waiting.expect("started").await.expect("no panic");
    for status in [get.unwrap_err(), batch.unwrap_err(), put.unwrap_err()] {
        assert_eq!(Reason::of(&status), Some(Reason::PermissionDenied), "{status:?}");
    }
    assert!(us.namespace("default").get("p").await.unwrap().versions.is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_waits_for_its_client_reads_nothing_more() {
    const SHARDS: u16 = 2;
    let mut cluster = Cluster::start(&[("us", 1)], SHARDS).await;
    let client = cluster.client("us").await;
    let (_, app) = create_user(&client, "app", vec![grant(Verb::Read, "default", "")]).await;
    let (_, boss) = create_user(&client, "boss", vec![grant(Verb::Admin, "", "")]).await;
    protect(&mut cluster).await;
    let boss = connect(&cluster, "us", &boss).await;
    let mut watches = WatchServiceClient::new(channel(&cluster.nodes[0]).await);
    let request = proto::WatchRequest { namespace: "default".to_owned(), ..Default::default() };
    let mut watch = watches.watch(with_token(request, &app)).await.unwrap().into_inner();
    watch.message().await.unwrap().expect("a checkpoint");

    // More than the connection buffers, so that the watch waits before it reads the other shard.
    let key_in = |shard| {
        let mut keys = (0..).map(|number| format!("{{{number}}}"));
        keys.find(|key| shard_of_key(key.as_bytes(), SHARDS).0 == shard).expect("a key")
    };
    let (first, second) = (key_in(0), key_in(1));
    for number in 0..40 {
        boss.namespace("default").put(format!("{first}{number}"), vec![0; 60_000]).await.unwrap();
    }
    withdraw(&boss, &[Verb::Read]).await;
    boss.namespace("default").put(second.clone(), "later").await.unwrap();

    let mut received = 0;
    let end = in_time("the watch ends", async {
        loop {
            match watch.message().await {
                Ok(response) => {
                    for event in response.expect("a status ends the watch").events {
                        let Some(Body::Change(change)) = event.body else { continue };
                        assert_ne!(
                            change.key, second,
                            "written after the permission was withdrawn"
                        );
                        received += 1;
                    }
                }
                Err(status) => break status,
            }
        }
    })
    .await;
    assert_eq!(Reason::of(&end), Some(Reason::PermissionDenied), "{end:?}");
    assert!((1..40).contains(&received), "{received} changes fit into the buffers");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_that_waits_for_its_client_reads_nothing_more() {
    const KEYS: usize = 40;
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    let (_, app) = create_user(&client, "app", vec![grant(Verb::Read, "default", "")]).await;
    let (_, boss) = create_user(&client, "boss", vec![grant(Verb::Admin, "", "")]).await;
    // More than the connection buffers.
    for number in 0..KEYS {
        client.namespace("default").put(format!("k{number}"), vec![0; 500_000]).await.unwrap();
    }
    protect(&mut cluster).await;
    let mut kv = KvServiceClient::new(channel(&cluster.nodes[0]).await);
    let request = proto::ScanRequest { namespace: "default".to_owned(), ..Default::default() };
    let mut scan = kv.scan(patient(request, &app)).await.unwrap().into_inner();
    let mut received = scan.message().await.unwrap().expect("a page").results.len();

    withdraw(&connect(&cluster, "us", &boss).await, &[Verb::Read]).await;
    let end = loop {
        match scan.message().await {
            Ok(page) => received += page.expect("a status ends the scan").results.len(),
            Err(status) => break status,
        }
    };
    assert_eq!(Reason::of(&end), Some(Reason::PermissionDenied), "{end:?}");
    assert!(received < KEYS, "{received}");
    cluster.stop().await;
}
