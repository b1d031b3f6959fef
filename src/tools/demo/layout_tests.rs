//! Tests of the layout.

use super::*;

fn shape() -> Shape {
    Shape {
        cluster_id: "demo-00beef".into(),
        regions: vec!["us".into(), "eu".into()],
        nodes: 2,
        peer_nodes: None,
        zones: Vec::new(),
        shards: 4,
        base_port: 7101,
        secure: false,
        encrypts_files: false,
    }
}

fn with_free_ports() -> LayoutOptions {
    let ports = crate::ports::reserve(crate::ports::MAX_COUNT).unwrap();
    LayoutOptions { base_port: Some(ports.start), ..LayoutOptions::default() }
}

fn proxies() -> Proxies {
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    Proxies::from([
        (("us".into(), "eu".into()), vec![address(40_001), address(40_002)]),
        (("eu".into(), "us".into()), vec![address(40_003), address(40_004)]),
    ])
}

#[test]
fn every_node_gets_four_consecutive_ports() {
    let layout = Layout::plan(Path::new("/demo"), shape());

    let ports: Vec<_> = layout
        .nodes
        .iter()
        .map(|n| (&*n.name, n.client.port(), n.raft.port(), n.link.port(), n.http.port()))
        .collect();
    assert_eq!(
        ports,
        [
            ("us-1", 7101, 7102, 7103, 7104),
            ("us-2", 7105, 7106, 7107, 7108),
            ("eu-1", 7109, 7110, 7111, 7112),
            ("eu-2", 7113, 7114, 7115, 7116),
        ]
    );
}

#[test]
fn peer_regions_may_have_a_different_number_of_nodes() {
    let layout = Layout::plan(Path::new("/demo"), Shape { peer_nodes: Some(1), ..shape() });

    let nodes: Vec<_> = layout.nodes.iter().map(|n| (&*n.name, n.client.port())).collect();

    assert_eq!(nodes, [("us-1", 7101), ("us-2", 7105), ("eu-1", 7109)]);
}

#[test]
fn a_config_with_server_defaults_has_only_the_shape() {
    let mut layout = Layout::plan(Path::new("/demo"), shape());
    let table = |layout: &Layout| -> toml::Table {
        toml::from_str(&layout.config(&layout.nodes[0], &proxies()).unwrap()).unwrap()
    };
    assert!(table(&layout).contains_key("storage"));

    layout.tuning = Tuning::ServerDefaults;

    let config = table(&layout);
    assert!(config.contains_key("listen"));
    assert!(!["raft", "storage"].iter().any(|section| config.contains_key(*section)));
    // Links must not bypass the proxies.
    assert_eq!(config["replication"].as_table().unwrap().len(), 1);
    assert_eq!(config["replication"]["learn_addresses"].as_bool(), Some(false));
}

#[test]
fn a_config_has_direct_addresses_only_for_the_nodes_own_region() {
    let layout = Layout::plan(Path::new("/demo"), shape());

    let text = layout.config(&layout.nodes[3], &proxies()).unwrap();
    let config: toml::Table = toml::from_str(&text).unwrap();

    assert_eq!(config["cluster_id"].as_str(), Some("demo-00beef"));
    assert_eq!(config["region"].as_str(), Some("eu"));
    assert_eq!(config["node_id"].as_integer(), Some(2));
    assert_eq!(config["shards"].as_integer(), Some(4));
    assert_eq!(config["data_dir"].as_str(), Some("/demo/eu-2/data"));
    assert_eq!(config["listen"]["client"].as_str(), Some("127.0.0.1:7113"));
    assert_eq!(config["nodes"].as_array().unwrap().len(), 2);
    assert_eq!(config["nodes"][1]["http"].as_str(), Some("127.0.0.1:7116"));
    assert_eq!(config["catalog"]["home"].as_str(), Some("us"));
    let link = |region: usize| {
        let addresses = config["regions"][region]["link"].as_array().unwrap().iter();
        addresses.map(|a| a.as_str().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(config["regions"][1]["number"].as_integer(), Some(2));
    assert_eq!(link(0), ["127.0.0.1:40003", "127.0.0.1:40004"]);
    assert_eq!(link(1), ["127.0.0.1:7111", "127.0.0.1:7115"]);
}

#[test]
fn every_node_gets_a_config_file() {
    let directory = tempfile::tempdir().unwrap();
    let layout = Layout::plan(directory.path(), shape());

    layout.write_configs(&proxies()).unwrap();

    for node in &layout.nodes {
        let text = std::fs::read_to_string(node.config_path()).unwrap();
        toml::from_str::<toml::Table>(&text).unwrap();
    }
}

#[test]
fn the_cluster_key_is_created_once_and_private() {
    use std::os::unix::fs::PermissionsExt as _;
    let directory = tempfile::tempdir().unwrap();
    let options = LayoutOptions { nodes: Some(1), ..with_free_ports() };

    let layout = Layout::load_or_create(directory.path(), &options).unwrap();
    let path = layout.cluster_key_file.clone().unwrap();
    let key = std::fs::read_to_string(&path).unwrap();
    Layout::load_or_create(directory.path(), &options).unwrap();

    assert_eq!(key.trim().len(), 64);
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), key);
    let config: toml::Table =
        toml::from_str(&layout.config(&layout.nodes[0], &proxies()).unwrap()).unwrap();
    assert_eq!(config["cluster_key_file"].as_str(), path.to_str());
}

#[test]
fn a_data_directory_rejects_a_different_shape() {
    let directory = tempfile::tempdir().unwrap();
    let options = LayoutOptions { nodes: Some(1), shards: Some(2), ..with_free_ports() };

    let created = Layout::load_or_create(directory.path(), &options).unwrap();
    let loaded = Layout::load_or_create(directory.path(), &LayoutOptions::default()).unwrap();
    let other = LayoutOptions { shards: Some(3), ..LayoutOptions::default() };
    let error = Layout::load_or_create(directory.path(), &other).unwrap_err().to_string();

    assert_eq!(created.shape.regions, ["us", "eu", "ap"]);
    assert_eq!(loaded.shape, created.shape);
    assert!(error.contains("shards 2, not 3"), "{error}");
}

#[test]
fn the_error_names_a_damaged_shape_file() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("demo.json"), "{").unwrap();

    let error = Layout::load_or_create(directory.path(), &LayoutOptions::default()).unwrap_err();

    assert!(error.to_string().contains("demo.json is damaged"), "{error}");
}

#[test]
fn the_error_names_a_port_in_use_and_its_node() {
    let directory = tempfile::tempdir().unwrap();
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = holder.local_addr().unwrap().port();
    let options = LayoutOptions {
        regions: Some(vec!["us".into()]),
        nodes: Some(1),
        base_port: Some(port),
        ..LayoutOptions::default()
    };

    let error = Layout::load_or_create(directory.path(), &options).unwrap_err().to_string();

    assert!(error.contains(&port.to_string()) && error.contains("us-1"), "{error}");
}

#[test]
fn invalid_shapes_are_rejected() {
    let error = |change: fn(&mut Shape)| {
        let mut shape = shape();
        change(&mut shape);
        check(&shape).unwrap_err().to_string()
    };

    assert!(error(|s| s.regions.clear()).contains("regions"));
    assert!(error(|s| s.regions[0] = "us-east".into()).contains("`us-east`"));
    assert!(error(|s| s.regions[0] = "eu".into()).contains("twice"));
    assert!(error(|s| s.nodes = 0).contains("nodes"));
    assert!(error(|s| s.peer_nodes = Some(0)).contains("nodes"));
    assert!(error(|s| s.zones = vec![String::new()]).contains("invalid zone name"));
    assert!(error(|s| s.zones = vec!["a".into(); 2]).contains("zone `a` is given twice"));
    assert!(error(|s| s.zones = ["a", "b", "c"].map(String::from).into()).contains("3 nodes"));
    assert!(error(|s| s.shards = 2000).contains("shards"));
    assert!(error(|s| s.base_port = 65_530).contains("ports"));
}

#[test]
fn the_nodes_of_each_region_get_the_zones_in_turn() {
    let zones = vec!["a".into(), "b".into()];
    let layout = Layout::plan(Path::new("/demo"), Shape { nodes: 3, zones, ..shape() });

    let nodes = layout.nodes_in_zone("eu", "a").unwrap();

    assert_eq!(Vec::from_iter(nodes.iter().map(|it| &it.name)), ["eu-1", "eu-3"]);
    assert!(layout.config(nodes[1], &proxies()).unwrap().contains("\nzone = \"a\"\n"));
    let error = layout.nodes_in_zone("eu", "c").unwrap_err().to_string();
    assert!(error.ends_with("the zones a, b"), "{error}");
}

#[test]
fn each_node_keeps_a_master_key_of_its_own_and_a_plain_demo_stays_plain() {
    let keys = |dir: &Path, encrypts_files, tuning| {
        let options = LayoutOptions { encrypts_files, tuning, ..with_free_ports() };
        let layout = Layout::load_or_create(dir, &options).unwrap();
        layout.write_configs(&proxies()).unwrap();
        let key = |node: &NodePlan| {
            let text = std::fs::read_to_string(node.config_path()).unwrap();
            let config: toml::Table = text.parse().unwrap();
            let file = config.get("storage")?.get("key_file")?.as_str()?;
            Some(KeyFile(file.into()).current_id().unwrap())
        };
        std::collections::BTreeSet::from_iter(layout.nodes.iter().filter_map(key))
    };
    let [encrypted, plain] = [(); 2].map(|()| tempfile::tempdir().unwrap());

    let first = keys(encrypted.path(), true, Tuning::Demo);
    assert_eq!(first.len(), 9);
    assert_eq!(keys(encrypted.path(), false, Tuning::ServerDefaults), first);
    for is_requested in [false, true] {
        assert!(keys(plain.path(), is_requested, Tuning::Demo).is_empty());
    }
}
