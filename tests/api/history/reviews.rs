//! Conflicts leave the list of unreviewed ones when they are kept, restored or merged.

use tombolo_client::{
    Client, ConflictFilter, Resolution,
    proto::{self as pb, ReviewFilter, ReviewOutcome, Rule},
};
use tombolo_proto::v1::conflict_service_client::ConflictServiceClient;
use tombolo_testing::{
    Cluster, US_AND_EU, channel, wait_until,
    world::{SHARDS, World, held_by, reason, with_home},
};

use super::{run, write_conflicting};

/// The listed conflicts in the order of their keys.
async fn listed(client: &Client, namespace: &str, review: ReviewFilter) -> Vec<pb::Conflict> {
    let (conflicts, all) = (client.conflicts(namespace), ConflictFilter::default());
    let mut rows = conflicts.list_by_review(&all, review, 1000).await.unwrap().rows;
    rows.sort_by(|left, right| left.key.cmp(&right.key));
    rows
}

fn outcomes(conflicts: &[pb::Conflict]) -> Vec<Option<ReviewOutcome>> {
    conflicts.iter().map(|it| it.review.as_ref().map(pb::ConflictReview::outcome)).collect()
}

async fn wait_for_marks(client: &Client, namespace: &str, expected: &[Option<ReviewOutcome>]) {
    wait_until(&format!("the marks are {expected:?}"), async || {
        outcomes(&listed(client, namespace, ReviewFilter::Unspecified).await) == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn marks_survive_leader_changes_and_restarts_and_reach_other_regions() {
    use ReviewOutcome::{Kept, Merged, Restored};
    let mut cluster = Cluster::start(&[("us", 3), ("eu", 1)], 1).await;
    let (us, eu) = (cluster.client("us").await, cluster.client("eu").await);
    write_conflicting(&us, &eu, "default", &["a", "b", "c", "d"]).await;
    let rows = listed(&us, "default", ReviewFilter::Unreviewed).await;
    let [a, b, c, d] = &rows[..] else { panic!("{rows:?}") };
    let (conflicts, keys) = (us.conflicts("default"), us.namespace("default"));

    // Two of the nodes forward it, and repeating it changes nothing.
    let (namespace, mut marks) = ("default".to_owned(), Vec::new());
    let request = pb::ReviewConflictRequest { namespace, id: a.id.clone(), reopen: false };
    for node in &cluster.nodes[..3] {
        let mut service = ConflictServiceClient::new(channel(node).await);
        let reply = service.review_conflict(request.clone()).await.unwrap().into_inner();
        marks.push(reply.conflict.unwrap().review.unwrap());
    }
    assert!(marks.iter().all(|mark| *mark == marks[0]));
    assert_eq!(keys.get("a").await.unwrap().value().unwrap(), "of eu");

    let context = conflicts.get(&b.id).await.unwrap().context;
    let (namespace, id, request_id) =
        ("default".to_owned(), b.id.clone(), Some(us.next_request_id()));
    let request = pb::RestoreConflictRequest { namespace, id, request_id, context };
    for node in &cluster.nodes[..3] {
        let mut service = ConflictServiceClient::new(channel(node).await);
        let reply = service.restore_conflict(request.clone()).await.unwrap().into_inner();
        assert_eq!(reply.review.unwrap().outcome(), Restored);
    }

    let merged = || Resolution::Value("of both".into());
    let shown = conflicts.get(&c.id).await.unwrap();
    keys.put("c", "moved").await.unwrap();
    let moved = conflicts.merge(c, shown.context, merged()).await.unwrap_err();
    assert_eq!(moved.reason(), Some("CONFLICT_MOVED"));
    let shown = conflicts.get(&c.id).await.unwrap();
    assert_eq!(shown.conflict.unwrap().review, None);
    let foreign = pb::Conflict { id: d.id.clone(), ..c.clone() };
    let refused = conflicts.merge(&foreign, &shown.context, merged()).await.unwrap_err();
    assert_eq!(refused.reason(), Some("REQUEST_INVALID"));
    conflicts.merge(c, shown.context, merged()).await.unwrap();
    assert_eq!(keys.get("c").await.unwrap().value().unwrap(), "of both");

    let node = &cluster.nodes[0];
    let json = run(node, &format!("ctl conflict review {} -o json", d.id), &[]).await.json();
    assert_eq!(json["conflicts"][0]["review"]["outcome"], "REVIEW_OUTCOME_KEPT");
    assert_eq!(run(node, "ctl conflict list --unreviewed -o raw", &[]).await.out, "");
    let unknown = format!("ctl conflict review --reopen {} {} -o raw", d.id, "0".repeat(32));
    let printed = run(node, &unknown, &[]).await;
    assert_eq!((printed.code, printed.out.trim()), (Some(1), &*d.id), "{}", printed.err);

    // Each node stops once, so the leader changes.
    for index in 0..3 {
        cluster.nodes[index].stop().await;
        let all = listed(&us, "default", ReviewFilter::Unspecified).await;
        assert_eq!(outcomes(&all), [Some(Kept), Some(Restored), Some(Merged), None]);
        cluster.nodes[index].start().await;
        cluster.wait_ready().await;
    }
    assert_eq!(listed(&us, "default", ReviewFilter::Unreviewed).await, std::slice::from_ref(d));
    assert_eq!(listed(&us, "default", ReviewFilter::Reviewed).await.len(), 3);
    let stats = conflicts.stats().await.unwrap().stats;
    assert_eq!((stats[0].count, stats[0].reviewed_count), (4, 3));
    assert_eq!(keys.history("a").await.unwrap().writes[1].review, Some(marks[0]));
    wait_for_marks(&eu, "default", &[Some(Kept), Some(Restored), Some(Merged), None]).await;

    let mut service = ConflictServiceClient::new(channel(&cluster.nodes[0]).await);
    let request = pb::ListConflictsRequest {
        namespace: "default".into(),
        review_filter: 9,
        ..Default::default()
    };
    assert_eq!(reason(&service.list_conflicts(request).await.unwrap_err()), "REQUEST_INVALID");

    // Without a quorum, the history is that of the replica.
    cluster.nodes[1].stop().await;
    cluster.nodes[2].stop().await;
    let keys = cluster.client("us").await.namespace("default");
    wait_until("the reply names the shard", async || {
        let history = keys.history("a").await.unwrap();
        history.writes.len() == 2 && history.unreachable == ["shard 0"]
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_forwards_its_writes_marks_its_own_ledger() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    world.create("carts", Rule::Lww, held_by(&["us", "eu"])).await;
    write_conflicting(&us, &eu, "carts", &["a", "b"]).await;
    world.apply("carts", with_home(held_by(&["us", "eu"]), "us")).await;

    let (conflicts, rows) =
        (eu.conflicts("carts"), listed(&eu, "carts", ReviewFilter::Unreviewed).await);
    let context = conflicts.get(&rows[0].id).await.unwrap().context;
    conflicts.merge(&rows[0], context, Resolution::Delete).await.unwrap();
    world.cut_off("eu");
    conflicts.review(&rows[1].id).await.unwrap();
    let (merged, kept) = (Some(ReviewOutcome::Merged), Some(ReviewOutcome::Kept));
    assert_eq!(outcomes(&listed(&eu, "carts", ReviewFilter::Unspecified).await), [merged, kept]);
    world.heal();
    wait_for_marks(&us, "carts", &[merged, kept]).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_marks_merge_and_reach_a_new_holder_and_backups() {
    let (kept, restored) = (Some(ReviewOutcome::Kept), Some(ReviewOutcome::Restored));
    let world = World::start().await;
    let [us, eu, ap] = ["us", "eu", "ap"].map(|region| world.client(region));
    world.create("carts", Rule::Lww, held_by(&["us", "eu"])).await;
    world.cluster.wait_for_newest_level().await;
    world.cut("us", "eu");
    for (client, key) in [(&us, "a"), (&us, "b"), (&eu, "a"), (&eu, "b")] {
        client.namespace("carts").put(key, "v").await.unwrap();
    }
    world.heal();
    wait_for_marks(&us, "carts", &[None, None]).await;
    let rows = listed(&us, "carts", ReviewFilter::Unreviewed).await;
    let (a, b, in_us, in_eu) =
        (&rows[0].id, &rows[1].id, us.conflicts("carts"), eu.conflicts("carts"));
    wait_for_marks(&eu, "carts", &[None, None]).await;
    in_us.review(b).await.unwrap();
    wait_for_marks(&eu, "carts", &[None, kept]).await;

    world.cut("us", "eu");
    in_us.restore(a, in_us.get(a).await.unwrap().context).await.unwrap();
    in_eu.review(a).await.unwrap();
    in_eu.reopen(b).await.unwrap();
    world.heal();
    world.apply("carts", held_by(&["us", "eu", "ap"])).await;
    for client in [&us, &eu, &ap] {
        wait_for_marks(client, "carts", &[restored, None]).await;
    }

    // Through a third region.
    world.cut("us", "eu");
    in_eu.reopen(a).await.unwrap();
    in_eu.review(a).await.unwrap();
    wait_for_marks(&us, "carts", &[kept, None]).await;

    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().display();
    world.cluster.command("us", &format!("backup create {backup}")).await.succeeds();
    world.stop().await;
    let new = Cluster::start(&[("us", 1)], SHARDS).await;
    new.command("us", &format!("backup restore {backup}")).await.succeeds();
    wait_for_marks(&new.client("us").await, "carts", &[kept, None]).await;
    new.stop().await;
}
