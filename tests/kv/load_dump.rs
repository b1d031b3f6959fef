//! `dump` and `load` as a pair: every rule, deadlines, siblings, and data directories.

use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tempfile::TempDir;
use tombolo_client::{Client, Operations, Value, proto::Rule};
use tombolo_testing::{Cluster, RULES, tombolo, wait_for_namespace, wait_until, with_links_paused};

const HOUR: Duration = Duration::from_secs(3600);

type Content = (Bytes, Option<Value>, Option<SystemTime>);

/// The keys of a namespace, each with all pages of its values, from the oldest.
async fn contents(client: &Client, namespace: &str) -> Vec<(Bytes, Vec<Content>)> {
    let (keys, mut all) = (client.namespace(namespace), Vec::new());
    for entry in keys.scan().collect().await.expect("a scan") {
        let mut got = keys.get(&entry.key).elements_max(10_000).await.expect("a value");
        assert!(!got.partial);
        got.versions.sort_by_key(|version| (version.time, version.dot));
        let values = got.versions.into_iter().map(|it| (it.value, it.typed, it.expire_time));
        all.push((entry.key, values.collect()));
    }
    all
}

/// Leaves the files of a dump that was interrupted after `content`.
async fn leave_unfinished(client: &Client, namespace: &str, file: &Path, content: &[u8]) {
    let cluster = client.cluster().await.expect("a cluster");
    let format = file.extension().expect("a format").display();
    let origin = format!(
        "namespace {namespace} of region us ({:x}) in cluster {}, --format {format}",
        cluster.founding_id, cluster.cluster_id
    );
    std::fs::write(format!("{}.tombolo-args", file.display()), origin).expect("written");
    std::fs::write(format!("{}.tombolo-dump", file.display()), content).expect("written");
}

fn at(path: &[&str]) -> Operations {
    Operations::new().field(path.iter().copied())
}

async fn fill(client: &Client) {
    let lww = client.namespace("lww");
    lww.put("=key", b"\xff\0\r\n").ttl(HOUR).await.expect("put");
    lww.put("empty", "").await.expect("put");
    let siblings = client.namespace("siblings");
    let nothing = siblings.get("both").await.expect("read").context;
    siblings.put("both", b"\xff;=1").context(&nothing).ttl(HOUR).await.expect("put");
    siblings.put("both", "second").context(&nothing).await.expect("put");
    siblings.put("both", "third").context(&nothing).ttl(2 * HOUR).await.expect("put");
    siblings.put("one", "1").await.expect("put");
    let members = |from: u32| (from..from + 750).map(|number| format!("member {number}"));
    let none = Operations::new;
    let mut mutations = vec![
        ("counter", "low", none().add(i64::MIN)),
        ("counter", "top", none().add(i64::MAX)),
        ("counter", "zero", none().add(1).add(-1)),
        ("set", "odd", none().insert("").insert(b"\xff").insert("[1]")),
        ("flag", "on", none().enable()),
        ("max", "k", none().maximum(b"\xff9")),
        ("min", "k", none().minimum("10")),
        ("map", "ada", at(&["address", "city/town"]).assign("Oslo").field(["visits"]).add(-3)),
        ("map", "ada", at(&["best"]).maximum("5").field(["worst"]).minimum("5")),
        ("map", "ada", at(&["vip"]).enable()),
    ];
    for from in [0, 750] {
        mutations.push(("set", "large", none().insert_all(members(from))));
        mutations.push(("map", "ada", at(&["tags"]).insert_all(members(from))));
    }
    for (namespace, key, operations) in mutations {
        client.namespace(namespace).mutate(key, operations).await.expect("mutated");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_of_each_rule_survives_dump_and_load() {
    let mut cluster = Cluster::start(&[("us", 1)], 2).await;
    let (us, dir) = (cluster.client("us").await, TempDir::new().unwrap());
    let (address, dir) = (cluster.addresses("us").remove(0), dir.path());
    let run = async |line: String| tombolo(&line).at(&address).dir(dir).await.reports();
    let read = |name: &str| std::fs::read(dir.join(name)).unwrap();
    for (name, rule) in RULES {
        us.admin().create_namespace(name, rule).await.unwrap();
    }
    fill(&us).await;
    for (name, rule) in RULES {
        let original = contents(&us, name).await;
        for format in ["jsonl", "csv"] {
            let (file, copy) = (format!("{name}.{format}"), format!("{name}-{format}"));
            us.admin().create_namespace(&copy, rule).await.unwrap();
            run(format!("dump {file} --siblings -n {name}")).await;
            // The second load adds nothing.
            for _ in 0..2 {
                let err = run(format!("load {file} -n {copy}")).await;
                assert!(!err.contains("warning"), "{err}");
                assert!(contents(&us, &copy).await == original, "{copy} differs");
            }
            let whole = read(&file);
            leave_unfinished(&us, &copy, &dir.join(&file), &whole[..whole.len() * 4 / 5]).await;
            run(format!("dump {file} --siblings --resume -n {copy}")).await;
            assert!(read(&file) == whole, "{file} differs after --resume");
        }
    }
    // Readers cannot tell the types of these fields; writers can.
    let extremes = at(&["best"]).maximum("6").field(["worst"]).minimum("4");
    us.namespace("map-csv").mutate("ada", extremes).await.unwrap();
    let tsv = async |options| {
        tombolo(&format!("dump file.tsv -n siblings {options}")).at(&address).dir(dir).await
    };
    tsv("--no-expiries").await.fails(2, "--newest");
    tsv("--newest").await.fails(2, "--no-expiries");
    tsv("--newest --no-expiries").await.succeeds();
    assert_eq!(read("file.tsv"), b"both\tthird\none\t1\n");

    cluster.node("us").stop().await;
    let data = cluster.node("us").config.data_dir.display().to_string();
    for (name, _) in RULES {
        let line = format!("dump offline --siblings -n {name} --data-dir {data}");
        tombolo(&line).dir(dir).await.succeeds();
        assert!(read("offline") == read(&format!("{name}.jsonl")), "{name} differs");
    }
    tombolo(&format!("dump part --prefix t -n counter --data-dir {data}"))
        .dir(dir)
        .await
        .succeeds();
    assert_eq!(
        read("part"),
        b"{\"key\":\"top\",\"type\":\"counter\",\"value\":\"9223372036854775807\"}\n"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_expire_and_follow_the_rule_of_their_namespace() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let (us, dir) = (cluster.client("us").await, TempDir::new().unwrap());
    let (address, dir) = (cluster.addresses("us").remove(0), dir.path());
    let run = async |line: &str, text: &str| {
        std::fs::write(dir.join("file"), text).unwrap();
        tombolo(&format!("{line} file -e {address}")).dir(dir).await
    };
    let text = r#"{"key":"session:1","value":"x","ttl":"1h"}
{"key":"past","value":"x","expires":"2001-01-01"}
{"key":"seconds","value":"x","ttl":3600}
{"key":"until","value":"x","expires":"2100-01-01T02:00:00+02:00"}"#;
    let before = SystemTime::now() - Duration::from_secs(1);
    let err = run("load", text).await.reports();
    assert!(err.contains("1 record has expired") && err.contains("\n3 records, "), "{err}");
    for key in ["session:1", "seconds"] {
        let got = us.namespace("default").get(key).await.unwrap();
        let latest = SystemTime::now() + Duration::from_secs(1);
        assert!((before..latest).contains(&(got.versions[0].expire_time.unwrap() - HOUR)));
    }
    run("dump --prefix until", "").await.succeeds();
    let dumped = "{\"key\":\"until\",\"value\":\"x\",\"expires\":\"2100-01-01T00:00:00.000Z\"}\n";
    assert_eq!(std::fs::read_to_string(dir.join("file")).unwrap(), dumped);
    assert!(run("dump -n typo", dumped).await.error().contains("NAMESPACE_NOT_FOUND"));
    assert_eq!(std::fs::read_to_string(dir.join("file")).unwrap(), dumped);

    for (name, rule) in [("hits", Rule::Counter), ("tags", Rule::Set), ("maps", Rule::Map)] {
        us.admin().create_namespace(name, rule).await.unwrap();
    }
    run("load -n hits --allow repeated-keys", "key,value\na,1\na,2\na,3\na,-4\n").await.succeeds();
    assert_eq!(us.namespace("hits").get("a").await.unwrap().counter(), -4);
    let long = format!("a\tx\na\ty\na\t{}\na\tz\n", "m".repeat(5000));
    for (line, text, cause) in [
        ("load -n hits", "a\t1.5\n", "file:1: key \"a\": a counter takes a whole number"),
        ("load", r#"{"key":"a","type":"set","value":"x"}"#, "created with --rule set"),
        ("load -n maps", r#"{"key":"a","value":{"x":1}}"#, "needs a `field`"),
        ("load -n tags", r#"{"key":"a","value":["x"]}"#, "a record of its own"),
        ("load -n tags", &long, "file:3: "),
        ("dump -n hits --format tsv", "", "use jsonl or csv"),
    ] {
        run(line, text).await.refuses(cause);
    }
    run("load -n hits", r#"{"key":"brief","value":1,"ttl":3600}"#).await.reports();
    let read = us.namespace("hits").get("brief").await.unwrap();
    assert!(read.versions[0].expire_time.is_some(), "{read:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_names_the_values_that_one_region_cannot_write() {
    let (cluster, us, eu) = Cluster::start_pair(1).await;
    let (address, dir) = (cluster.addresses("us").remove(0), TempDir::new().unwrap());
    for name in ["maps", "copy"] {
        us.admin().create_namespace(name, Rule::Map).await.unwrap();
    }
    wait_for_namespace(&eu, "maps").await;
    with_links_paused(&us, &eu, async || {
        let here = at(&["a"]).assign("kept").field(["b"]).add(1).field(["c"]).add(i64::MAX);
        us.namespace("maps").mutate("k", here).await.unwrap();
        let there = at(&["a"]).insert_all(["x", "y"]).field(["b", "inner"]).assign("kept");
        eu.namespace("maps").mutate("k", there.field(["c"]).add(1)).await.unwrap();
    })
    .await;
    wait_until("both regions have all writes", async || {
        contents(&us, "maps").await == contents(&eu, "maps").await
    })
    .await;
    let err = tombolo(&format!("dump file -n maps -e {address}"))
        .dir(dir.path())
        .await
        .fails(1, "the dump is incomplete");
    assert_eq!(err.matches("has several types").count(), 2, "{err}");
    assert!(err.contains("field c of key \"k\" has a sum beyond 64 bits"), "{err}");
    tombolo(&format!("load file -n copy -e {address}")).dir(dir.path()).await.succeeds();
    let kept = || Value::Data("kept".into());
    let inner = Value::Map(vec![("inner".to_owned(), kept())]);
    let fields = [("a", kept()), ("b", inner), ("c", Value::Counter(i64::MAX))];
    let expected = Value::Map(fields.map(|(name, value)| (name.to_owned(), value)).into());
    assert_eq!(us.namespace("copy").get("k").await.unwrap().typed(), Some(&expected));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_above_the_default_limit_loads_with_every_byte_escaped() {
    const BYTES: usize = 3 << 19;
    let raise = |config: &mut tombolo::config::Config| config.limits.max_value_bytes = BYTES;
    let cluster = Cluster::start_configured(&[("us", 1)], 1, raise).await;
    let (address, dir) = (cluster.addresses("us").remove(0), TempDir::new().unwrap());
    let text = format!(r#"{{"key":"k","value":"{}"}}"#, "\\u0001".repeat(BYTES));
    std::fs::write(dir.path().join("file"), text).unwrap();
    tombolo(&format!("load file -e {address}")).dir(dir.path()).await.succeeds();
    let got = cluster.client("us").await.namespace("default").get("k").await.unwrap();
    assert!(got.value() == Some(&vec![1; BYTES].into()), "the value differs");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_is_not_continued_from_another_cluster() {
    let first = Cluster::start(&[("us", 1)], 1).await;
    let second = Cluster::start(&[("us", 1)], 1).await;
    let dir = TempDir::new().unwrap();
    let begun = b"{\"key\":\"a\",\"value\":\"1\"}\n";
    leave_unfinished(&first.client("us").await, "default", &dir.path().join("f.jsonl"), begun)
        .await;
    let resume = "dump f.jsonl --resume";
    second.command("us", resume).dir(dir.path()).await.refuses("it was begun with");
    first.command("us", resume).dir(dir.path()).await.succeeds();
    assert_eq!(std::fs::read(dir.path().join("f.jsonl")).unwrap(), begun);
    first.stop().await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_keeps_or_removes_other_members_only_on_request() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let dir = TempDir::new().unwrap();
    let us = cluster.client("us").await;
    us.admin().create_namespace("roles", Rule::Set).await.unwrap();
    let load = async |options: &str, text: &str| {
        std::fs::write(dir.path().join("file"), text).unwrap();
        cluster.command("us", &format!("load -n roles file {options}")).dir(dir.path()).await
    };
    let roles = us.namespace("roles");
    let members = async |key: &str| roles.get(key).await.unwrap().elements().to_vec();
    // The comparison skips the many members of `bob`.
    let many: String = (0..1500).map(|number| format!("bob\t{number}\n")).collect();
    load("", &format!("ada\told\n{many}eve\told\n")).await.succeeds();
    load("", "ada\told\ncy\tnew\n").await.succeeds();
    load("", "ada\told\neve\tnew\n")
        .await
        .fails(4, "key \"eve\" has elements that the input lacks");
    assert_eq!(members("eve").await, ["old"]);

    // Only the region knows that this member is too long.
    let rejected = format!("ada\t{}\n", "m".repeat(5000));
    load("--replace", &rejected).await.refuses("may still have the elements");
    assert_eq!(members("ada").await, ["old"]);

    load("--merge", "eve\tnew\n").await.succeeds();
    assert_eq!(members("eve").await, ["new", "old"]);
    load("--replace", "eve\tnew\nada\tnew\n").await.succeeds();
    for key in ["ada", "cy", "eve"] {
        assert_eq!(members(key).await, ["new"], "{key}");
    }
    assert!(!members("bob").await.is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_replaces_maps_whose_fields_have_other_types() {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    let us = cluster.client("us").await;
    let wanted = at(&["a"]).assign("1").field(["b", "in"]).add(2).field(["c"]).insert("x");
    let present = at(&["a", "in"]).insert("1").field(["b"]).enable().field(["c"]).insert("y");
    for (name, operations) in [("wanted", wanted), ("present", present.field(["d"]).add(1))] {
        us.admin().create_namespace(name, Rule::Map).await.unwrap();
        us.namespace(name).mutate("k", operations).await.unwrap();
    }
    let expiring = at(&["c"]).insert("x").ttl(HOUR);
    us.namespace("present").mutate("k", expiring).await.unwrap();
    let dump = cluster.command("us", "dump -n wanted").await.succeeds();
    let expired = r#"{"key":"k","field":["d"],"type":"counter","value":5,"expires":"2001-01-01"}"#;
    let input = format!("{dump}{expired}");
    cluster.command("us", "load - -n present").input(&input).await.fails(4, "--replace");
    cluster.command("us", "load - -n present --replace").input(&input).await.succeeds();
    assert_eq!(cluster.command("us", "dump -n present").await.succeeds(), dump);
    cluster.stop().await;
}
