//! Configuration: sources, defaults, validation and error messages.

use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;
use tombolo::config::{
    Config, ConfigError, FlagValue, KEYS, Kind, LoadedConfig, LogFormat, Origin, Preset,
    documented_keys, render_markdown,
};
use tombolo_authority::Root;

const MINIMAL: &str = r#"cluster_id = "demo"
region = "us"
node_id = 1
data_dir = "/data"

[[nodes]]
id = 1
client = "h1:1"
raft = "h1:2"
link = "h1:3"
http = "h1:4"

[[regions]]
name = "us"
number = 2
link = ["h1:3"]

[[regions]]
name = "eu"
number = 1
link = ["[::1]:3", "h2:3"]
"#;

struct ConfigFile {
    dir: TempDir,
}

impl ConfigFile {
    fn new(content: impl AsRef<[u8]>) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        std::fs::write(dir.path().join("t.toml"), content).expect("write file");
        Self { dir }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("t.toml")
    }

    fn load(&self, env: &[(&str, &str)], sets: &[&str]) -> Result<LoadedConfig, ConfigError> {
        self.load_with_flags(env, sets, &[])
    }

    fn load_with_flags(
        &self,
        env: &[(&str, &str)],
        sets: &[&str],
        flags: &[FlagValue],
    ) -> Result<LoadedConfig, ConfigError> {
        let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let sets: Vec<String> = sets.iter().map(|text| (*text).to_owned()).collect();
        Config::load(Some(&self.path()), env, &sets, flags)
    }

    /// Returns the lines of the error, without the directory of the file.
    fn errors(&self, env: &[(&str, &str)], sets: &[&str]) -> Vec<String> {
        let error = self.load(env, sets).expect_err("an invalid configuration").to_string();
        let dir = format!("{}/", self.dir.path().display());
        error.replace(&dir, "").lines().map(str::to_owned).collect()
    }
}

fn errors_of(content: &str) -> Vec<String> {
    ConfigFile::new(content).errors(&[], &[])
}

/// Returns the errors of the minimal file with `from` replaced by `to`.
fn errors_after(from: &str, to: &str) -> Vec<String> {
    assert!(MINIMAL.contains(from), "{from}");
    errors_of(&MINIMAL.replacen(from, to, 1))
}

/// Returns the errors of the minimal file with these `--set` arguments.
fn errors_with(sets: &[&str]) -> Vec<String> {
    ConfigFile::new(MINIMAL).errors(&[], sets)
}

#[test]
fn access_control_needs_tls_and_a_cluster_key() {
    let errors = errors_with(&["access.admins=[\"admin\"]"]).join("\n");
    assert!(errors.contains("access control needs TLS on all connections"), "{errors}");
    assert!(errors.contains("access control needs a cluster_key"), "{errors}");
}

#[test]
fn caches_get_shares_of_the_memory_budget_unless_their_keys_are_set() {
    let sizes = |sets: &[&str]| {
        let Config { storage, limits, .. } =
            ConfigFile::new(MINIMAL).load(&[], sets).unwrap().config;
        [
            storage.block_cache_bytes,
            storage.record_cache_bytes,
            storage.memtable_bytes,
            limits.reply_memory_bytes,
        ]
        .map(|bytes| bytes >> 20)
    };
    assert_eq!(sizes(&["memory_bytes=128MiB"]), [32, 16, 8, 16]);
    assert_eq!(sizes(&["memory_bytes=8GiB"]), [2048, 1024, 128, 256]);
    assert_eq!(
        sizes(&["memory_bytes=8GiB", "storage.reserve_bytes=100MiB"]),
        [2048, 1024, 50, 256]
    );
    assert_eq!(
        sizes(&["memory_bytes=128MiB", "storage.block_cache_bytes=1GiB"]),
        [1024, 16, 8, 16]
    );
}

#[test]
fn a_minimal_file_gets_the_documented_defaults() {
    let config = ConfigFile::new(MINIMAL).load(&[], &["memory_bytes=1GiB"]).unwrap().config;

    assert_eq!(config.shards, 3);
    assert_eq!(config.listen.http, "127.0.0.1:7104");
    assert_eq!(config.catalog.home, "eu", "the region with the lowest number");
    assert_eq!(config.raft.heartbeat_interval, Duration::from_millis(200));
    assert_eq!(config.raft.election_timeout_min, Duration::from_millis(800));
    assert_eq!(config.raft.election_timeout_max, Duration::from_millis(1200));
    assert!(!config.raft.lease_reads);
    assert_eq!(config.raft_log.segment_bytes, 64 << 20);
    assert_eq!(config.raft_log.cache_bytes, 64 << 20);
    assert_eq!(config.raft_log.retain_bytes, 256 << 20);
    assert_eq!(config.raft_log.spare_segments(config.storage.flush_log_bytes), 4);
    assert_eq!(config.storage.block_cache_bytes, 256 << 20);
    assert_eq!(config.storage.memtable_bytes, 64 << 20);
    assert_eq!(config.storage.ballast_bytes, 128 << 20);
    assert_eq!(config.storage.flush_interval, Duration::from_secs(300));
    assert_eq!(config.storage.flush_log_bytes, 128 << 20);
    assert_eq!(config.replication.max_batch_bytes, 1 << 20);
    assert_eq!(config.replication.in_flight_bytes, 16 << 20);
    assert_eq!(config.replication.retry_min, Duration::from_millis(100));
    assert_eq!(config.replication.retry_max, Duration::from_secs(5));
    assert_eq!(config.replication.watchdog, Duration::from_secs(30));
    assert_eq!(config.limits.max_value_bytes, 1 << 20);
    assert_eq!(config.limits.max_message_bytes, 4 << 20);
    assert_eq!(config.limits.default_deadline, Duration::from_secs(5));
    assert_eq!(config.limits.max_in_flight, 4096);
    assert_eq!(config.drain.initial_wait, Duration::ZERO);
    assert_eq!(config.drain.timeout, Duration::from_secs(10));
    assert_eq!(config.log.format, LogFormat::Auto);
    assert_eq!(config.log.filter, "info,openraft=error");
    assert_eq!(config.clock.max_offset, Duration::from_millis(500));
    assert_eq!(config.local_node().unwrap().raft, "h1:2");
    assert_eq!(config.local_region().unwrap().number, 2);
    assert_eq!(config.regions[1].link, ["[::1]:3", "h2:3"]);
}

#[test]
fn the_example_is_valid_and_lists_every_key_with_its_default() {
    let example = Config::example();
    let from_example = ConfigFile::new(&example).load(&[], &[]).unwrap();

    for key in documented_keys() {
        let name = key.path.rsplit('.').next().unwrap();
        let line = match (&key.kind, &key.preset) {
            (Kind::Tables, _) => format!("[[{name}]]"),
            (_, Preset::Default(value)) => format!("#{name} = {value}"),
            (_, Preset::Required(value)) => format!("{name} = {value}"),
            (_, Preset::Share(_)) => format!("# {name} = "),
            (_, Preset::Derived(_)) => format!("#{name} = "),
            (_, Preset::Optional(_, example)) => format!("# {name} = {example}"),
        };
        assert!(example.lines().any(|found| found.starts_with(&line)), "{line}");
    }

    // Uncommenting the defaults does not change the configuration.
    let explicit: String = example
        .lines()
        .map(|line| match line.strip_prefix('#') {
            Some(rest) if !rest.starts_with(' ') => format!("{rest}\n"),
            Some(_) | None => format!("{line}\n"),
        })
        .collect();
    let from_explicit = ConfigFile::new(explicit).load(&[], &[]).unwrap();
    assert_eq!(from_explicit.config, from_example.config);
    assert!(matches!(from_explicit.origin("clock.max_offset"), Some(Origin::File { .. })));
}

#[test]
fn every_number_that_a_key_accepts_fits_its_field() {
    for key in KEYS.iter().filter(|key| !key.path.contains("[]")) {
        if let Kind::Integer { min, max } | Kind::Size { min, max } = key.kind {
            for number in [min, max] {
                // Other keys may not allow the value.
                let _ = ConfigFile::new(MINIMAL).load(&[], &[&format!("{}={number}", key.path)]);
            }
        }
    }
}

#[test]
fn each_source_overrides_the_previous_one_and_is_reported_as_the_origin() {
    let file = ConfigFile::new(MINIMAL.replace("node_id = 1", "node_id = 1\nshards = 2"));
    let env = ("TOMBOLO__SHARDS", "3");
    let flag = FlagValue { flag: "--shards", key: "shards", value: "5".into() };
    let check = |loaded: LoadedConfig, shards: u16, origin: &Origin| {
        assert_eq!((loaded.config.shards, loaded.origin("shards")), (shards, Some(origin)));
    };

    let line = Origin::File { path: file.path(), line: 4, column: 1 };
    check(file.load(&[], &[]).unwrap(), 2, &line);
    check(file.load(&[env], &[]).unwrap(), 3, &Origin::Env("TOMBOLO__SHARDS".into()));
    check(file.load(&[env], &["shards=4"]).unwrap(), 4, &Origin::Set("shards=4".into()));
    let all = file.load_with_flags(&[env], &["shards=4"], &[flag]).unwrap();
    check(all, 5, &Origin::Flag("--shards".into()));

    let untouched = file.load(&[], &[]).unwrap();
    assert_eq!(untouched.origin("log.filter"), Some(&Origin::Default));
    let element = Origin::File { path: file.path(), line: 8, column: 1 };
    assert_eq!(untouched.origin("nodes[0].id"), Some(&element));
}

#[test]
fn env_and_set_accept_toml_values_and_plain_text() {
    let env = [
        ("TOMBOLO__RAFT__LEASE_READS", "true"),
        ("TOMBOLO__RAFT_LOG__SEGMENT_BYTES", "33554432"),
        ("TOMBOLO__CLUSTER_ID", "\"quoted\""),
        ("TOMBOLO_ENDPOINT", "not for the server"),
        ("PATH", "/bin"),
    ];
    let sets = ["log.filter=info,tombolo=debug", "data_dir=2026", "drain.timeout = 3s"];

    let config = ConfigFile::new(MINIMAL).load(&env, &sets).unwrap().config;

    assert!(config.raft.lease_reads);
    assert_eq!(config.raft_log.segment_bytes, 32 << 20);
    assert_eq!(config.cluster_id, "quoted");
    assert_eq!(config.log.filter, "info,tombolo=debug");
    assert_eq!(config.data_dir, Path::new("2026"));
    assert_eq!(config.drain.timeout, Duration::from_secs(3));
}

#[test]
fn the_shown_configuration_is_valid_and_lists_origins() {
    let file = ConfigFile::new(MINIMAL);
    let env = [("TOMBOLO__LOG__FORMAT", "json")];
    let loaded = file.load(&env, &["shards=8"]).unwrap();

    let shown = loaded.show(true).replace(&format!("{}/", file.dir.path().display()), "");

    let lines: Vec<String> =
        shown.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    for line in [
        "cluster_id = \"demo\" # t.toml:1",
        "shards = 8 # --set",
        "log.format = \"json\" # env TOMBOLO__LOG__FORMAT",
        "log.filter = \"info,openraft=error\" # default",
        "catalog.home = \"eu\" # default",
        "[[nodes]]",
        "client = \"h1:1\" # t.toml:8",
        "number = 1 # t.toml:20",
        "link = [\"[::1]:3\", \"h2:3\"] # t.toml:21",
    ] {
        assert!(lines.iter().any(|found| found == line), "{line} is not in:\n{shown}");
    }
    let plain = loaded.show(false);
    assert!(!plain.contains('#'), "{plain}");
    for text in [shown, plain] {
        assert_eq!(ConfigFile::new(text).load(&[], &[]).unwrap().config, loaded.config);
    }
}

#[test]
fn secrets_appear_neither_in_output_nor_in_errors() {
    let secret = "correct horse battery staple";
    let set = format!("cluster_key={secret}");
    let loaded = ConfigFile::new(MINIMAL).load(&[], &[&set]).unwrap();
    assert_eq!(loaded.config.cluster_key.as_ref().unwrap().expose(), secret);
    for shown in [loaded.show(true), loaded.show(false), format!("{:?}", loaded.config)] {
        assert!(!shown.contains("staple"), "{shown}");
    }
    let again = ConfigFile::new(loaded.show(false)).errors(&[], &[]);
    let refused = "invalid value (hidden); expected a string of at least 16 bytes";
    assert_eq!(again, [format!("t.toml:2:1: cluster_key: {refused}")]);
    assert_eq!(
        errors_with(&["cluster_key=short"]),
        [format!("--set cluster_key=(hidden): cluster_key: {refused}")]
    );
    assert_eq!(
        errors_with(&["cluster_kye=0123456789abcdef"]),
        ["--set cluster_kye=(hidden): cluster_kye: unknown key; did you mean `cluster_key`?"]
    );
}

#[test]
fn the_cluster_key_has_one_source() {
    let key = "cluster_key=0123456789abcdef";
    assert_eq!(
        errors_with(&[key, "cluster_key_file=/etc/key"]),
        ["--set cluster_key_file=/etc/key: cluster_key_file: cluster_key is also set; \
         keep only one of them, preferably the file"]
    );
    assert_eq!(
        errors_with(&["accepted_cluster_key=0123456789abcdef"]),
        ["--set accepted_cluster_key=(hidden): accepted_cluster_key: cluster_key is not set; \
             set it, or write both keys to cluster_key_file, one per line"]
    );
    let accepted = "accepted_cluster_key=fedcba9876543210";
    assert!(ConfigFile::new(MINIMAL).load(&[], &[key, accepted]).is_ok());
}

#[test]
fn a_cluster_gets_its_first_key_alone_and_before_access_control() {
    let (mode, key) = ("cluster_key_mode=accept", "cluster_key=0123456789abcdef");
    assert!(ConfigFile::new(MINIMAL).load(&[], &[mode, key]).is_ok());
    let problem = |text: &str| format!("--set {mode}: cluster_key_mode: {text}");
    assert_eq!(
        errors_with(&[mode]),
        [problem("the cluster has no key yet; set cluster_key_file, too")]
    );
    let more = ["accepted_cluster_key=fedcba9876543210", "access.admins=[\"admin\"]"];
    let errors = errors_with(&[mode, key, more[0], more[1]]);
    for expected in [
        "accepted_cluster_key is also set; remove it: a key can be replaced afterwards",
        "access control needs \"require\", because other nodes accept forged tokens; remove \
         access.admins until all nodes have \"require\"",
    ] {
        assert!(errors.contains(&problem(expected)), "{errors:?}");
    }
}

#[test]
fn unknown_keys_are_reported_with_their_position_and_the_most_similar_key() {
    let file = format!(
        "regon = \"x\"\nmax_value_bytes = 1\nzzzzzzzzzzzz = 1\n{MINIMAL}numbr = \"x\"\n\
         [raft]\nlease_reads = true\n  heartbeat_intervall = \"1s\"\n[storge]\na = 1\n\
         [tls]\ncluster_key_file = \"x\"\n"
    );

    assert_eq!(
        errors_of(&file),
        [
            "t.toml:1:1: regon: unknown key; did you mean `region`?",
            "t.toml:2:1: max_value_bytes: unknown key; did you mean `limits.max_value_bytes`?",
            "t.toml:3:1: zzzzzzzzzzzz: unknown key; `tombolo config example` lists all keys",
            "t.toml:25:1: regions[1].numbr: unknown key; did you mean `regions[].number`?",
            "t.toml:28:3: raft.heartbeat_intervall: unknown key; \
             did you mean `raft.heartbeat_interval`?",
            "t.toml:29:2: storge: unknown key; did you mean `storage`?",
            "t.toml:32:1: tls.cluster_key_file: unknown key; \
             move `cluster_key_file` above the first section",
        ]
    );
}

#[test]
fn unknown_keys_in_env_and_set_are_errors_too() {
    let env = [("TOMBOLO__RAFT__LEASE_READ", "true"), ("TOMBOLO__X", "1")];

    assert_eq!(
        ConfigFile::new(MINIMAL).errors(&env, &["shard=2", "raft", "raft=1"]),
        [
            "env TOMBOLO__RAFT__LEASE_READ: raft.lease_read: unknown key; \
             did you mean `raft.lease_reads`?",
            "env TOMBOLO__X: x: unknown key; `tombolo config example` lists all keys",
            "--set shard=2: shard: unknown key; did you mean `shards`?",
            "--set raft: raft: missing `=`; write --set section.key=value",
            "--set raft=1: raft: is a section; set one of its keys, as in raft.key",
        ]
    );
}

#[test]
fn lists_of_tables_can_only_be_set_in_the_file() {
    let env = [("TOMBOLO__NODES", "[]"), ("TOMBOLO__REGIONS__0__NAME", "us")];

    assert_eq!(
        ConfigFile::new(MINIMAL).errors(&env, &["nodes=[]"]),
        [
            "env TOMBOLO__NODES: nodes: the list nodes can only be set in the file; \
             set it in the file given by --config",
            "env TOMBOLO__REGIONS__0__NAME: regions.0.name: the list regions can only be set in \
             the file; set it in the file given by --config",
            "--set nodes=[]: nodes: the list nodes can only be set in the file; \
             set it in the file given by --config",
        ]
    );
}

#[test]
fn values_that_are_not_utf8_are_refused() {
    assert_eq!(
        ConfigFile::new(MINIMAL).errors(&[("TOMBOLO__DATA_DIR", "/d\u{fffd}ta")], &[]),
        ["env TOMBOLO__DATA_DIR: data_dir: the value is not UTF-8 text; correct the variable"]
    );
}

#[test]
fn each_kind_of_damaged_file_has_its_own_error() {
    let missing = Config::load(Some(Path::new("/no/such.toml")), std::iter::empty(), &[], &[]);
    let message = missing.unwrap_err().to_string();
    assert!(
        message.starts_with("/no/such.toml: cannot read the configuration file: No such file"),
        "{message}"
    );

    assert_eq!(
        ConfigFile::new(b"cluster_id = \"a\"\nregion = \"\xff\xfe\"").errors(&[], &[]),
        ["t.toml: cannot read the configuration file: line 2 is not UTF-8; save the file as UTF-8"]
    );
    assert_eq!(
        errors_of(" \n"),
        ["t.toml:1:1: the file is empty; `tombolo config example` prints a template"]
    );
    let truncated = &MINIMAL[..MINIMAL.len() - 4];
    let message = errors_of(truncated).join("\n");
    assert!(message.starts_with("t.toml:21:") && message.contains("is it truncated?"), "{message}");
    let message = errors_of("a = = 1\n").join("\n");
    assert!(message.starts_with("t.toml:1:5: "), "{message}");
    let message = errors_of("shards = 1\nshards = 2\n").join("\n");
    assert!(message.starts_with("t.toml:2:1: ") && message.contains("duplicate"), "{message}");
    let message = errors_of("\0\0\0\0").join("\n");
    assert_eq!(message, "t.toml:1:1: the file contains a NUL byte; it may be damaged");
    let message = errors_of("shards = 99999999999999999999\n").join("\n");
    assert!(message.starts_with("t.toml:1:10: "), "{message}");
}

#[test]
fn loading_a_truncated_file_never_panics() {
    for end in 0..MINIMAL.len() {
        let outcome = ConfigFile::new(&MINIMAL[..end]).load(&[], &[]);
        assert!(outcome.is_err() || MINIMAL[..end].contains("name = \"us\""), "{end}");
    }
}

#[test]
fn a_server_without_a_configuration_founds_a_region() {
    let dir = TempDir::new().expect("a directory");
    let sets = [format!("data_dir={}", dir.path().display()), "listen.raft=10.0.0.1:9".to_owned()];
    let sets = [&sets[..], &["insecure=true".to_owned(), "advertise=node-1".to_owned()]].concat();
    let loaded = Config::load(None, std::iter::empty(), &sets, &[]).expect("valid");
    assert!(loaded.is_unassigned);
    let node = loaded.config.local_node().expect("this node");
    assert_eq!((node.id, &*node.client, &*node.raft), (1, "node-1:7101", "node-1:9"));
}

#[test]
fn a_server_without_a_configuration_is_the_node_of_its_certificate() {
    let dir = TempDir::new().expect("a directory");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let root = Root::new("db.example.com").expect("a root");
    let node = root.region("eu", &[]).expect("an authority").node(4, &[]).expect("issued");
    std::fs::write(path("crt"), node.cert).expect("written");
    let tls = ["ca", "crt", "key"].map(path);
    let sets = [
        format!("data_dir={}", path("data")),
        format!("tls.ca={}", tls[0]),
        format!("tls.cert={}", tls[1]),
        format!("tls.key={}", tls[2]),
        "listen.client=10.0.0.1:7101".to_owned(),
        "access.admins=[\"admin\"]".to_owned(),
    ];
    let load = |sets: &[String]| Config::load(None, std::iter::empty(), sets, &[]);
    let loaded = load(&sets).expect("valid");
    assert!(loaded.is_unassigned);
    let Config { region, node_id, tls, .. } = &loaded.config;
    assert_eq!((&**region, *node_id), ("eu", 4));
    assert_eq!(tls.domain.as_deref(), Some("db.example.com"));
    assert_eq!(loaded.config.local_node().expect("this node").client, "10.0.0.1:7101");

    let other_domain = [&sets[..], &["tls.domain=shop.internal".to_owned()]].concat();
    assert_eq!(load(&other_domain).expect("valid").config.node_id, 1, "it is not a node of shop");
}

#[test]
fn a_copy_cannot_take_the_name_in_the_certificate_of_its_original() {
    let dir = TempDir::new().expect("a directory");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let root = Root::new("shop.tombolo.internal").expect("a root");
    let node = root.region("eu", &[]).expect("an authority").node(1, &[]).expect("issued");
    std::fs::write(path("cert"), node.cert).expect("written");
    let load = |more: &[&str]| {
        let mut sets = ["ca", "cert", "key"].map(|it| format!("tls.{it}={}", path(it))).to_vec();
        sets.push(format!("data_dir={}", path("data")));
        sets.extend(more.iter().map(|&set| set.to_owned()));
        Config::load(None, std::iter::empty(), &sets, &[]).map(|loaded| loaded.config.cluster_id)
    };
    let refusal = load(&["detach_as=shop"]).expect_err("refused").to_string();
    assert!(refusal.contains("is the cluster in tls.cert"), "{refusal}");
    assert_eq!(load(&["detach_as=staging"]).expect("valid"), "staging");
    let own = load(&["detach_as=shop", "tls.domain=shop.tombolo.internal"]);
    assert_eq!(own.expect("valid"), "shop");
}

#[test]
fn of_the_nodes_with_one_file_and_no_list_only_the_first_creates_the_region() {
    let dir = TempDir::new().expect("a directory");
    let root = Root::new("shop.tombolo.internal").expect("a root");
    let authority = root.region("eu", &[]).expect("an authority");
    let (_, regions) = MINIMAL.split_at(MINIMAL.find("[[regions]]").expect("a list"));
    let file = |node: u64, more: &str| {
        let (data, cert) = (dir.path().join("data"), dir.path().join(format!("{node}.crt")));
        std::fs::write(&cert, authority.node(node, &[]).expect("issued").cert).expect("written");
        ConfigFile::new(format!(
            "cluster_id = 'shop'\nregion = 'eu'\nadvertise = 'h3'\ndata_dir = {data:?}\n\
             tls = {{ ca = 'ca', cert = {cert:?}, key = 'key' }}\n{more}"
        ))
    };
    for more in ["", regions] {
        let first = file(1, more).load(&[], &[]).expect("valid");
        assert!(first.is_unassigned);
        assert_eq!(first.config.local_node().expect("this node").raft, "h3:7102");

        let second = file(2, more);
        let errors = second.errors(&[], &[]).join("\n");
        assert!(errors.starts_with("join_at: is missing; this is node 2,"), "{errors}");
        assert_eq!(second.load(&[], &["join_at=h1:2"]).expect("valid").config.node_id, 2);
    }
    let errors = file(1, "").errors(&[], &["join=true"]).join("\n");
    assert!(errors.starts_with("regions: is missing; with join = true,"), "{errors}");

    // Nothing tells nodes without certificates apart.
    let plain = ConfigFile::new("region = 'eu'\nadvertise = 'h3'\ndata_dir = '/data'\n");
    assert!(plain.errors(&[], &[]).iter().any(|it| it.starts_with("nodes: is missing")));
    assert_eq!(plain.load(&[], &["join_at=h1:2"]).expect("valid").config.region, "eu");
}

#[test]
fn all_missing_keys_are_reported() {
    let sets = ["region=us".to_owned()];
    let none = Config::load(None, std::iter::empty(), &sets, &[]).unwrap_err().to_string();
    assert_eq!(
        none.lines().collect::<Vec<_>>(),
        [
            "cluster_id: is missing; expected 1 to 64 characters of a-z, 0-9 and -",
            "node_id: is missing; expected an integer from 1 to 4294967295",
            "nodes: is missing; add [[nodes]] tables to the file given by --config",
            "regions: is missing; add [[regions]] tables to the file given by --config",
        ]
    );
    assert_eq!(
        errors_after("raft = \"h1:2\"\n", ""),
        ["t.toml:6:1: nodes[0].raft: is missing; expected an address HOST:PORT"]
    );
}

#[test]
fn an_invalid_value_is_reported_with_the_expected_one() {
    for (set, expected) in [
        (
            "cluster_id=Demo",
            "invalid value \"Demo\"; expected 1 to 64 characters of a-z, 0-9 and -",
        ),
        ("region=", "invalid value \"\"; expected 1 to 32 characters of a-z, 0-9 and -"),
        ("data_dir=", "invalid value \"\"; expected a non-empty string"),
        ("node_id=0", "invalid value 0; expected an integer from 1 to 4294967295"),
        ("node_id=us-1", "invalid value \"us-1\"; expected an integer from 1 to 4294967295"),
        ("shards=0", "invalid value 0; expected an integer from 1 to 1024"),
        ("shards=1025", "invalid value 1025; expected an integer from 1 to 1024"),
        ("raft.lease_reads=yes", "invalid value \"yes\"; expected true or false"),
        ("log.format=xml", "invalid value \"xml\"; expected one of auto, text, json"),
        (
            "raft_log.segment_bytes=4096",
            "invalid value 4096; expected a size from 1MiB to 1GiB, in bytes or with a unit, such \
             as \"64MiB\"",
        ),
        (
            "drain.timeout=10",
            "invalid value \"10\"; expected a duration from 100ms to 1h, such as \"200ms\" or \
             \"5s\"",
        ),
        (
            "clock.max_offset=0s",
            "invalid value \"0s\"; expected a duration from 1ms to 1h, such as \"200ms\" or \"5s\"",
        ),
        (
            "listen.raft=7102",
            "invalid value \"7102\"; expected an address HOST:PORT (port 0: any free port), such \
             as \"10.0.0.5:7101\" or \"[::1]:7101\"",
        ),
    ] {
        let key = set.split_once('=').unwrap().0;
        assert_eq!(errors_with(&[set]), [format!("--set {set}: {key}: {expected}")]);
    }
}

#[test]
fn addresses_need_a_host_and_a_port() {
    for bad in
        ["h", "h:", ":1", "h:0", "h:65536", "h:+1", "h h:1", "::1:1", "[::x]:1", "http://h:1"]
    {
        assert_eq!(
            errors_after("raft = \"h1:2\"", &format!("raft = \"{bad}\"")),
            [format!(
                "t.toml:9:1: nodes[0].raft: invalid value \"{bad}\"; expected an address \
                 HOST:PORT, such as \"10.0.0.5:7101\" or \"[::1]:7101\""
            )]
        );
    }
    for list in ["[]", "\"h1:3\"", "[\"h1\"]", "[1]"] {
        let message = errors_after("[\"h1:3\"]", list).join("\n");
        assert!(message.contains("expected a list of at least one address HOST:PORT"), "{message}");
    }
    assert!(ConfigFile::new(MINIMAL).load(&[], &["listen.http=127.0.0.1:0"]).is_ok());
}

#[test]
fn other_machines_can_connect_only_with_tls_or_if_that_is_intended() {
    let load = |settings: &[&str]| ConfigFile::new(MINIMAL).load(&[], settings);
    let [http, files @ ..] =
        ["listen.http=10.0.0.5:7104", "tls.ca=ca", "tls.cert=cert", "tls.key=key"];
    let errors = errors_with(&[http]);
    assert!(
        errors[0].contains("other machines can connect to 10.0.0.5:7104 without TLS"),
        "{errors:?}"
    );
    assert!(load(&[http, "insecure=true"]).is_ok());
    let errors = errors_with(&[http, files[0], files[1], files[2], "tls.mode=prefer"]);
    assert!(errors[0].contains("without TLS"), "a migration must be intended: {errors:?}");
    assert!(load(&["listen.http=[::1]:7104", "listen.raft=localhost:7102"]).is_ok());
    let errors = errors_with(&[files[0]]);
    assert!(errors[0].contains("tls.cert: missing, although [tls] has other files"), "{errors:?}");
}

#[test]
fn other_machines_can_connect_only_with_access_control_and_a_key_or_if_that_is_intended() {
    let load = |settings: &[&str]| {
        let tls = ["tls.ca=ca", "tls.cert=cert", "tls.key=key"];
        let loaded = ConfigFile::new(MINIMAL).load(&[], &[&tls[..], settings].concat());
        loaded.map(drop).map_err(|error| error.to_string())
    };
    let [key, admins] = ["cluster_key_file=key", "access.admins=[\"admin\"]"];
    assert_eq!(load(&[]), Ok(()), "loopback needs neither");
    for port in ["client", "raft", "link", "http"] {
        let exposed = &*format!("listen.{port}=0.0.0.0:7000");
        for (settings, problem) in [
            (&[exposed][..], "0.0.0.0:7000 without access control and without a cluster key;"),
            (&[exposed, key], "0.0.0.0:7000 without access control;"),
            (&[exposed, admins], "access control needs a cluster_key"),
            (&[exposed, key, admins, "cluster_key_mode=prefer"], "accept forged tokens"),
        ] {
            let error = load(settings).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
        assert_eq!(load(&[exposed, key, admins]), Ok(()));
        assert_eq!(load(&[exposed, "insecure=true"]), Ok(()));
        assert_eq!(load(&[exposed, "insecure=true", key, "cluster_key_mode=accept"]), Ok(()));
    }
}

#[test]
fn tables_of_the_wrong_type_are_reported() {
    let single = MINIMAL.replacen("[[nodes]]", "[nodes]", 1);
    let message = errors_of(&single).join("\n");
    assert!(message.starts_with("t.toml:6:2: nodes: "), "{message}");
    assert!(message.contains("expected a list of tables"), "{message}");

    assert_eq!(
        errors_of(&format!("raft = 1\n{MINIMAL}")),
        ["t.toml:1:1: raft: is a section; write [raft] above its keys"]
    );
    let scalars =
        MINIMAL.replace("[[regions]]", "[[r]]").replace("node_id", "regions = [7]\nnode_id");
    let message = errors_of(&scalars).join("\n");
    assert!(
        message.contains("regions[0]: 7 is not a table; write [[regions]] above its keys"),
        "{message}"
    );
}

#[test]
fn this_node_and_region_must_be_listed() {
    assert_eq!(
        errors_with(&["node_id=9"]),
        ["--set node_id=9: node_id: no [[nodes]] entry has id = 9; \
         add this node to [[nodes]] or correct node_id"]
    );
    assert_eq!(
        errors_with(&["region=ap"]),
        ["--set region=ap: region: no [[regions]] entry has name = \"ap\"; \
         add this region to [[regions]] or correct region"]
    );
    assert_eq!(
        errors_with(&["catalog.home=ap"]),
        ["--set catalog.home=ap: catalog.home: no [[regions]] entry has name = \"ap\"; \
         set one of the regions, the same on every node"]
    );
}

#[test]
fn ids_names_and_addresses_must_be_unique() {
    let second = "[[nodes]]\nid = 1\nclient = \"h1:1\"\nraft = \"h2:2\"\nlink = \"h2:3\"\n\
                  http = \"h2:4\"\n\n[[regions]]";
    assert_eq!(
        errors_after("[[regions]]", second),
        [
            "t.toml:14:1: nodes[1].id: 1 is already used by nodes[0].id; \
             give each node of the region its own id",
            "t.toml:15:1: nodes[1].client: h1:1 is already used by nodes[0].client; \
             give each node and each port its own address",
        ]
    );
    assert_eq!(
        errors_after("http = \"h1:4\"", "http = \"h1:1\""),
        ["t.toml:11:1: nodes[0].http: h1:1 is already used by nodes[0].client; \
         give each node and each port its own address"]
    );
    assert_eq!(
        errors_after("name = \"eu\"", "name = \"us\""),
        ["t.toml:19:1: regions[1].name: us is already used by regions[0].name; \
         give each region its own name"]
    );
    assert_eq!(
        errors_after("number = 1", "number = 2"),
        ["t.toml:20:1: regions[1].number: 2 is already used by regions[0].number; \
         give each region its own number"]
    );
    assert_eq!(
        errors_after("h2:3", "h1:3"),
        ["t.toml:21:1: regions[1].link: h1:3 is already used by regions[0].link; \
         list each link address once, in the region of its node"]
    );
    assert_eq!(
        errors_with(&["listen.http=127.0.0.1:7101"]),
        ["--set listen.http=127.0.0.1:7101: listen.http: 127.0.0.1:7101 is already used by \
         listen.client; bind each service to its own port"]
    );
}

#[test]
fn related_settings_must_be_consistent() {
    for (sets, expected) in [
        (
            ["raft.heartbeat_interval=300ms", "shards=1"],
            "default: raft.election_timeout_min: 800ms is less than three heartbeat intervals of \
             300ms; raise it or lower raft.heartbeat_interval: one late heartbeat must not start \
             an election",
        ),
        (
            ["raft.election_timeout_max=800ms", "shards=1"],
            "--set raft.election_timeout_max=800ms: raft.election_timeout_max: 800ms is not above \
             election_timeout_min of 800ms; raise it: each node chooses a random timeout between \
             the two",
        ),
        (
            ["raft_log.retain_bytes=1048576", "shards=1"],
            "--set raft_log.retain_bytes=1048576: raft_log.retain_bytes: 1048576 is less than \
             raft_log.segment_bytes of 67108864; retain at least one segment",
        ),
        (
            ["replication.in_flight_bytes=1024", "shards=1"],
            "--set replication.in_flight_bytes=1024: replication.in_flight_bytes: 1024 is less \
             than replication.max_batch_bytes of 1048576; allow at least one batch, or nothing is \
             ever sent",
        ),
        (
            ["replication.retry_max=10ms", "shards=1"],
            "--set replication.retry_max=10ms: replication.retry_max: 10ms is below \
             replication.retry_min of 100ms; raise it or lower retry_min",
        ),
        (
            ["limits.max_value_bytes=4194304", "limits.max_message_bytes=4200000"],
            "--set limits.max_message_bytes=4200000: limits.max_message_bytes: 4200000 leaves no \
             room for a value of limits.max_value_bytes = 4194304; make it at least 65536 bytes larger than \
             max_value_bytes",
        ),
        (
            ["limits.user_in_flight=3000", "shards=1"],
            "--set limits.user_in_flight=3000: limits.user_in_flight: it is more than half of \
             limits.max_in_flight = 4096; lower it, so that one user leaves room for others",
        ),
        (
            ["log.filter=inof", "shards=1"],
            "--set log.filter=inof: log.filter: invalid log filter directive `inof`: expected off, \
             error, warn, info, debug, trace or target=level; write it as \
             \"info,tombolo_replication=debug\"",
        ),
    ] {
        assert_eq!(errors_with(&sets), [expected]);
    }
}

#[test]
fn the_reference_page_matches_the_code() {
    crate::docs::assert_generated("docs/reference/config.md", &render_markdown());
}

#[cfg(target_os = "linux")]
#[test]
fn a_budget_above_the_memory_limit_gets_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let check = tombolo_testing::tombolo("config check --set memory_bytes=4TiB").dir(&dir);
    assert!(check.run().reports().contains("warning: memory_bytes is"));
}
