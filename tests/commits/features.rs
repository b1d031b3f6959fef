//! Each feature of a write, in a commit over two shards.

use std::{pin::pin, time::Duration};

use futures::future::join_all;
use tempfile::TempDir;
use tombolo_client::{Operations, Session, proto as pb};
use tombolo_core::ShardId;
use tombolo_testing::{
    Cluster, US_AND_EU, assert_reason, create_user, grant, new_request_id, wait_for_membership,
    world::{World, held_by_all, with_home},
};

use super::{count_parts, text, two_keys};
use crate::security::access::{connect, protect};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_checks_of_all_shards_return_their_values_and_a_repeat_fails_too() {
    let cluster = Cluster::start(&[("us", 3)], 2).await;
    let ([a, b], keys) =
        (&two_keys(&cluster, "k"), cluster.client("us").await.namespace("default"));
    let claim = |value| keys.commit().check_absent(b).check_absent(a).put(a, value).put(b, value);
    let claims = join_all(["1", "2", "3", "4"].map(async |it| claim(it).await.unwrap())).await;
    assert_eq!(claims.iter().filter(|it| it.committed).count(), 1);
    let winner = text(&keys, a).await;
    assert_eq!(text(&keys, b).await, winner);

    let id = new_request_id();
    let failed = claim("5").request_id(id).await.unwrap().failed;
    assert_eq!(
        Vec::from_iter(failed.iter().map(|it| (it.check, &it.key[..]))),
        [(0, b.as_bytes()), (1, a.as_bytes())]
    );
    assert!(failed.iter().all(|it| it.versions[0].value == winner));
    let delete = keys.commit().delete(b).context(failed[0].context.clone());
    assert!(delete.delete(a).context(failed[1].context.clone()).await.unwrap().committed);
    assert!(!claim("5").request_id(id).await.unwrap().committed);
    assert_reason(&claim("6").request_id(id).await.unwrap_err(), "REQUEST_ID_INVALID");
    assert_eq!([text(&keys, a).await, text(&keys, b).await], ["", ""]);

    // A deletion spares the value that its context has not seen.
    keys.put(a, "unseen").await.unwrap();
    keys.commit().delete(a).context(failed[1].context.clone()).put(b, "v").await.unwrap();
    assert_eq!([text(&keys, a).await, text(&keys, b).await], ["unseen", "v"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_in_either_shard_leaves_nothing() {
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    let content = r#"{"required":["id"],"maxProperties":4}"#.into();
    let schema = Some(pb::Attachment { content, ..Default::default() });
    let max_ttl = Some(Duration::from_secs(600).try_into().unwrap());
    world
        .create("docs", pb::Rule::Json, pb::NamespacePolicy { schema, max_ttl, ..held_by_all() })
        .await;
    world.create("counts", pb::Rule::Counter, held_by_all()).await;
    world.create("stock", pb::Rule::Bounded, held_by_all()).await;
    let [docs, counts, stock] =
        ["docs", "counts", "stock"].map(|it| world.client("us").namespace(it));
    let (valid, add) = (r#"{"id":1}"#, |amount| Operations::new().add(amount));
    let [a, b] = &two_keys(&world.cluster, "k");
    for (good, bad) in [(a, b), (b, a)] {
        let refused = docs.commit().put(good, valid).put(bad, "{}").await.unwrap_err();
        assert_reason(&refused, "SCHEMA_VIOLATION");
        let too_long = docs.commit().put(good, valid).put_for(bad, valid, Duration::from_secs(601));
        assert_reason(&too_long.await.unwrap_err(), "TTL_NOT_ALLOWED");
        assert_eq!(text(&docs, good).await, "");

        counts.add(bad, i64::MAX).await.unwrap();
        let refused = counts.commit().mutate(good, add(1)).mutate(bad, add(1)).await.unwrap_err();
        assert!(
            refused.reason() == Some("COUNTER_OVERFLOW") && refused.to_string().contains(bad),
            "{refused}"
        );
        assert_eq!(counts.get(good).await.unwrap().counter(), 0);
        counts.add(bad, -i64::MAX).await.unwrap();
        assert_eq!(count_parts(&world.cluster), 0);
    }
    let refused = stock.commit().mutate(a, add(1)).mutate(b, add(1)).await.unwrap_err();
    assert_reason(&refused, "CROSS_SHARD_BATCH");

    // Together, the patches would break the schema.
    docs.commit().put(a, valid).put(b, valid).await.unwrap();
    let patch = async |number: usize| {
        let patch = || Operations::new().patch(format!(r#"{{"{number}":1}}"#));
        docs.commit()
            .mutate(a, patch())
            .mutate(b, patch())
            .await
            .map_err(|it| assert_reason(&it, "SCHEMA_VIOLATION"))
    };
    assert_eq!(join_all((0..8).map(patch)).await.iter().flatten().count(), 3);
    assert_eq!(text(&docs, a).await, text(&docs, b).await);
    let failed = docs.commit().check_absent(b).put(a, valid).await.unwrap().failed;
    assert_eq!(failed[0].versions.len(), 1);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_and_the_default_time_to_live_apply_to_the_whole_commit() {
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let with_quota = |bytes, keys| pb::NamespacePolicy {
        quota: Some(pb::Quota { bytes, keys }),
        ..held_by_all()
    };
    let default_ttl = Some(Duration::from_secs(600).try_into().unwrap());
    world.create("one", pb::Rule::Lww, with_quota(0, 1)).await;
    world.create("sets", pb::Rule::Set, with_quota(300, 0)).await;
    world
        .create("brief", pb::Rule::Lww, pb::NamespacePolicy { default_ttl, ..held_by_all() })
        .await;
    let [one, sets, brief] =
        ["one", "sets", "brief"].map(|name| world.client("us").namespace(name));
    let names = two_keys(&world.cluster, "k");
    let ([a, b], insert) = (&names, || Operations::new().insert("m".repeat(200)));
    for both in [
        one.commit().put(a, "v").put(b, "v"),
        sets.commit().mutate(a, insert()).mutate(b, insert()),
    ] {
        assert_reason(&both.await.unwrap_err(), "QUOTA_EXCEEDED");
        assert_eq!(count_parts(&world.cluster), 0);
    }

    let id = new_request_id();
    let first = || one.commit().check_absent(b).put(a, "v").request_id(id);
    let results = first().await.unwrap().results;
    sets.mutate(a, insert()).await.unwrap();
    for (from, to) in [(a, b), (b, a)] {
        let rename = |value| one.commit().check_value(from, value).delete(from).put(to, "v");
        assert!(!rename("other").await.unwrap().committed);
        assert!(rename("v").await.unwrap().committed);
        assert!(sets.commit().delete(from).mutate(to, insert()).await.unwrap().committed);
        assert_eq!(first().await.unwrap().results, results);
    }

    // The clock advances between the steps.
    let (mut commit, mut offset_ms) =
        (pin!(brief.commit().put(a, "v").put(b, "v").into_future()), 0);
    let first_shard = world.cluster.nodes[0].running().shards().replica(ShardId(0)).unwrap();
    let mut applied = first_shard.store().watch_applied();
    loop {
        tokio::select! {
            result = &mut commit => break assert!(result.unwrap().committed),
            _ = applied.changed() => offset_ms += 10,
        }
        first_shard.clock().set_offset_ms(offset_ms);
    }
    drop(first_shard);
    let found = brief.batch_get(names.clone()).await.unwrap();
    let [of_a, of_b] = [0, 1].map(|index| found[index].versions[0].expire_time.unwrap());
    assert_eq!(of_a, of_b);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_home_executes_it_and_the_sending_region_shows_all_parts() {
    let world = World::start_with(&[("us", 1), ("eu", 3)], |_| {}).await;
    let interval = Some(Duration::from_secs(600).try_into().unwrap());
    let replication = Some(pb::ReplicationSchedule { interval, ..Default::default() });
    let mut policy = pb::NamespacePolicy { replication, ..with_home(held_by_all(), "us") };
    let other_home = pb::Home { prefix: "eu/".into(), region: "eu".into() };
    policy.writes.get_or_insert_default().homes.push(other_home);
    world.create("homed", pb::Rule::Lww, policy).await;
    world.cluster.wait_for_newest_level().await;
    let ([a, b], eu) = (&two_keys(&world.cluster, "k"), world.client("eu").namespace("homed"));
    let us = world.client("us").namespace("homed");
    eu.commit().put(a, "1").put(b, "1").await.unwrap();
    let without_session = eu.with_session(&Session::new());
    assert_eq!([text(&without_session, a).await, text(&without_session, b).await], ["1"; 2]);
    us.commit().put(a, "2").put(b, "2").ack_regions(1).await.unwrap();
    assert_eq!([text(&without_session, a).await, text(&without_session, b).await], ["2"; 2]);

    let [_, elsewhere] = &two_keys(&world.cluster, "eu/");
    for keys in [&us, &eu] {
        assert_reason(
            &keys.commit().put(a, "3").put(elsewhere, "3").await.unwrap_err(),
            "CROSS_HOME_BATCH",
        );
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_home_answers_a_repeat_whose_first_shard_was_only_checked() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let at = |home| {
        let mut policy = with_home(held_by_all(), home);
        policy.writes.get_or_insert_default().elsewhere = pb::Elsewhere::Refuse.into();
        policy
    };
    world.create("homed", pb::Rule::Lww, at("us")).await;
    let ([a, b], keys) = (&two_keys(&world.cluster, "k"), world.client("us").namespace("homed"));
    let (commit, id) =
        (|id| keys.commit().check_absent(a).put(b, "v").request_id(id), new_request_id());
    let first = commit(id).await.unwrap().results;
    world.apply("homed", at("eu")).await;
    assert_eq!(commit(id).await.unwrap().results, first);
    assert_reason(&commit(new_request_id()).await.unwrap_err(), "NOT_HOME");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_waits_for_its_session_and_contexts_without_holding_a_lock() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.cluster.wait_for_newest_level().await;
    let ([a, b], session) = (&two_keys(&world.cluster, "k"), Session::new());
    let [us, eu] = ["us", "eu"].map(|it| world.client(it).namespace("default"));
    world.cut("us", "eu");
    let context = eu.with_session(&session).put(b, "eu").await.unwrap().context;
    let with_session = || us.with_session(&session).commit().put(a, "1").check_present(b);
    let with_context = || us.commit().put(a, "2").check_context(b, context.clone());
    for commit in [with_session(), with_context()] {
        let refused = commit.deadline(Duration::from_secs(3)).await.unwrap_err();
        assert_reason(&refused, "SESSION_NOT_CAUGHT_UP");
        assert_eq!(count_parts(&world.cluster), 0);
    }
    world.heal();
    for commit in [with_session(), with_context()] {
        assert!(commit.deadline(tombolo_testing::TIMEOUT).await.unwrap().committed);
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_are_checked_for_the_keys_of_every_shard() {
    let mut cluster =
        Cluster::start_configured(&[("us", 3)], 2, tombolo_testing::with_cluster_key).await;
    let root = cluster.client("us").await;
    let (_, secret) =
        create_user(&root, "app", vec![grant(pb::Verb::Write, "default", "own/")]).await;
    protect(&mut cluster).await;
    let keys = connect(&cluster, "us", &secret).await.namespace("default");
    let ([a, b], [_, foreign]) = (&two_keys(&cluster, "own/"), &two_keys(&cluster, "other/"));
    assert!(keys.commit().put(a, "v").put(b, "v").await.unwrap().committed);
    for commit in
        [keys.commit().put(a, "w").put(foreign, "w"), keys.commit().put(a, "w").check_absent(b)]
    {
        assert_reason(&commit.await.unwrap_err(), "PERMISSION_DENIED");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_region_and_a_restored_cluster_commit_over_their_restored_keys() {
    let (mut cluster, us, _) = Cluster::start_pair(2).await;
    let [place, whole] = [(); 2].map(|()| TempDir::new().unwrap());
    let [a, b] = &two_keys(&cluster, "k");
    let replace = async |cluster: &Cluster, region, old: &'static str, new: &'static str| {
        cluster.wait_for_newest_level().await;
        let keys = cluster.client(region).await.namespace("default");
        let commit = keys.commit().check_value(a, old).check_value(b, old).put(a, new).put(b, new);
        let others = u32::try_from(cluster.nodes.len() - 1).unwrap();
        assert!(commit.ack_regions(others).await.unwrap().committed);
        assert_eq!([text(&keys, a).await, text(&keys, b).await], [new; 2]);
    };
    for key in [a, b] {
        us.namespace("default").put(key, "first").ack_regions(1).await.unwrap();
    }
    replace(&cluster, "eu", "first", "backed up").await;
    cluster.command("eu", "backup create").arg(place.path()).await.succeeds();
    cluster.command("us", "backup create").arg(whole.path()).await.succeeds();
    replace(&cluster, "eu", "backed up", "later").await;

    let node = cluster.node("eu");
    node.stop().await;
    std::fs::remove_dir_all(&node.config.data_dir).unwrap();
    node.config.join = true;
    node.start().await;
    cluster.command("eu", "backup restore").arg(place.path()).await.succeeds();
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", pb::Membership::Active).await;
    replace(&cluster, "eu", "later", "recovered").await;
    replace(&cluster, "us", "recovered", "last").await;
    cluster.stop().await;

    let restored = Cluster::start(&[("us", 1)], 2).await;
    restored.command("us", "backup restore").arg(whole.path()).await.succeeds();
    restored.wait_ready().await;
    replace(&restored, "us", "backed up", "restored").await;
    restored.stop().await;
}
