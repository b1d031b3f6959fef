//! A home moves between two regions, and both sell one stock, while replicas move.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use tombolo_client::Client;
use tombolo_proto::v1::namespace_service_client::NamespaceServiceClient;
use tombolo_testing::{
    connect,
    world::{held_by, wait_until_no_differences, with_home},
};

use super::*;

/// The catalog's home is eu.
const EU_AND_US: [(&str, usize); 2] = [("eu", 4), ("us", 1)];
const STOCK: &str = "stock";
const ITEMS: i64 = 100_000;
const PAUSE: Duration = Duration::from_millis(50);

/// What the clients have observed.
#[derive(Default)]
struct Observed {
    /// The results of the increments that have succeeded.
    increments: RefCell<BTreeSet<usize>>,
    sold: Cell<i64>,
    is_stopped: Cell<bool>,
}

fn key() -> String {
    key_in(data_shard(), "n")
}

async fn read_count(client: &Client) -> usize {
    let read = client.namespace(NAME).get(key()).global().await.unwrap();
    String::from_utf8_lossy(read.value().unwrap()).parse().unwrap()
}

impl Observed {
    fn highest(&self) -> usize {
        self.increments.borrow().last().copied().unwrap_or(0)
    }

    async fn count(&self, client: &Client) {
        while !self.is_stopped.get() {
            let (floor, value) = (self.highest(), read_count(client).await);
            assert!(floor <= value, "a global read went back from {floor} to {value}");
            let commit = client.namespace(NAME).commit().check_value(key(), value.to_string());
            if commit.put(key(), (value + 1).to_string()).await.unwrap().committed {
                assert!(
                    self.increments.borrow_mut().insert(value + 1),
                    "two increments of {value}"
                );
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn sell(&self, client: &Client, amount: i64) {
        client.namespace(STOCK).add(key(), -amount).await.unwrap();
        self.sold.set(self.sold.get() + amount);
    }

    async fn sell_singly(&self, client: &Client) {
        while !self.is_stopped.get() {
            self.sell(client, 1).await;
            tokio::time::sleep(PAUSE).await;
        }
    }
}

async fn create(cluster: &Cluster, name: &str, rule: pb::Rule, policy: pb::NamespacePolicy) {
    let namespace = pb::Namespace {
        name: name.into(),
        rule: rule.into(),
        policy: Some(policy),
        ..Default::default()
    };
    let request = pb::CreateNamespaceRequest { namespace: Some(namespace), ..Default::default() };
    let mut service = NamespaceServiceClient::new(channel(&cluster.nodes[0]).await);
    wait_until("the release levels are known", async || {
        let Err(refusal) = service.create_namespace(request.clone()).await else { return true };
        assert_eq!(reason(&refusal), "UPGRADE_NEEDED", "{refusal}");
        false
    })
    .await;
    let admin = cluster.client("eu").await.admin();
    let is_finished = async || admin.namespace_status(name).await.is_ok_and(|it| it.finished);
    wait_until("both regions have the namespace", is_finished).await;
}

/// In each round, the shard's leader gives its replica to the node without one, which then leads.
async fn assert_correct_while_all_moves(cluster: &Cluster) {
    separate(cluster).await;
    let us = connect(vec![cluster.nodes[4].config.listen.client.clone()]).await;
    let eu = cluster.client("eu").await;
    create(cluster, NAME, pb::Rule::Lww, with_home(held_by(&["eu", "us"]), "eu")).await;
    create(cluster, STOCK, pb::Rule::Bounded, held_by(&["eu", "us"])).await;
    eu.namespace(NAME).put(key(), "0").await.unwrap();
    eu.namespace(STOCK).add(key(), ITEMS).ack_regions(1).await.unwrap();

    let seen = Observed::default();
    let moves = async {
        let mut from = cluster.hosts("eu", data_shard())[0];
        for (home, seller) in [("us", &us), ("eu", &eu), ("us", &us), ("eu", &eu)] {
            cluster.make_leader_of(data_shard(), from).await;
            let to = outsider(cluster);
            let move_home = format!("ctl namespace move-home {NAME} --to {home} --wait");
            tokio::join!(
                cluster.move_replica(data_shard(), from, to),
                async { cluster.command("eu", &move_home).await.succeeds() },
                // This needs rights of the other region.
                seen.sell(seller, (ITEMS - seen.sold.get()) * 3 / 5),
            );
            let wanted = seen.highest() + 3;
            wait_until("the counter grows", async || wanted <= seen.highest()).await;
            from = to;
        }
        seen.is_stopped.set(true);
    };
    tokio::join!(
        moves,
        seen.count(&us),
        seen.count(&eu),
        seen.sell_singly(&us),
        seen.sell_singly(&eu)
    );

    seen.sell(&us, ITEMS - seen.sold.get()).await;
    for (client, peer) in [(&us, "eu"), (&eu, "us")] {
        wait_until_no_differences(client, peer, NAME).await;
        wait_until_no_differences(client, peer, STOCK).await;
        let count = read_count(client).await;
        assert_eq!(count, seen.increments.borrow().len());
        let refusal = client.namespace(STOCK).add(key(), -1).await.unwrap_err();
        assert_eq!(refusal.reason(), Some("COUNTER_INSUFFICIENT"), "{refusal}");
        assert_eq!(client.namespace(STOCK).get(key()).await.unwrap().counter(), 0);
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_moving_home_and_a_stock_stay_correct_while_replicas_move() {
        let cluster = Cluster::start_configured(&EU_AND_US, SHARDS, configure).await;
        Box::pin(assert_correct_while_all_moves(&cluster)).await;
        cluster.stop().await;
    }
}
