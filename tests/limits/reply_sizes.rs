//! Generated clients with the default limit of 4 MiB can read the largest data.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tombolo_client::{Client, Operations};
use tombolo_proto::v1::{
    self as pb, access_service_client::AccessServiceClient,
    backup_service_client::BackupServiceClient, conflict_service_client::ConflictServiceClient,
    export_shard_response, kv_service_client::KvServiceClient, multiplexed_call, multiplexed_reply,
    region_service_client::RegionServiceClient, watch_event::Body,
    watch_service_client::WatchServiceClient,
};
use tombolo_testing::{
    Cluster, channel, grant, wait_for_membership, wait_for_namespace, wait_until, with_links_paused,
};
use tonic::{Code, Request, Status, transport::Channel};

const MIB: usize = 1 << 20;

/// A request whose replies stay below 4 MiB.
fn limited<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("x-tombolo-limit-replies", "1".parse().unwrap());
    request
}

#[track_caller]
fn assert_too_large<T>(reply: Result<T, Status>) {
    assert_eq!(reply.err().map(|status| status.code()), Some(Code::OutOfRange));
}

fn get_request(namespace: &str, key: &Bytes) -> pb::GetRequest {
    pb::GetRequest { namespace: namespace.to_owned(), key: key.clone(), ..Default::default() }
}

/// The byte that fills a value of 1 MiB.
fn filling(version: &pb::Version) -> u8 {
    match version.value.as_ref().and_then(|value| value.kind.as_ref()) {
        Some(pb::value::Kind::Data(data)) if data.len() == MIB => data[0],
        _ => panic!("no value of 1 MiB"),
    }
}

/// The fillings of all versions, in ascending order. Reads the omitted ones as docs/reference/grpc.md says.
async fn complete(
    channel: &Channel,
    namespace: &str,
    key: &Bytes,
    versions: &[pb::Version],
) -> Vec<u8> {
    let mut fillings = Vec::new();
    for version in versions {
        if version.value_omitted {
            let request = pb::GetRequest { value_of: version.dot, ..get_request(namespace, key) };
            let got = KvServiceClient::new(channel.clone()).get(limited(request)).await.unwrap();
            let versions = got.into_inner().versions;
            fillings.push(filling(versions.iter().find(|it| it.dot == version.dot).unwrap()));
        } else {
            fillings.push(filling(version));
        }
    }
    fillings.sort_unstable();
    fillings
}

async fn create_namespace(us: &Client, eu: &Client, name: &str, rule: pb::Rule) {
    us.admin().create_namespace(name, rule).await.unwrap();
    wait_for_namespace(eu, name).await;
}

/// Gives a key of `carts` six values of 1 MiB, filled with 2 to 4 and 12 to 14. The values 1 and 11
/// are in the ledger.
async fn write_siblings(us: &Client, eu: &Client, key: &Bytes) {
    create_namespace(us, eu, "carts", pb::Rule::Siblings).await;
    let empty = us.namespace("carts").get(key.clone()).await.unwrap().context;
    with_links_paused(us, eu, async || {
        for (client, fillings) in [(us, 1..=4_u8), (eu, 11..=14)] {
            for filling in fillings {
                let put = client.namespace("carts").put(key.clone(), vec![filling; MIB]);
                put.context(empty.clone()).await.unwrap();
            }
        }
    })
    .await;
    wait_until("us has the last value of eu", async || {
        let got = us.namespace("carts").get(key.clone()).await.unwrap();
        got.versions.iter().any(|version| version.value[0] == 14)
    })
    .await;
}

/// The records and ledger entries of shard 0, with their parts joined.
async fn export(
    mut client: BackupServiceClient<Channel>,
    request: Request<pb::ExportShardRequest>,
) -> Result<BTreeSet<Vec<u8>>, Status> {
    let mut responses = client.export_shard(request).await?.into_inner();
    let (mut items, mut item) = (BTreeSet::new(), Vec::new());
    while let Some(response) = responses.message().await? {
        let Some(export_shard_response::Body::Items(parts)) = response.body else { continue };
        for part in parts.records.iter().chain(&parts.ledger) {
            item.extend_from_slice(part);
            if !response.continued {
                items.insert(std::mem::take(&mut item));
            }
        }
    }
    Ok(items)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_read_returns_all_large_siblings() {
    const ALL: [u8; 6] = [2, 3, 4, 12, 13, 14];
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    let key = Bytes::from(vec![b'k'; 4096]);
    write_siblings(&us, &eu, &key).await;
    let channel = channel(&cluster.nodes[0]).await;
    let all = async |versions: &[pb::Version]| complete(&channel, "carts", &key, versions).await;
    let namespace = || "carts".to_owned();
    let mut kv = KvServiceClient::new(channel.clone());

    let get = get_request("carts", &key);
    assert_too_large(kv.get(get.clone()).await);
    assert_eq!(all(&kv.get(limited(get.clone())).await.unwrap().get_ref().versions).await, ALL);
    // Programs that accept larger replies get them whole.
    let mut unlimited = kv.clone().max_decoding_message_size(usize::MAX);
    let whole = unlimited.get(get.clone()).await.unwrap().into_inner();
    assert_eq!(whole.versions.iter().map(filling).count(), 6);

    let keys = vec![key.clone(); 3];
    let batch = pb::BatchGetRequest { namespace: namespace(), keys, ..Default::default() };
    let results = kv.batch_get(limited(batch)).await.unwrap().into_inner().results;
    assert_eq!(results.len(), 3);
    for result in results {
        assert_eq!(all(&result.versions).await, ALL);
    }

    let scan = pb::ScanRequest { namespace: namespace(), ..Default::default() };
    let mut responses = kv.scan(limited(scan)).await.unwrap().into_inner();
    assert_eq!(all(&responses.message().await.unwrap().unwrap().results[0].versions).await, ALL);

    let condition = Some(pb::check::Condition::Absent(pb::Absent {}));
    let checks = vec![pb::Check { key: key.clone(), condition }; 2];
    let commit = pb::CommitRequest { namespace: namespace(), checks, ..Default::default() };
    let failed = kv.commit(limited(commit.clone())).await.unwrap().into_inner().failed_checks;
    assert_eq!(failed.len(), 2);
    assert_eq!(all(&failed[1].versions).await, ALL);

    let requests = [multiplexed_call::Request::Get(get), multiplexed_call::Request::Commit(commit)];
    let call = |request| pb::MultiplexedCall {
        timeout_ms: 60_000,
        request: Some(request),
        ..Default::default()
    };
    let frame = pb::MultiplexRequest { calls: requests.map(call).into() };
    let frames = kv.multiplex(limited(stream::iter([frame]))).await.unwrap().into_inner();
    let replies = frames.map_ok(|frame| frame.replies).try_concat().await.unwrap();
    assert_eq!(replies.len(), 2);
    for reply in replies {
        let versions = match reply.response.unwrap() {
            multiplexed_reply::Response::Get(get) => get.versions,
            multiplexed_reply::Response::Commit(mut it) => it.failed_checks.remove(0).versions,
            other => panic!("{other:?}"),
        };
        assert_eq!(all(&versions).await, ALL);
    }

    let start = Some(pb::watch_request::Start::Snapshot(pb::Snapshot {}));
    let watch = pb::WatchRequest { namespace: namespace(), start, ..Default::default() };
    let watch = WatchServiceClient::new(channel.clone()).watch(limited(watch)).await.unwrap();
    let events = watch.into_inner().flat_map(|response| stream::iter(response.unwrap().events));
    let mut entries = events.filter_map(|event| {
        std::future::ready(match event.body {
            Some(Body::SnapshotEntry(entry)) => Some(entry),
            _ => None,
        })
    });
    assert_eq!(all(&entries.next().await.unwrap().versions).await, ALL);
    drop(entries);

    let dropped = us.conflicts("carts").list(&Default::default(), 10).await.unwrap().rows;
    let request = pb::GetConflictRequest { namespace: namespace(), id: dropped[0].id.clone() };
    let shown = ConflictServiceClient::new(channel.clone()).get_conflict(limited(request)).await;
    let shown = shown.unwrap().into_inner();
    assert!([1, 11].contains(&filling(&shown.conflict.unwrap().loser.unwrap())));
    assert_eq!(all(&shown.current).await, ALL);

    let (backups, shard) =
        (BackupServiceClient::new(channel.clone()), pb::ExportShardRequest::default());
    assert_too_large(export(backups.clone(), Request::new(shard)).await);
    let joined = export(backups.clone(), limited(shard)).await.unwrap();
    let whole =
        export(backups.max_decoding_message_size(usize::MAX), Request::new(shard)).await.unwrap();
    let large =
        |items: BTreeSet<Vec<u8>>| Vec::from_iter(items.into_iter().filter(|it| MIB < it.len()));
    let (joined, whole) = (large(joined), large(whole));
    assert!(joined.len() == 3 && joined == whole, "the record and two ledger entries");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_typed_values_and_their_changes_come_in_parts() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let client = cluster.client("us").await;
    client.admin().create_namespace("maps", pb::Rule::Map).await.unwrap();
    let channel = channel(&cluster.nodes[0]).await;
    let namespace = || "maps".to_owned();
    let watch = pb::WatchRequest { namespace: namespace(), previous: true, ..Default::default() };
    let watch = WatchServiceClient::new(channel.clone()).watch(watch).await.unwrap();
    let mut events = watch.into_inner().flat_map(|it| stream::iter(it.unwrap().events));
    events.next().await.expect("a checkpoint");
    // The second write replaces 3 MiB by 3 MiB.
    for filling in [1_u8, 2] {
        let assign = |all: Operations, field| all.field([field]).assign(vec![filling; MIB - 100]);
        let operations = ["a", "b", "c"].into_iter().fold(Operations::new(), assign);
        client.namespace("maps").mutate("k", operations).await.unwrap();
    }
    let changes = events.filter(|it| std::future::ready(matches!(it.body, Some(Body::Change(_)))));
    assert_eq!(changes.take(6).count().await, 6);

    let (mut kv, key) = (KvServiceClient::new(channel), Bytes::from("k"));
    let keys = vec![key.clone(); 3];
    let batch = pb::BatchGetRequest { namespace: namespace(), keys, ..Default::default() };
    assert_too_large(kv.batch_get(batch.clone()).await);
    let results = kv.batch_get(limited(batch)).await.unwrap().into_inner().results;
    let omitted = results.iter().map(|it| &it.versions[0]).find(|it| it.value_omitted).unwrap();
    let mut get = pb::GetRequest { value_of: omitted.dot, ..get_request("maps", &key) };
    let mut names = Vec::new();
    for _ in 0..2 {
        let mut page = kv.get(get.clone()).await.unwrap().into_inner();
        let Some(pb::value::Kind::Map(map)) = page.versions.remove(0).value.unwrap().kind else {
            panic!("no map");
        };
        names.extend(map.fields.into_iter().map(|field| field.name));
        get.element_token = page.next_element_token;
    }
    assert_eq!((names.concat().as_str(), get.element_token.len()), ("abc", 0));
    cluster.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn lists_of_long_keys_have_shorter_pages() {
        const COUNT: usize = 1024;
        let (cluster, us, eu) = Cluster::start_pair(1).await;
        create_namespace(&us, &eu, "carts", pb::Rule::Siblings).await;
        let keys: Vec<Bytes> = (0..COUNT).map(|number| format!("{number:04096}").into()).collect();
        let channel = channel(&cluster.nodes[0]).await;
        let mut regions = RegionServiceClient::new(channel.clone());
        with_links_paused(&us, &eu, async || {
            for (client, value) in [(&us, "us"), (&eu, "eu")] {
                for (name, keys) in ["default", "carts"]
                    .into_iter()
                    .flat_map(|name| keys.chunks(128).map(move |it| (name, it)))
                {
                    let commit = client.namespace(name).commit();
                    keys.iter()
                        .fold(commit, |commit, key| commit.put(key.clone(), value))
                        .await
                        .unwrap();
                }
            }
        })
        .await;

        let mut conflicts = ConflictServiceClient::new(channel);
        wait_until("the pages have each dropped value once", async || {
            let mut request = pb::ListConflictsRequest {
                namespace: "default".to_owned(),
                page_size: 1000,
                ..Default::default()
            };
            let first = conflicts.list_conflicts(request.clone()).await.unwrap().into_inner();
            request.page_token = first.next_page_token;
            let last = conflicts.list_conflicts(request).await.unwrap().into_inner();
            let mut listed: Vec<_> =
                first.conflicts.iter().chain(&last.conflicts).map(|it| it.key.clone()).collect();
            listed.sort();
            listed == keys && last.next_page_token.is_empty()
        })
        .await;
        wait_until("the pages have each open conflict once", async || {
            let mut request = pb::ListOpenConflictsRequest {
                namespace: "carts".to_owned(),
                page_size: 1000,
                ..Default::default()
            };
            let first = conflicts.list_open_conflicts(request.clone()).await.unwrap().into_inner();
            request.page_token = first.next_page_token;
            let last = conflicts.list_open_conflicts(request).await.unwrap().into_inner();
            let mut listed: Vec<_> =
                first.conflicts.iter().chain(&last.conflicts).map(|it| it.key.clone()).collect();
            listed.sort();
            listed == keys && last.next_page_token.is_empty()
        })
        .await;

        let request = pb::ListLinksRequest { namespace: "carts".to_owned(), ..Default::default() };
        let links = regions.list_links(request).await.unwrap().into_inner().links;
        assert_eq!(Vec::from_iter(links.iter().map(|link| link.namespace.as_str())), ["carts"]);
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn lists_of_unreplicated_keys_say_that_there_are_more() {
        let (cluster, us, eu) = Cluster::start_pair(8).await;
        let mut regions = RegionServiceClient::new(channel(&cluster.nodes[0]).await);
        with_links_paused(&us, &eu, async || {
            for tag in 0..64 {
                let keys = (0..20).map(|number| format!("{{{tag}}}{number:04000}"));
                keys.fold(us.namespace("default").commit(), |all, key| all.put(key, "v"))
                    .await
                    .unwrap();
            }
            let request = pb::ListAtRiskRequest { namespace: String::new(), limit: 10_000 };
            assert_too_large(regions.list_at_risk(request.clone()).await);
            let shards = regions.list_at_risk(limited(request)).await.unwrap().into_inner().shards;
            let shards = shards.iter().filter(|it| it.namespace == "default");
            assert_eq!(shards.map(|it| it.count).sum::<u64>(), 1280);

            let (peer_region, namespace) = ("eu".to_owned(), "default".to_owned());
            let request = pb::ListDifferencesRequest { peer_region, namespace, limit: 10_000 };
            let shards =
                regions.list_differences(limited(request)).await.unwrap().into_inner().shards;
            assert!(shards.iter().any(|it| it.more));
            // The library accepts the whole list.
            let shards = us.admin().list_differences("eu", "default", 10_000).await.unwrap().shards;
            assert_eq!(shards.iter().map(|it| it.keys.len()).sum::<usize>(), 1280);
        })
        .await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn large_reviews_hide_no_others() {
        let (mut cluster, us, eu) = Cluster::start_pair(1).await;
        create_namespace(&us, &eu, "carts", pb::Rule::Lww).await;
        cluster.node("us").stop().await;
        eu.namespace("carts").put("large", vec![0; MIB]).await.unwrap();
        for key in ["a", "b"] {
            eu.namespace("default").put(key, "v").await.unwrap();
        }
        cluster.node("eu").stop().await;
        let us = cluster.start_region("us").await;
        us.admin().fence_region("eu").await.unwrap();
        let eu = cluster.start_region("eu").await;
        wait_for_membership(&eu, "eu", pb::Membership::Fenced).await;
        us.admin().add_region("eu", 0, vec![]).await.unwrap();
        wait_for_membership(&eu, "eu", pb::Membership::Active).await;

        for (namespace, limit, expected) in [
            (None, 0, (1, true)),
            (Some("default"), 1, (1, true)),
            (Some("default"), 2, (2, false)),
        ] {
            let listed = eu.admin().list_reviews(namespace, limit).await.unwrap();
            assert_eq!((listed.reviews.len(), listed.more), expected, "{namespace:?}, {limit}");
        }
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn users_roles_and_tokens_have_pages() {
        let cluster = Cluster::start(&[("us", 1)], 1).await;
        let admin = cluster.client("us").await.admin();
        let names = ["a", "b", "c", "d", "e", "f"];
        let long = |number| pb::Grant {
            key_prefix: format!("{number:04096}").into(),
            ..grant(pb::Verb::Read, "default", "")
        };
        let grants: Vec<_> = (0..200).map(long).collect();
        let mut ids = Vec::new();
        for name in names {
            admin.create_role(name, grants.clone()).await.unwrap();
            admin.create_user(name, Vec::new()).await.unwrap();
            ids.push(admin.create_token(name, None, grants.clone()).await.unwrap().0.id);
        }
        let mut access = AccessServiceClient::new(channel(&cluster.nodes[0]).await);
        assert_too_large(access.list_roles(pb::ListRolesRequest::default()).await);
        assert_eq!(admin.list_roles().await.unwrap().len(), 6);

        // The field of each row on two pages.
        macro_rules! listed {
            ($method:ident, $request:ident, $page_size:expr, $rows:ident, $field:ident) => {{
                let mut request = pb::$request { page_size: $page_size, ..Default::default() };
                let mut fields = Vec::new();
                for is_last in [false, true] {
                    let page = access.$method(request.clone()).await.unwrap().into_inner();
                    assert_eq!(page.next_page_token.is_empty(), is_last);
                    fields.extend(page.$rows.into_iter().map(|row| row.$field));
                    request.page_token = page.next_page_token;
                }
                fields
            }};
        }
        assert_eq!(listed!(list_users, ListUsersRequest, 3, users, name), names);
        assert_eq!(listed!(list_roles, ListRolesRequest, 1000, roles, name), names);
        ids.sort();
        assert_eq!(listed!(list_tokens, ListTokensRequest, 1000, tokens, id), ids);
        cluster.stop().await;
    }
}
