//! One node of a region has a slow network.

use std::time::Duration;

use tombolo_testing::seed;

use super::cluster::{Cluster, THREE_NODES, address};

#[test]
fn it_leads_no_shard_until_its_network_is_repaired() {
    let mut cluster = Cluster::start(seed(), THREE_NODES);
    let (slow, delay) = (cluster.nodes[2].host, Duration::from_millis(150));
    for slowness in [Some(delay..=delay), None] {
        for (from, to) in
            cluster.nodes[..2].iter().flat_map(|node| [(node.host, slow), (slow, node.host)])
        {
            cluster.world.change_link(from, to, |link| link.slowness.clone_from(&slowness));
        }
        cluster.sleep(60_000);
        let mut ctl = |what| cluster.run(&format!("ctl {what} -o table -e {}", address(0, 1, 0)));
        let (status, nodes) = (ctl("status"), ctl("node list"));
        let leads = nodes.lines().nth(3).unwrap().split_whitespace().nth(4).unwrap();
        assert_eq!(status.contains("node 3 has a slow network"), slowness.is_some(), "{status}");
        assert_eq!(leads.starts_with('0'), slowness.is_some(), "{nodes}");
    }
    cluster.finish();
}
