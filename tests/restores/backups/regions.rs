//! The commits of other regions, which arrive shard by shard.

use tombolo_testing::{wait_for_namespace, with_links_paused};

use super::*;

const WARNING: &str = "only parts of commits that region us executed";

/// Makes a backup of `eu` without a warning, and returns the sum of its accounts.
async fn total_of_eu(cluster: &Cluster, copy: &str) -> i64 {
    let place = TempDir::new().unwrap();
    let reported = cluster.command("eu", "backup create").arg(place.path()).await.reports();
    assert!(!reported.contains("commits"), "{reported}");
    let restore = format!("backup restore -n accounts --as {copy}");
    cluster.command("eu", &restore).arg(place.path()).await.succeeds();
    let (copy, mut total) = (cluster.client("eu").await.namespace(copy), 0);
    for number in 0..ACCOUNTS {
        total += copy.get(account(number)).await.unwrap().counter();
    }
    total
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_have_whole_transfers_while_three_regions_commit() {
    let (cluster, network) =
        Cluster::start_with_network(&[("us", 1), ("eu", 1), ("ap", 1)], 2, |_| {}).await;
    network.set_latency("us", "eu", Duration::from_millis(200)).unwrap();
    create_accounts(&cluster.client("us").await).await;
    let mut transfers = Vec::new();
    for region in ["us", "eu", "ap"] {
        let client = cluster.client(region).await;
        wait_for_namespace(&client, "accounts").await;
        transfers.push(
            Transfers::start(&client.namespace("accounts"), 2, Duration::from_millis(40)).await,
        );
    }
    for copy in ["first", "second"] {
        assert_eq!(total_of_eu(&cluster, copy).await, 0);
    }
    for transfers in transfers {
        transfers.stop().await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_waits_for_a_missing_part_and_warns_only_if_it_cannot_arrive() {
    let (cluster, us, eu) = Cluster::start_pair(SHARDS).await;
    let (accounts, names) = (create_accounts(&us).await, one_in_each_shard(&cluster));
    wait_for_namespace(&eu, "accounts").await;
    let arrives = async |sum: i64| {
        let balance =
            async || eu.namespace("accounts").get(names[1].clone()).await.unwrap().counter();
        wait_until("a part has arrived", async || balance().await == sum).await;
    };
    // One shard of eu gets no part.
    let late = || cluster.nodes[1].running().shards().replica(cluster.catalog_shard()).unwrap();
    let origin = cluster.nodes[0].running().shards().catalog_shard().actor();
    let nothing = tombolo_core::pending::OriginCut { steps: 0, writes: [].into() };
    late().peers().cuts.hold(0, [(origin, nothing.into())].into(), Instant::now() + TIMEOUT);
    transfer(&accounts, &names, 1).await;
    arrives(1).await;

    let place = TempDir::new().unwrap();
    eu.admin().pause_link("us").await.unwrap();
    for line in ["backup create", "backup verify", "backup restore -n accounts --as accounts --yes"]
    {
        let printed = cluster.command("eu", line).arg(place.path()).await.text();
        assert!(printed.contains(WARNING), "{printed}");
    }
    let resume = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        late().peers().cuts.release(0);
        eu.admin().resume_link("us").await.unwrap();
    };
    assert_eq!(tokio::join!(total_of_eu(&cluster, "awaited"), resume).0, 0);

    // A lost pin is replaced, unless a part has arrived since.
    let pins = eu.admin().pin_region().await.unwrap();
    eu.admin().keep_pins(pins[0].id, true).await.unwrap();
    accounts.add(names[1].clone(), 0).ack_regions(1).await.unwrap();
    let shard = shard_order(&shard_map(SHARDS.into(), &[])).nth(1).unwrap();
    eu.admin().export(request(shard, &pins)).await.unwrap();
    transfer(&accounts, &names, 10).await;
    arrives(11).await;
    let lost = eu.admin().export(request(shard, &pins)).await.unwrap_err();
    assert_eq!(lost.reason(), Some("PIN_LOST"));

    // The pins wait for the other parts. Afterwards, a commit is missing as a whole.
    eu.admin().pin_region().await.unwrap();
    with_links_paused(&us, &eu, async || {
        transfer(&accounts, &names, 100).await;
        assert!(eu.admin().pin_cut().await.unwrap().partial_commits_of.is_empty());
    })
    .await;
    cluster.stop().await;
}
