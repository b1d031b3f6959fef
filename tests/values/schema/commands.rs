//! The settings of values on the command line, and in backups.

use std::path::Path;

use tombolo_testing::{Invocation, tombolo, wait_for_membership};

use super::*;

/// Runs commands in a directory, against one region.
struct Shell<'a>(&'a Path, String);

impl<'a> Shell<'a> {
    fn new(directory: &'a Path, world: &World, region: &str) -> Self {
        Self(directory, world.cluster.addresses(region).remove(0))
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.join(name), text).unwrap();
    }

    fn run(&self, line: &str) -> Invocation {
        tombolo(line).at(&self.1).dir(self.0)
    }

    async fn shows(&self, line: &str, expected: &str) {
        self.run(line).await.shows(expected);
    }

    async fn refuses(&self, line: &str, expected: &str) {
        self.run(line).await.refuses(expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_are_applied_exported_removed_and_rolled_back() {
    let (world, directory) =
        (World::start_with(&[("us", 1)], |_| {}).await, tempfile::tempdir().unwrap());
    world.create("first", pb::Rule::Lww, held_by_all()).await;
    let shell = Shell::new(directory.path(), &world, "us");
    std::fs::create_dir(directory.path().join("policies")).unwrap();
    // As Windows PowerShell saves it.
    let utf16 = "\u{feff}".encode_utf16().chain(STRICT.encode_utf16()).flat_map(u16::to_le_bytes);
    std::fs::write(directory.path().join("policies/order.json"), Vec::from_iter(utf16)).unwrap();
    shell.write(
        "policies/orders.toml",
        "name = 'orders'\nregions = 'all'\nschema = 'order.json'\ndefault_ttl = '1h'\nmax_ttl = '90d'\n\
         quota = { bytes = '10GiB', keys = 1000000 }",
    );
    shell.shows("ctl namespace apply -f policies/orders.toml --wait -o table", "version 1").await;
    let shown = "default_ttl=1h max_ttl=90d quota.bytes=10.00GiB quota.keys=1000000";
    shell.shows("ctl namespace get orders -o table", shown).await;
    shell.shows("ctl namespace get orders -o jsonl", r#""defaultTtl":"3600s""#).await;
    shell.write("orders.tsv", &format!("a\t{VALID}\nb\t{OLD}\n"));
    shell.refuses("load orders.tsv -n orders", "orders.tsv:2").await;

    let exported = shell.run("ctl namespace export orders --files files").await.succeeds();
    let file = std::fs::read_dir(directory.path().join("files")).unwrap().next().unwrap().unwrap();
    assert_eq!(std::fs::read_to_string(file.path()).unwrap(), STRICT);
    assert!(exported.contains("max_ttl = \"90d\""), "{exported}");
    for exported in [exported, shell.run("ctl namespace export orders").await.succeeds()] {
        shell.write("files/orders.toml", &exported);
        let apply = "ctl namespace apply -f files/orders.toml -o table";
        shell.shows(apply, "unchanged, at version 1").await;
    }
    shell.run("ctl namespace update first --max-ttl 10y --wait").await.succeeds();
    shell.run("put k v --ttl 5y -n first").await.succeeds();
    shell.run("ctl namespace update first --max-ttl 6y --wait").await.succeeds();
    let shorten = "ctl namespace update first --max-ttl 1y";
    shell.run(shorten).await.fails(4, "such as key k");
    shell.run(&format!("{shorten} --dry-run")).await.succeeds();
    shell.run(&format!("{shorten} --accept exposure")).await.succeeds();

    shell.refuses("ctl namespace update orders", "a setting to change is required").await;
    shell.refuses("ctl namespace update orders --schema missing.json", "missing.json").await;
    let remove =
        "ctl namespace update orders --no-schema --default-ttl 0s --quota-bytes 0 --wait -o table";
    shell
        .shows(remove, "remove the schema, remove the default TTL, remove the quota of bytes")
        .await;
    shell
        .shows("ctl namespace history orders -o table", "  max_ttl=90d quota.keys=1000000\n")
        .await;
    shell.run("load orders.tsv -n orders").await.succeeds();
    shell
        .shows("ctl namespace rollback orders --to 1 --dry-run -o table", "1 of 2 stored values")
        .await;
    shell.shows("ctl namespace rollback orders --to 1 -o table", "version 3").await;
    shell.refuses(r#"put c {"quantity":0} -n orders"#, "(policy version 3) at /quantity").await;

    shell
        .run("ctl namespace create other --rule json --schema policies/order.json")
        .await
        .succeeds();
    shell.refuses(r#"put c {"quantity":0} -n other"#, "SCHEMA_VIOLATION").await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_schema_must_say_what_becomes_of_its_formats_and_unknown_keywords() {
    let (world, directory) =
        (World::start_with(&[("us", 1)], |_| {}).await, tempfile::tempdir().unwrap());
    world.cluster.wait_for_newest_level().await;
    let shell = Shell::new(directory.path(), &world, "us");
    // The file is larger than a request.
    shell.write("day.json", &format!(r#"{{"format": {} "date"}}"#, " ".repeat(5 << 20)));
    shell.refuses("ctl namespace create days --schema day.json", "check nothing: `date`").await;
    shell.write("loose.json", r#"{"format": "date", "x-enforce-formats": false}"#);
    shell.run("ctl namespace create days --schema loose.json").await.succeeds();
    let misspelled = r#"{"minimun": 1}"#;
    shell.write("typo.json", misspelled);
    shell.refuses("ctl namespace update days --schema typo.json", "check nothing: `minimun`").await;
    // A schema of a backup is accepted, and from then on it can be applied again.
    world.create("old", pb::Rule::Lww, held_by_all()).await;
    let request = update("old", with_schema(held_by_all(), misspelled), &[]);
    let restore = pb::UpdateNamespaceRequest { restores_schema: true, ..request.clone() };
    world.client("us").admin().update_namespace(restore).await.unwrap();
    assert!(!world.client("us").admin().update_namespace(request).await.unwrap().changed);
    let days = world.client("us").namespace("days");
    days.put("a", r#""2026-02-30""#).await.unwrap();

    shell.refuses("ctl namespace update days --enforce-formats", "--schema").await;
    let enforce = "ctl namespace update days --schema day.json --enforce-formats -o table";
    shell.shows(&format!("{enforce} --dry-run"), "1 of 1 stored values").await;
    assert!(!shell.run(&format!("{enforce} --wait")).await.err.contains("warning"));
    assert_eq!(violation(days.put("a", r#""2026-02-30""#).await), ["", "format", "2"]);
    days.put("a", r#""2026-02-28""#).await.unwrap();

    let (policy, apply) = (
        "name = 'days'\nregions = 'all'\nenforce_formats = true",
        "ctl namespace apply -f days.toml -o table",
    );
    shell.write("days.toml", policy);
    shell.refuses(apply, "needs the path of a file").await;
    let exported = shell.run("ctl namespace export days --files .").await.succeeds();
    for policy in [format!("{policy}\nschema = 'day.json'"), exported] {
        shell.write("days.toml", &policy);
        shell.shows(apply, "unchanged, at version 2").await;
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schemas_survive_the_loss_of_a_region_and_a_restore_in_another_cluster() {
    let (mut old, directory) =
        (World::start_with(&US_AND_EU, |_| {}).await, tempfile::tempdir().unwrap());
    old.create("orders", pb::Rule::Lww, with_schema(held_by_all(), LOOSE)).await;
    old.client("us").namespace("orders").put("a", OLD).ack_regions(1).await.unwrap();
    old.client("us").namespace("orders").put("c", VALID).ack_regions(1).await.unwrap();
    old.cluster.wait_for_newest_level().await;
    old.apply("orders", with_schema(held_by_all(), &drafts::large_schema())).await;

    let node = old.cluster.node("eu");
    node.stop().await;
    std::fs::remove_dir_all(&node.config.data_dir).unwrap();
    node.config.join = true;
    let (us, eu) = (old.client("us"), old.cluster.start_region("eu").await);
    us.admin().recover_region("eu").await.unwrap();
    wait_for_membership(&us, "eu", pb::Membership::Active).await;
    old.wait_finished("orders").await;
    assert_eq!(values(&eu, "orders").await.len(), 2);
    assert_eq!(violation(eu.namespace("orders").put("b", OLD).await)[1], "minimum");
    Shell::new(directory.path(), &old, "eu").run("backup create backups").await.succeeds();
    old.stop().await;

    let key = "the key of the new cluster";
    let new = World::start_with(&[("sa", 1)], |it| it.cluster_key = Some(key.into())).await;
    let (shell, sa) = (Shell::new(directory.path(), &new, "sa"), new.client("sa"));
    shell.run("backup restore backups").await.succeeds();
    assert_eq!(values(&sa, "orders").await.len(), 2);
    assert_eq!(
        violation(sa.namespace("orders").put("b", OLD).await),
        ["/quantity", "minimum", "3"]
    );
    shell.run("ctl namespace rollback orders --to 1").await.succeeds();
    sa.namespace("orders").put("b", OLD).await.unwrap();

    // A copy into another namespace is written like any other value.
    new.create("copy", pb::Rule::Lww, with_schema(held_by_all(), STRICT)).await;
    shell
        .refuses(
            "backup restore backups -n orders --as copy --accept loss",
            "1 key, which is named",
        )
        .await;
    assert_eq!(values(&sa, "copy").await, [(b"c".to_vec(), vec![VALID.into()])]);
    new.stop().await;
}
