//! `dump` and `load` as a pair: every rule, deadlines, siblings, and data directories.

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
            for is_second in [false, true] {
                let err = run(format!("load {file} -n {copy}")).await;
                let merges = is_second && ["set", "map"].contains(&name);
                assert_eq!(err.matches("warning").count(), usize::from(merges), "{err}");
                assert_eq!(err.contains("--replace"), merges, "{err}");
                assert!(contents(&us, &copy).await == original, "{copy} differs");
            }
            let whole = read(&file);
            std::fs::write(dir.join(&file), &whole[..whole.len() * 4 / 5]).unwrap();
            run(format!("dump {file} --siblings --resume -n {copy}")).await;
            assert!(read(&file) == whole, "{file} differs after --resume");
        }
    }
    // Readers cannot tell the types of these fields; writers can.
    let extremes = at(&["best"]).maximum("6").field(["worst"]).minimum("4");
    us.namespace("map-csv").mutate("ada", extremes).await.unwrap();
    let err = run("dump newest.tsv -n siblings".to_owned()).await;
    assert!(err.contains("1 key has concurrent") && err.contains("1 value expires"), "{err}");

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
    run("load -n hits", "key,value\na,1\na,2\na,3\na,-4\n").await.succeeds();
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
async fn a_load_replaces_each_set_once_or_warns_that_members_remain() {
    let (cluster, dir) = (Cluster::start(&[("us", 1)], 1).await, TempDir::new().unwrap());
    cluster.client("us").await.admin().create_namespace("roles", Rule::Set).await.unwrap();
    let load = async |options: &str, text: &str| {
        std::fs::write(dir.path().join("file"), text).unwrap();
        cluster.command("us", &format!("load -n roles file {options}")).dir(dir.path()).await
    };
    assert!(!load("", "ada\tbad\neve\tgood\n").await.reports().contains("warning"));
    assert!(load("", "bob\tbad\n").await.reports().contains("--replace removes them"));
    let first = "ada\tgood\nbob\tgood\n";
    let stopped = load("--replace", &format!("{first}broken\n"))
        .await
        .refuses("the first 2 records are loaded");
    assert!(stopped.contains("empty or incomplete"), "{stopped}");
    load("--resume", first).await.refuses("loaded with --replace");
    load("--replace --resume", &format!("{first}ada\tgood too\n")).await.succeeds();
    let dumped = cluster.command("us", "dump -n roles").await.succeeds();
    assert!(dumped.matches("good").count() == 4 && !dumped.contains("bad"), "{dumped}");
    cluster.stop().await;
}
