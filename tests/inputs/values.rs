//! Sizes, times, durations, endpoints and choices.

use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use tombolo_client::{Client, ClientConfig};
use tombolo_testing::{Home, block_until, free_address, server_ports};

#[test]
fn sizes_have_units_and_choices_any_case_in_every_layer() {
    let home = Home::new();
    home.write("size.toml", "[storage]\nblock_cache_bytes = \"256MiB\"\n");
    home.run("config check -c size.toml --data-dir data").succeeds();
    home.write(
        "t.toml",
        "data_dir = 'd'\nstorage.block_cache_bytes = '1 gib'\nlog.format = 'JSON'\n",
    );
    let line = "config show -c t.toml --set audit.max_bytes=1.5GB --set raft.lease_reads=True";
    let shown = home.run_with(line, "TOMBOLO__LIMITS__USER_BYTES_PER_SECOND", "1Mi\r").succeeds();
    for line in [
        "storage.block_cache_bytes = 1073741824\n",
        "log.format = \"json\"\n",
        "audit.max_bytes = 1500000000\n",
        "raft.lease_reads = true\n",
        "limits.user_bytes_per_second = 1048576\n",
    ] {
        assert!(shown.contains(line), "{line}: {shown}");
    }
    for size in ["1KiB", "2TiB", "1,5GB", "-1MiB", "9999999PB", "NaN"] {
        let line = format!("config check --set storage.block_cache_bytes={size}");
        home.run(&line).fails(2, "expected a size from 1MiB to 1TiB");
    }
    home.run("config check --set shards=1k").fails(2, "expected an integer");
    assert_eq!(home.run("version -o JSON").succeeds(), home.run("version -o json").succeeds());
    home.run("completions Bash").succeeds();
}

#[test]
fn a_time_keeps_its_offset() {
    let (home, address) = (Home::new(), server_ports().to_string());
    let _server = home.server(&address, "--shards 1");
    let show = |since: &str| {
        let line =
            format!("audit show tombolo-data --method nodestarted --outcome ok --since {since}");
        home.run(&line).succeeds().lines().count()
    };
    block_until("the start is recorded", || show("1960-01-01") == 1);
    let hour = Duration::from_secs(3600);
    let local = |time| humantime::format_rfc3339_seconds(time).to_string().replace('Z', "");
    let (later, earlier) = (local(SystemTime::now() + hour), local(SystemTime::now() - hour));
    for (since, lines) in [
        (format!("{later}.000+02:00"), 1),
        (format!("{later}+02:00"), 1),
        (format!("{later}Z"), 0),
        (format!("{earlier}-05:00"), 0),
        (earlier[..10].to_owned(), 1),
        ("1000years".to_owned(), 1),
    ] {
        assert_eq!(show(&since), lines, "{since}");
        home.run(&format!("ctl conflict list -e {address} --timeout 60s --since {since}"))
            .succeeds();
    }
    home.run("audit show --since 01/03/2026").fails(2, "or a date such as 2026-03-01");
}

#[test]
fn an_https_endpoint_is_never_used_without_tls() {
    let line = format!("get k -e https://{}", free_address());
    Home::new()
        .run(&line)
        .fails(2, "needs TLS, but no certificate authority (ca) is set; use --ca");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn absurd_time_limits_do_not_panic() {
    let (home, address) = (Home::new(), server_ports().to_string());
    let _server = home.server(&address, "--shards 1");
    let run = |line: &str| home.run(&format!("{line} -e http://{address}"));
    run("put k v --timeout 1000years").succeeds();
    run("get k --timeout 18446744073709551615s").fails(2, "at most 1000 years");
    run("get k --timeout 20000years").fails(2, "at most 1000 years");
    run("get k --timeout 0s").fails(6, "");
    run("watch --checkpoint-interval 18446744073709551615s").fails(2, "");

    let config = ClientConfig {
        endpoints: vec![address.clone()],
        deadline: Duration::MAX,
        attempt_timeout: Duration::MAX,
        connect_timeout: Duration::MAX,
        max_message_bytes: usize::MAX,
        max_reply_bytes: usize::MAX,
        connections_per_node: usize::MAX,
        ..ClientConfig::default()
    };
    let impatient =
        ClientConfig { attempt_timeout: Duration::ZERO, connections_per_node: 0, ..config.clone() };
    let secure = ClientConfig { endpoints: vec![format!("https://{address}")], ..config.clone() };
    assert!(Client::connect(secure).await.unwrap_err().to_string().contains("needs TLS"));
    for config in [config, impatient] {
        let client = Client::connect(config).await.unwrap();
        let keys = client.namespace("default");
        keys.put("k", "v").deadline(Duration::MAX).await.unwrap();
        keys.put("k", "v").ttl(Duration::MAX).await.unwrap_err();
        keys.scan().deadline(Duration::MAX).stream().next().await.unwrap().unwrap();
        client.admin().compact(None, Duration::MAX).await.unwrap();
        let watch = keys.watch().give_up_after(Duration::MAX).checkpoint_interval(Duration::MAX);
        watch.stream().next().await.unwrap().unwrap_err();
    }
}
