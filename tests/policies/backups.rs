//! Backups of regions that hold only some namespaces, and where they can be restored.

use std::time::Duration;

use tempfile::TempDir;
use tombolo_backup::{
    Backup, Begin, PartWriter, Recipients, ShardIndex, Summary, Target, shard_map, shard_order,
};
use tombolo_client::Client;
use tombolo_core::ShardId;
use tombolo_proto::v1::{
    self as pb, backup_service_client::BackupServiceClient, export_shard_response::Body,
    namespace_service_client::NamespaceServiceClient,
};
use tombolo_testing::{
    Cluster, Invocation, US_AND_EU, at_level, channel, metric, random_bytes, values, wait_for_keys,
    wait_for_membership, wait_for_namespace, wait_until,
    world::{SHARDS, World, held_by, key_in, marker, reason, with_home},
};

const KEYS: usize = 8;

/// A directory for backups.
struct Place(TempDir);

impl Place {
    /// Backs up a region. Also returns what the command printed to standard error.
    async fn create(cluster: &Cluster, region: &str) -> (Self, String) {
        let place = Self(TempDir::new().expect("a directory"));
        let printed = place.run("create", &[], cluster, region).await.reports();
        (place, printed)
    }

    /// Prepares `tombolo backup`.
    fn run(&self, command: &str, more: &[&str], cluster: &Cluster, region: &str) -> Invocation {
        cluster.command(region, &format!("backup {command}")).arg(self.0.path()).args(more)
    }

    /// The summary of the newest backup, and all of its messages.
    async fn read(&self) -> (Summary, Vec<Body>) {
        let target = Target::open(&self.0.path().display().to_string()).expect("a directory");
        let (backup, summary) = Backup::open(&target, None).await.expect("a backup");
        let mut bodies = Vec::new();
        for shard in 0..summary.shards {
            let index = backup.complete_shard(shard).await.expect("an index");
            for number in 0..index.parts.len() {
                let part = backup.part(&index, number).await.expect("a part");
                bodies.extend(part.filter_map(|message| message.expect("a message").body));
            }
        }
        (summary, bodies)
    }

    async fn contains(&self, marker: &str) -> bool {
        let has_marker = |item: &bytes::Bytes| String::from_utf8_lossy(item).contains(marker);
        self.read().await.1.iter().any(|body| match body {
            Body::Items(items) => items.records.iter().chain(&items.ledger).any(has_marker),
            Body::Cut(_) => false,
        })
    }
}

/// Writes keys of all shards, with a text in each key and value.
async fn fill(client: &Client, namespace: &str, text: &str) {
    for number in 0..KEYS {
        let put = client.namespace(namespace).put(format!("{text}-{number}"), text.to_owned());
        put.await.expect("written");
    }
}

/// Restarts a region with an empty data directory.
async fn lose_disks(world: &mut World, region: &str) {
    let node = world.cluster.node(region);
    node.stop().await;
    std::fs::remove_dir_all(&node.config.data_dir).expect("removed");
    node.config.join = true;
    world.cluster.start_region(region).await;
}

async fn recover(world: &World, region: &str) {
    let us = world.client("us");
    us.admin().recover_region(region).await.expect("decided");
    wait_for_membership(&us, region, pb::Membership::Active).await;
}

/// The holders and homes of a namespace.
async fn regions_of(client: &Client, name: &str) -> (Vec<String>, Vec<String>) {
    let policy = client.admin().get_namespace(name).await.expect("it exists").policy;
    let pb::NamespacePolicy { regions, writes, .. } = policy.expect("a policy");
    let homes = writes.unwrap_or_default().homes.into_iter().map(|home| home.region);
    (regions.unwrap_or_default().names, homes.collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_restored_only_at_its_level() {
    let source = Cluster::start(&[("us", 1)], SHARDS).await;
    source.wait_for_newest_level().await;
    fill(&source.client("us").await, "default", "kept").await;
    let (place, _) = Place::create(&source, "us").await;
    assert_eq!(place.read().await.0.level, Some(6));
    source.stop().await;

    let target = Cluster::start_configured(&[("us", 1)], SHARDS, |it| at_level(it, 5)).await;
    place.run("restore", &[], &target, "us").await.refuses("release level 6");
    let us = target.client("us").await;
    us.admin().finish_upgrade().await.unwrap();
    place.run("restore", &[], &target, "us").await.reports();
    assert_eq!(values(&target.client("us").await, "default").await.len(), KEYS);
    target.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_only_what_the_region_holds_and_names_the_rest() {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    let (cluster, eu, secret) = (&world.cluster, world.client("eu"), marker());

    world.create("orders", pb::Rule::Lww, held_by(&["eu"])).await;
    fill(&eu, "orders", &secret).await;
    let node = &cluster.nodes[0];
    let age = async || metric(node, "tombolo_backup_namespace_age_seconds").await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let (of_us, printed) = Place::create(cluster, "us").await;
    assert!(printed.contains("lacks namespace `orders`"), "{printed}");
    let unsaved = age().await;
    assert!(unsaved >= 10.0, "the backup of us does not count: {unsaved}");
    assert!(printed.contains("backups of eu"), "{printed}");
    assert!(!of_us.contains(&secret).await);
    let (summary, _) = of_us.read().await;
    let orders = &summary.policies["orders"];
    assert_eq!((summary.format, orders.missing, &orders.holders), (3, true, &vec!["eu".into()]));
    let verified = of_us.run("verify", &[], cluster, "us").await.reports();
    assert!(verified.contains("lacks namespace `orders`"), "{verified}");
    let (of_eu, printed) = Place::create(cluster, "eu").await;
    assert!(!printed.contains("lacks") && of_eu.contains(&secret).await, "{printed}");
    wait_until("the backup of eu counts", async || age().await < unsaved).await;
    of_eu.run("verify", &[], cluster, "eu").await.succeeds();

    // An earlier program would store the data without its policy.
    let mut service = BackupServiceClient::new(world.channel("eu").await);
    let refused = service.export_shard(pb::ExportShardRequest::default()).await.unwrap_err();
    assert_eq!(reason(&refused), "REQUEST_INVALID");

    world.create("copy", pb::Rule::Lww, held_by(&["eu"])).await;
    let copy = async |place: &Place, region, arguments: &[&str]| {
        let arguments = [&["-n", "orders", "--as"], arguments].concat();
        place.run("restore", &arguments, cluster, region).await
    };
    copy(&of_eu, "us", &["copy"]).await.refuses("us does not hold namespace `copy`");
    let refused = copy(&of_eu, "eu", &["default"]).await.error();
    assert!(refused.contains("held by all regions") && refused.contains("--rehome"), "{refused}");
    copy(&of_us, "eu", &["copy"]).await.refuses("lacks namespace `orders`");
    copy(&of_eu, "eu", &["copy"]).await.succeeds();
    assert_eq!(values(&eu, "copy").await, values(&eu, "orders").await);
    assert!(values(&eu, "default").await.is_empty());
    assert!(world.files_with("us", &secret).is_empty());
    copy(&of_eu, "eu", &["default", "--rehome"]).await.succeeds();
    wait_for_keys(&world.client("us"), "default", KEYS).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_that_is_still_being_copied_is_missing() {
    let world = World::start().await;
    world.create("orders", pb::Rule::Lww, held_by(&["eu"])).await;
    fill(&world.client("eu"), "orders", "old").await;
    world.cut("eu", "ap");
    world.update("orders", held_by(&["eu", "ap"])).await.unwrap();
    let is_seeding = |it: &pb::RegionProgress| it.stage() == pb::NamespaceStage::Seeding;
    world.wait_for_progress(("ap", "ap"), "orders", is_seeding).await;
    let place = Place(TempDir::new().unwrap());
    place
        .run("create", &[], &world.cluster, "ap")
        .await
        .fails(1, "`orders`, which region ap was still copying");
    assert!(place.read().await.0.policies["orders"].missing);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_is_recovered_with_a_backup() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let (us, eu, secret) = (world.client("us"), world.client("eu"), marker());
    world.create("orders", pb::Rule::Lww, held_by(&["eu"])).await;
    world.create("seats", pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "us")).await;
    fill(&eu, "orders", &secret).await;
    fill(&us, "seats", "before").await;
    wait_for_keys(&eu, "seats", KEYS).await;
    let (of_us, _) = Place::create(&world.cluster, "us").await;
    let (of_eu, _) = Place::create(&world.cluster, "eu").await;
    lose_disks(&mut world, "eu").await;
    fill(&us, "seats", "after").await;
    us.namespace("seats").delete("before-0").await.unwrap();

    of_us
        .run("restore", &[], &world.cluster, "eu")
        .await
        .refuses("lacks `orders`, which only eu holds");
    of_eu.run("restore", &[], &world.cluster, "eu").await.succeeds();
    recover(&world, "eu").await;
    wait_for_keys(&eu, "orders", KEYS).await;
    wait_for_keys(&eu, "seats", 2 * KEYS - 1).await;
    fill(&eu, "orders", "later").await;
    for name in ["orders", "seats"] {
        world.wait_finished(name).await;
    }
    assert!(eu.admin().list_reviews(None, 10).await.unwrap().reviews.is_empty());
    assert!(world.files_with("us", &secret).is_empty());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_imports_nothing_that_it_does_not_hold() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let (us, secret) = (world.client("us"), marker());
    world.create("orders", pb::Rule::Lww, held_by(&["us"])).await;
    fill(&us, "orders", &secret).await;
    fill(&us, "default", "public").await;
    let (place, _) = Place::create(&world.cluster, "us").await;
    lose_disks(&mut world, "eu").await;

    place
        .run("restore", &["--rehome"], &world.cluster, "eu")
        .await
        .refuses("--rehome is for a new cluster");
    let printed = place.run("restore", &[], &world.cluster, "eu").await.reports();
    assert!(printed.contains("`orders` was left out"), "{printed}");
    // The server refuses the beginning of the namespace by itself.
    let cut = place.read().await.1.into_iter().find_map(|body| match body {
        Body::Cut(cut) if cut.name == "orders" => Some(cut),
        Body::Cut(_) | Body::Items(_) => None,
    });
    let mut service = BackupServiceClient::new(world.channel("eu").await);
    for record_policy in [true, false] {
        let request = pb::ImportShardRequest {
            incarnation: 2,
            cut: cut.clone(),
            record_policy,
            rehome: true,
            ..Default::default()
        };
        assert_eq!(reason(&service.import_shard(request).await.unwrap_err()), "NOT_HOLDER");
    }
    recover(&world, "eu").await;
    wait_for_keys(&world.client("eu"), "default", KEYS).await;
    world.wait_finished("orders").await;
    assert!(world.files_with("eu", &secret).is_empty());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_backup_does_not_undo_a_change_of_the_holders() {
    let mut world = World::start_with(&US_AND_EU, |_| {}).await;
    let (us, eu) = (world.client("us"), world.client("eu"));
    world.create("orders", pb::Rule::Lww, held_by(&["us", "eu"])).await;
    fill(&eu, "orders", "order").await;
    let (place, _) = Place::create(&world.cluster, "eu").await;
    world.apply("orders", held_by(&["us"])).await;
    lose_disks(&mut world, "eu").await;
    place.run("restore", &[], &world.cluster, "eu").await.succeeds();
    recover(&world, "eu").await;
    let is_absent = |it: &pb::RegionProgress| it.stage() == pb::NamespaceStage::Absent;
    world.wait_for_progress(("eu", "eu"), "orders", is_absent).await;
    world.wait_finished("orders").await;
    let refused = eu.namespace("orders").get("order-0").await.unwrap_err();
    assert_eq!(refused.reason(), Some("NOT_HOLDER"), "{refused}");
    assert_eq!(values(&us, "orders").await.len(), KEYS);
    world.stop().await;
}

/// The new region has the name of one former region, and the number of the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_takes_what_its_region_held_and_has_no_holder_for_the_rest() {
    let old = World::start_with(&US_AND_EU, |_| {}).await;
    old.create("orders", pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "eu")).await;
    old.create("taxes", pb::Rule::Lww, held_by(&["us"])).await;
    old.create("empty", pb::Rule::Lww, held_by(&["eu"])).await;
    fill(&old.client("eu"), "orders", "order").await;
    fill(&old.client("us"), "taxes", "tax").await;
    let (of_us, _) = Place::create(&old.cluster, "us").await;
    let (of_eu, _) = Place::create(&old.cluster, "eu").await;
    old.stop().await;

    let new = World::start_with(&[("eu", 1)], |_| {}).await;
    let eu = new.client("eu");
    of_eu.run("restore", &[], &new.cluster, "eu").await.fails(4, "add --accept loss");
    assert_eq!(eu.admin().list_namespaces().await.unwrap().len(), 1, "nothing has changed");
    let printed = of_eu.run("restore", &["--accept", "loss"], &new.cluster, "eu").await.reports();
    assert!(printed.contains("lacks namespace `taxes` (held by us)"), "{printed}");
    assert_eq!(values(&eu, "orders").await.len(), KEYS);
    assert_eq!(regions_of(&eu, "orders").await, (vec!["eu".into()], vec!["eu".into()]));
    for name in ["orders", "empty"] {
        fill(&eu, name, "new").await;
        new.wait_finished(name).await;
    }
    let refused = eu.namespace("taxes").get("tax-0").await.unwrap_err();
    assert_eq!(refused.reason(), Some("NOT_HOLDER"), "{refused}");

    new.apply("taxes", held_by(&["eu"])).await;
    let arguments = ["-n", "taxes", "--as", "taxes", "--rehome"];
    of_us.run("restore", &arguments, &new.cluster, "eu").await.succeeds();
    let repeated = of_eu.run("restore", &["--yes"], &new.cluster, "eu").await.reports();
    assert!(repeated.contains("nothing was restored"), "{repeated}");
    assert_eq!(values(&eu, "taxes").await.len(), KEYS);
    assert_eq!(values(&eu, "orders").await.len(), 2 * KEYS);
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_region_takes_over_counters_and_homes_only_with_rehome() {
    let old = World::start_with(&US_AND_EU, |_| {}).await;
    let (us, eu) = (old.client("us"), old.client("eu"));
    old.create("stock", pb::Rule::Bounded, held_by(&["us", "eu"])).await;
    old.create("seats", pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "us")).await;
    us.namespace("stock").add("hats", 60).ack_regions(1).await.unwrap();
    eu.namespace("stock").add("hats", 50).await.unwrap();
    eu.namespace("stock").add("hats", -10).await.unwrap();
    old.fail_over("eu", "seats").await;
    old.wait_finished("seats").await;
    eu.namespace("seats").put("1a", "old").await.unwrap();
    let (place, _) = Place::create(&old.cluster, "eu").await;
    old.stop().await;

    let key = "the key of the new cluster";
    let new = World::start_with(&[("sa", 1)], |it| it.cluster_key = Some(key.into())).await;
    let sa = new.client("sa");
    let refused = place.run("restore", &[], &new.cluster, "sa").await.error();
    assert!(refused.contains("`seats` was held by us, eu"), "{refused}");
    assert!(refused.contains("--rehome"), "{refused}");
    assert_eq!(sa.admin().list_namespaces().await.unwrap().len(), 1, "nothing has changed");

    place.run("restore", &["--rehome"], &new.cluster, "sa").await.succeeds();
    assert_eq!(regions_of(&sa, "seats").await, (vec!["sa".into()], vec!["sa".into()]));
    let (seats, stock) = (sa.namespace("seats"), sa.namespace("stock"));
    assert_eq!(seats.get("1a").await.unwrap().value().unwrap(), "old");
    seats.put("1a", "new").await.unwrap();
    assert_eq!(seats.get("1a").await.unwrap().value().unwrap(), "new");
    assert_eq!(stock.get("hats").await.unwrap().counter(), 100);
    stock.add("hats", -100).await.unwrap();
    let refused = stock.add("hats", -1).await.unwrap_err();
    assert_eq!(refused.reason(), Some("COUNTER_INSUFFICIENT"), "{refused}");
    // Shards record only what is authenticated with the new key.
    new.apply("seats", held_by(&["sa"])).await;

    new.create("stock-old", pb::Rule::Bounded, held_by(&["sa"])).await;
    let arguments = ["-n", "stock", "--as", "stock-old", "--rehome"];
    place.run("restore", &arguments, &new.cluster, "sa").await.succeeds();
    assert_eq!(sa.namespace("stock-old").get("hats").await.unwrap().counter(), 100);
    sa.namespace("stock-old").add("hats", -100).await.unwrap();
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_joins_a_restored_cluster_holds_nothing_until_a_policy_names_it() {
    let (old, secret) = (World::start_with(&US_AND_EU, |_| {}).await, marker());
    old.create("orders", pb::Rule::Lww, held_by(&["us", "eu"])).await;
    fill(&old.client("us"), "orders", &secret).await;
    let (place, _) = Place::create(&old.cluster, "us").await;
    old.stop().await;

    let mut new = Cluster::start_prepared(&US_AND_EU, SHARDS, async |nodes| {
        nodes[0].config.regions.truncate(1);
        nodes[1].config.regions[1].number = 3;
        (nodes[1].starts_later, nodes[1].config.join) = (true, true);
    })
    .await;
    place.run("restore", &[], &new, "us").await.succeeds();
    let us = new.client("us").await;
    new.node("eu").start().await;
    let link = new.node("eu").config.listen.link.clone();
    us.admin().add_region("eu", 3, vec![link]).await.unwrap();
    wait_for_membership(&us, "eu", pb::Membership::Active).await;
    let eu = new.client("eu").await;
    wait_for_namespace(&eu, "default").await;
    let refused = eu.namespace("orders").scan().collect().await.unwrap_err();
    assert_eq!(refused.reason(), Some("NOT_HOLDER"), "{refused}");
    assert!(!Place::create(&new, "eu").await.0.contains(&secret).await);

    let policy = Some(held_by(&["us", "eu"]));
    let namespace = Some(pb::Namespace { name: "orders".to_owned(), policy, ..Default::default() });
    let update = pb::UpdateNamespaceRequest { namespace, ..Default::default() };
    let is_known = async || us.admin().get_region("eu").await.unwrap().level == 6;
    wait_until("us knows the release level of eu", is_known).await;
    let mut service = NamespaceServiceClient::new(channel(&new.nodes[0]).await);
    service.update_namespace(update).await.unwrap();
    wait_for_keys(&eu, "orders", KEYS).await;
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_during_a_change_of_the_schema_has_the_earlier_one() {
    let with_schema = |text: &'static str| pb::NamespacePolicy {
        schema: Some(pb::Attachment { content: text.into(), hash: String::new() }),
        ..held_by(&["us"])
    };
    let world = World::start_with(&[("us", 1)], |_| {}).await;
    world.create("orders", pb::Rule::Lww, with_schema(r#"{"type": "integer"}"#)).await;
    // More than the connection buffers, so that the export waits between the catalog and `orders`.
    let (us, shard) =
        (world.client("us"), shard_order(&shard_map(SHARDS.into(), &[])).next_back().unwrap());
    let value = random_bytes(0, 600_000);
    for number in 0..16 {
        let key = key_in(ShardId(shard.try_into().unwrap()), &format!("{number}-"));
        us.namespace("default").put(key, value.clone()).await.unwrap();
    }
    let mut service = BackupServiceClient::new(world.channel("us").await);
    let request = pb::ExportShardRequest { shard, keeps_policies: true, ..Default::default() };
    let mut export = service.export_shard(request).await.unwrap().into_inner();
    let mut next = export.message().await.unwrap();
    world.apply("orders", with_schema(r#"{"type": "string"}"#)).await;

    let (place, id) = (Place(TempDir::new().unwrap()), us.cluster().await.unwrap().cluster_id);
    let target = Target::open(&place.0.path().display().to_string()).unwrap();
    let recipients = Recipients::new(Vec::new()).unwrap();
    let backup =
        Backup::begin(&target, Begin::new(&id, "us", SHARDS.into(), &recipients)).await.unwrap();
    let (mut index, mut part) = (ShardIndex { shard, ..Default::default() }, PartWriter::default());
    while let Some(message) = next {
        index.count(&message).unwrap();
        if part.add(&message) {
            backup.add_part(&mut index, &mut part).await.unwrap();
        }
        next = export.message().await.unwrap();
    }
    backup.add_part(&mut index, &mut part).await.unwrap();
    backup.finish_shard(&index).await.unwrap();
    let other = pb::ExportShardRequest { shard: 1 - shard, ..request };
    let mut export = service.export_shard(other).await.unwrap().into_inner();
    let mut index = ShardIndex { shard: other.shard, ..Default::default() };
    while let Some(message) = export.message().await.unwrap() {
        index.count(&message).unwrap();
        part.add(&message);
    }
    backup.add_part(&mut index, &mut part).await.unwrap();
    backup.finish_shard(&index).await.unwrap();
    backup.finish("test").await.unwrap();
    world.stop().await;

    let restored = Cluster::start(&[("us", 1)], SHARDS).await;
    place.run("restore", &[], &restored, "us").await.reports();
    let orders = restored.client("us").await.namespace("orders");
    orders.put("a", "1").await.unwrap();
    assert_eq!(orders.put("a", "true").await.unwrap_err().reason(), Some("SCHEMA_VIOLATION"));
    restored.stop().await;
}
