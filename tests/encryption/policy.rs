//! Namespaces whose policy requires encrypted holders.

use tempfile::TempDir;
use tombolo::{assignment, config::Config};
use tombolo_proto::v1 as pb;
use tombolo_testing::{
    Cluster, Invocation, US_AND_EU, encrypted, free_address, in_time,
    markdown::read,
    program, put_request, wait_for_keys, wait_for_membership, wait_until, wait_until_paused,
    world::{SHARDS, World, held_by, marker, reason, with_home},
};

fn encrypted_in(regions: &[&str]) -> pb::NamespacePolicy {
    pb::NamespacePolicy { require_encryption: Some(true), ..held_by(regions) }
}

fn plain(config: &mut Config) {
    config.storage.key_file = None;
}

/// The refusal of a node without a key that asks the first node to join, at this Raft address.
async fn refusal(cluster: &Cluster, raft: String) -> String {
    let (mut config, dir) = (cluster.nodes[0].config.clone(), TempDir::new().expect("created"));
    plain(&mut config);
    config.data_dir = dir.path().join("data");
    let node = &mut config.nodes[0];
    [node.client, node.link, node.http] = [(); 3].map(|()| free_address());
    node.raft = raft;
    let joined =
        in_time("an answer", assignment::join(&config, &config.listen.raft, |_| false)).await;
    joined.expect_err("refused").to_string()
}

/// Waits until eu reports that it cannot hold `orders`, and has had the chance to copy it.
async fn wait_until_eu_is_blocked(world: &mut World) {
    wait_until("eu reports the problem", async || {
        let status = world.cluster.command("eu", "ctl status -o json").await;
        status.out.contains("orders requires encryption, so region eu")
    })
    .await;
    world.cluster.node("eu").wait_for_passes("policies", 2 * u64::from(SHARDS)).await;
    let status = world.status("us", "orders").await.expect("a status");
    let eu = status.regions.iter().find(|it| it.region == "eu").expect("a row");
    assert!(eu.waits_for.concat().contains("nodes must be encrypted"), "{status:?}");
}

/// The refusal of a write in eu.
async fn refused_write(world: &World, text: &str) -> String {
    let request =
        pb::PutRequest { namespace: "orders".into(), ..put_request(text.to_owned(), "new") };
    let mut service = pb::kv_service_client::KvServiceClient::new(world.channel("eu").await);
    service.put(request).await.expect_err("refused").message().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_encrypted_regions_become_holders_and_the_requirement_is_not_lost() {
    let only_eu = |it: &mut Config| if it.region == "eu" { encrypted(it) } else { plain(it) };
    let world = World::start_with(&US_AND_EU, only_eu).await;
    let ctl = |line: &str| world.cluster.command("us", &format!("ctl namespace {line}"));
    let is_required =
        async || ctl("export orders").await.succeeds().contains("require_encryption = true");
    world.create("orders", pb::Rule::Lww, held_by(&["eu"])).await;
    let plan = ctl("update orders --require-encryption --dry-run").await.succeeds();
    assert!(plan.contains("require encryption") && !is_required().await, "{plan}");
    ctl("update orders --require-encryption --wait").await.succeeds();
    let problem = "region `us` has unencrypted files on node 1";
    ctl("update orders --regions eu,us --dry-run").await.refuses(problem);
    ctl("update orders --regions all").await.refuses("needs a list");

    let dir = TempDir::new().unwrap();
    let (file, exported) = (dir.path().join("policy.toml"), ctl("export orders").await.succeeds());
    std::fs::write(&file, exported.replace("orders", "other").replace("\"eu\"", "\"us\"")).unwrap();
    ctl("apply").arg("-f").arg(&file).await.refuses(problem);

    // As a client sends it that does not know the field. It needs no answer from the holder.
    world.cut_off("eu");
    let labels = [("require_encryption".to_owned(), "false".to_owned())].into();
    world.update("orders", pb::NamespacePolicy { labels, ..held_by(&["eu"]) }).await.unwrap();
    assert!(is_required().await);
    assert!(ctl("rollback orders --to 1").await.succeeds().contains("stop requiring encryption"));
    let silent = world.update("orders", encrypted_in(&["eu"])).await.unwrap_err();
    assert_eq!(reason(&silent), "POLICY_BUSY", "{silent}");
    assert!(!is_required().await);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_admits_no_plain_node_until_it_has_erased_the_namespace() {
    let mut world = World::start_with(&[("us", 3)], encrypted).await;
    world.create("orders", pb::Rule::Lww, encrypted_in(&["us"])).await;
    world.cluster.make_leader(0).await;
    world.cluster.nodes[2].stop().await;
    // A new node, and one that replaces a lost disk.
    for raft in [free_address(), world.cluster.nodes[2].config.listen.raft.clone()] {
        let refusal = refusal(&world.cluster, raft).await;
        assert!(refusal.contains("holds namespace `orders`, which requires encr"), "{refusal}");
    }
    assert_eq!(world.cluster.roster("us").next_id, 4);

    // The stopped node is known to be encrypted, but cannot prove an erasure.
    world.create("more", pb::Rule::Lww, encrypted_in(&["us"])).await;
    let drop_requirement = "ctl namespace update more --no-require-encryption --wait";
    world.cluster.command("us", drop_requirement).await.succeeds();
    world.client("us").admin().delete_namespace("orders", None).await.unwrap();
    wait_until("only the erasure is left", async || {
        refusal(&world.cluster, free_address()).await.contains("erasing namespace `orders`")
    })
    .await;
    world.cluster.nodes[2].start().await;
    world.wait_finished("orders").await;
    let new = world.cluster.join_configured("us", "", plain).await;
    // It has only a second to answer each time.
    wait_until("node 4 answers", async || {
        let refused = world.update("more", encrypted_in(&["us"])).await.unwrap_err();
        let is_named = refused.message().contains("unencrypted files on node 4");
        assert!(is_named || reason(&refused) == "POLICY_BUSY", "{refused}");
        is_named
    })
    .await;
    world.cluster.nodes[new].stop().await;
    let refused = world.update("more", encrypted_in(&["us"])).await.unwrap_err();
    assert!(refused.message().contains("no answer from node 4"), "{refused}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_node_that_joins_before_the_policy_arrives_gets_no_later_write() {
    let (mut world, secret) = (World::start_with(&US_AND_EU, encrypted).await, marker());
    let (us, eu) = (world.client("us"), world.client("eu"));
    world.create("orders", pb::Rule::Lww, held_by(&["us", "eu"])).await;
    world.cluster.command("eu", "ctl link pause us").await.succeeds();
    wait_until_paused(&eu).await;
    world.update("orders", encrypted_in(&["us", "eu"])).await.unwrap();
    let new = world.cluster.join_configured("eu", "", plain).await;
    world.wait_for_progress(("us", "us"), "orders", |it| it.version == 2).await;
    us.namespace("orders").put(secret.clone(), "new").await.unwrap();
    world.cluster.command("eu", "ctl link resume us").await.succeeds();

    wait_until_eu_is_blocked(&mut world).await;
    assert!(refused_write(&world, &secret).await.contains("requires encryption"));
    assert!(world.files_with("eu", &secret).is_empty());
    eu.admin().remove_node(2, None).await.unwrap();
    wait_for_keys(&eu, "orders", 1).await;
    assert!(world.cluster.nodes[new].files_with(&[&secret]).is_empty());
    assert!(!world.files_with("eu", &secret).is_empty());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_with_a_plain_node_does_not_take_over_as_the_home() {
    let mut world = World::start_with(&US_AND_EU, encrypted).await;
    world.create("orders", pb::Rule::Lww, with_home(held_by(&["us", "eu"]), "us")).await;
    world.cluster.command("eu", "ctl link pause us").await.succeeds();
    wait_until_paused(&world.client("eu")).await;
    world.update("orders", with_home(encrypted_in(&["us", "eu"]), "us")).await.unwrap();
    world.cluster.join_configured("eu", "", plain).await;
    world.cluster.command("eu", "ctl link resume us").await.succeeds();
    wait_until_eu_is_blocked(&mut world).await;

    let request = pb::FailOverRequest { name: "orders".to_owned(), ..Default::default() };
    let refused = world.namespaces("eu").await.fail_over(request).await.unwrap_err();
    assert!(refused.message().contains("requires encryption"), "{refused}");
    world.client("us").namespace("orders").put(marker(), "new").await.unwrap();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_is_rebuilt_without_a_key_waits_for_another_policy() {
    let (mut world, secret) = (World::start_with(&US_AND_EU, encrypted).await, marker());
    let (us, eu) = (world.client("us"), world.client("eu"));
    world.create("orders", pb::Rule::Lww, encrypted_in(&["us", "eu"])).await;
    us.namespace("orders").put(secret.clone(), "kept").await.unwrap();
    let node = world.cluster.node("eu");
    node.stop().await;
    std::fs::remove_dir_all(&node.config.data_dir).unwrap();
    node.config.join = true;
    plain(&mut node.config);
    world.cluster.start_region("eu").await;
    us.admin().recover_region("eu").await.unwrap();

    wait_until_eu_is_blocked(&mut world).await;
    assert!(world.files_with("eu", &secret).is_empty());
    let allowed = pb::NamespacePolicy { require_encryption: Some(false), ..held_by(&["us", "eu"]) };
    world.apply("orders", allowed).await;
    wait_for_membership(&us, "eu", pb::Membership::Active).await;
    wait_for_keys(&eu, "orders", 1).await;
    assert!(!world.files_with("eu", &secret).is_empty());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_restored_only_with_encryption() {
    let (source, secret) = (World::start_with(&[("us", 1)], encrypted).await, marker());
    let place = TempDir::new().unwrap();
    let run = |cluster: &Cluster, line: &str| cluster.command("us", line).arg(place.path());
    run(&source.cluster, "backup follow").await.fails(4, "add --accept exposure");
    source.create("orders", pb::Rule::Lww, encrypted_in(&["us"])).await;
    source.client("us").namespace("orders").put(secret.clone(), "kept").await.unwrap();
    run(&source.cluster, "backup create").await.fails(4, "add --accept exposure");
    // Neither job of the package repeats that.
    let script = read("packaging/daily-backup");
    let script = script.replace("/usr/bin/tombolo", program().to_str().unwrap());
    let daily = Invocation::of("sh").args(["-c", &script, "daily-backup"]).arg(place.path());
    let daily =
        daily.at(&source.cluster.addresses("us")[0]).env("TOMBOLO_BACKUP_RETRY_SECONDS", "0");
    assert!(!daily.await.fails(4, "add --accept exposure").contains("attempt 1 of"));
    assert!(read("packaging/tombolo-backup-follow.service").contains("PreventExitStatus=2 4\n"));
    let dump = |line: &str| source.cluster.command("us", line).dir(place.path());
    for line in ["dump orders.jsonl -n orders", "dump orders.jsonl -n orders --consistency local"] {
        dump(line).await.fails(4, "region us is encrypted");
    }
    // `spawn` redirects standard output to a file.
    for line in ["dump -n orders", "dump /dev/stdout -n orders", "dump other.jsonl"] {
        let refused = dump(line).spawn().end().await;
        refused.fails(4, "add --accept exposure");
        assert_eq!(refused.out, "");
    }
    assert_eq!(place.path().read_dir().unwrap().count(), 0);
    dump("dump orders.jsonl -n orders --accept exposure").await.succeeds();
    for line in ["dump -n orders", "dump /dev/stdout -n orders"] {
        assert!(dump(line).await.succeeds().contains(&secret), "a pipe needs no consent");
    }
    run(&source.cluster, "backup create -n orders").await.fails(2, "all namespaces");
    let warnings = run(&source.cluster, "backup create --accept exposure").await.reports();
    assert!(warnings.contains("is not encrypted"), "{warnings}");
    let copy = run(&source.cluster, "backup restore -n orders --as default --rehome");
    copy.await.refuses("`orders` required encryption, but `default` does not");
    source.stop().await;

    let target = Cluster::start(&[("us", 1)], SHARDS).await;
    run(&target, "backup restore").await.refuses("`orders` requires encryption");
    assert!(target.nodes[0].files_with(&[&secret]).is_empty());
    target.stop().await;

    let mut target = Cluster::start_configured(&[("us", 1)], SHARDS, encrypted).await;
    run(&target, "backup restore").await.succeeds();
    wait_for_keys(&target.client("us").await, "orders", 1).await;
    assert!(refusal(&target, free_address()).await.contains("requires encryption"));
    let after_a_refusal = |config: &mut Config| {
        std::fs::create_dir_all(&config.data_dir).unwrap();
        std::fs::write(config.data_dir.join("directory-id"), "refused-before").unwrap();
        encrypted(config);
    };
    target.join_configured("us", "", after_a_refusal).await;
    assert!(target.roster("us").is_encrypted);
    target.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_requirement_outlasts_a_split_and_ends_in_a_removed_holder() {
        let mut world = World::start_with(&US_AND_EU, encrypted).await;
        world.create("orders", pb::Rule::Lww, encrypted_in(&["us", "eu"])).await;
        world.cluster.split(2 * SHARDS).await;
        world.client("us").namespace("orders").put(marker(), "new").await.unwrap();
        wait_for_keys(&world.client("eu"), "orders", 1).await;
        assert!(refusal(&world.cluster, free_address()).await.contains("holds namespace `orders`"));

        // us cannot hand over its data, so it keeps them.
        world.wait_finished("orders").await;
        world.cut_off("eu");
        world.update("orders", encrypted_in(&["eu"])).await.unwrap();
        wait_until("only the erasure is left", async || {
            refusal(&world.cluster, free_address()).await.contains("erasing namespace `orders`")
        })
        .await;
        world.heal();
        world.wait_finished("orders").await;
        world.cluster.join_configured("us", "", plain).await;
        world.stop().await;
    }
}
