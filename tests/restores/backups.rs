//! Backups tear no commit over several shards: transfers among accounts restore their total, which is 0.

mod deletions;
mod grant;
mod regions;

use std::{future::poll_fn, path::Path, task::Poll, time::Duration};

use futures::future::try_join_all;
use tempfile::TempDir;
use tokio::{sync::watch, task::JoinHandle, time::Instant};
use tombolo_backup::{
    Backup, Begin, PartWriter, Recipients, ShardIndex, Target, shard_map, shard_order,
};
use tombolo_client::{
    Client, Commit, Keyspace, Operations,
    proto::{self as pb, Rule},
};
use tombolo_commands::Exit;
use tombolo_core::{
    Content, NamespaceId, RequestId, ShardId,
    command::{Extent, Operation, Write},
    commit::{Attempt, Part, Step, Verdict, Vote},
};
use tombolo_proto::v1::namespace_service_client::NamespaceServiceClient;
use tombolo_testing::{
    Certificates, Cluster, TIMEOUT, channel, in_time, values, wait_until, wait_within,
    with_cluster_key, world::held_by,
};

use crate::placement::backups::create_backup;

const SHARDS: u16 = 4;
/// They are in all shards, also after a split.
const ACCOUNTS: u64 = 32;
const NEW_BACKUP: &str = "beginning a new backup";

fn account(number: u64) -> String {
    format!("account-{}", number % ACCOUNTS)
}

async fn create_accounts(client: &Client) -> Keyspace {
    client.admin().create_namespace("accounts", Rule::Counter).await.unwrap();
    client.namespace("accounts")
}

async fn start() -> (Cluster, Client, Keyspace) {
    let cluster = Cluster::start(&[("us", 1)], SHARDS).await;
    cluster.wait_for_placement("us").await;
    let client = cluster.client("us").await;
    let accounts = create_accounts(&client).await;
    (cluster, client, accounts)
}

/// The first account pays `amount` to each of the others.
async fn transfer(accounts: &Keyspace, names: &[String], amount: i64) {
    let paid = Operations::new().add(-amount * i64::try_from(names.len() - 1).unwrap());
    let commit = accounts.commit().deadline(TIMEOUT).mutate(names[0].clone(), paid);
    let pay = |it: Commit, name: &String| it.mutate(name.clone(), Operations::new().add(amount));
    assert!(names[1..].iter().fold(commit, pay).await.unwrap().committed);
}

/// One account of each shard, in the order in which a backup reads them.
fn one_in_each_shard(cluster: &Cluster) -> Vec<String> {
    let account = |shard| cluster.keys_in(ShardId(u16::try_from(shard).unwrap()), "account-", 1);
    shard_order(&shard_map(SHARDS.into(), &[])).flat_map(account).collect()
}

/// Clients that transfer among three accounts at a time, in the background.
struct Transfers {
    count: watch::Receiver<u64>,
    clients: Vec<JoinHandle<()>>,
}

impl Transfers {
    async fn start(accounts: &Keyspace, clients: u64, pause: Duration) -> Self {
        let (counter, count) = watch::channel(0);
        let run = |client: u64| {
            let (accounts, counter) = (accounts.clone(), counter.clone());
            tokio::spawn(async move {
                for number in (0..u64::MAX).take_while(|_| !counter.is_closed()) {
                    let first = 7 * number + 11 * client;
                    let names = [first, first + 1 + number % 9, first + 10 + client].map(account);
                    // Halves of different transfers do not cancel out.
                    transfer(&accounts, &names, (1 + number * clients + client).cast_signed())
                        .await;
                    counter.send_modify(|it| *it += 1);
                    tokio::time::sleep(pause).await;
                }
            })
        };
        let mut transfers = Self { count, clients: (0..clients).map(run).collect() };
        transfers.wait_for_more().await;
        transfers
    }

    async fn wait_for_more(&mut self) {
        let wanted = *self.count.borrow() + ACCOUNTS;
        let counted = self.count.wait_for(|count| wanted <= *count);
        in_time("more transfers are committed", counted).await.expect("no transfer fails");
    }

    async fn stop(self) {
        drop(self.count);
        try_join_all(self.clients).await.expect("no transfer fails");
    }
}

async fn restore(place: &Path) -> (Cluster, Client) {
    let cluster = Cluster::start(&[("us", 1)], SHARDS).await;
    cluster.command("us", "backup restore").arg(place).await.succeeds();
    cluster.wait_ready().await;
    let client = cluster.client("us").await;
    (cluster, client)
}

/// The sum of all accounts in the newest backup, which has a transfer.
async fn restored_total(place: &Path) -> i64 {
    let ((cluster, client), mut balances) = (restore(place).await, Vec::new());
    for number in 0..ACCOUNTS {
        balances.push(client.namespace("accounts").get(account(number)).await.unwrap().counter());
    }
    assert!(balances.iter().any(|&it| it != 0), "the backup has no transfer");
    cluster.stop().await;
    balances.iter().sum()
}

fn request(shard: u32, pins: &[pb::ShardPin]) -> pb::ExportShardRequest {
    let pin = pins.iter().find(|it| it.shard == shard).copied();
    pb::ExportShardRequest { shard, pin, ..Default::default() }
}

/// Makes a backup through the RPCs, and runs `between` after each shard.
async fn export_all(client: &Client, pins: &[pb::ShardPin], between: impl AsyncFn()) -> TempDir {
    let (place, id) = (TempDir::new().unwrap(), client.cluster().await.unwrap().cluster_id);
    let (target, plain) =
        (Target::open(place.path().to_str().unwrap()).unwrap(), Recipients::default());
    let backup =
        Backup::begin(&target, Begin::new(&id, "us", SHARDS.into(), &plain)).await.unwrap();
    for shard in shard_order(&shard_map(SHARDS.into(), &[])) {
        let mut messages = client.admin().export(request(shard, pins)).await.unwrap();
        let (mut index, mut part) =
            (ShardIndex { shard, ..Default::default() }, PartWriter::default());
        while let Some(message) = messages.message().await.unwrap() {
            index.count(&message).unwrap();
            part.add(&message);
        }
        backup.add_part(&mut index, &mut part).await.unwrap();
        backup.finish_shard(&index).await.unwrap();
        between().await;
    }
    backup.finish("test").await.unwrap();
    place
}

/// Runs `backup create`, and `meanwhile` after its first shard. Returns what the command has reported.
async fn back_up_around(
    cluster: &Cluster,
    place: &Path,
    meanwhile: impl Future<Output = ()>,
) -> String {
    Box::pin(back_up_with_exit(cluster, place, meanwhile, Exit::Ok)).await
}

async fn back_up_with_exit(
    cluster: &Cluster,
    place: &Path,
    meanwhile: impl Future<Output = ()>,
    expected: Exit,
) -> String {
    let files = TempDir::new().unwrap();
    let log = files.path().join("log");
    let reported = || std::fs::read_to_string(&log).unwrap_or_default();
    let mut backup = Box::pin(create_backup(cluster.nodes.last().unwrap(), place, &log));
    let stored = poll_fn(|context| {
        assert!(backup.as_mut().poll(context).is_pending(), "{}", reported());
        if reported().contains("(1 of") { Poll::Ready(()) } else { Poll::Pending }
    });
    in_time("the first shard is stored", stored).await;
    Box::pin(meanwhile).await;
    assert_eq!(in_time("the backup ends", backup).await, expected, "{}", reported());
    reported()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_tear_commits_unless_they_name_pins() {
    let (cluster, client, accounts) = start().await;
    let names = one_in_each_shard(&cluster);
    let pay = async || transfer(&accounts, &names, 1).await;
    pay().await;
    let torn = export_all(&client, &[], &pay).await;
    let pins = client.admin().pin_region().await.unwrap();
    // It must not look like a namespace that the region is still copying.
    let policy = Some(held_by(&["us"]));
    let later = pb::Namespace {
        name: "later".into(),
        rule: Rule::Lww.into(),
        policy,
        ..Default::default()
    };
    let create = pb::CreateNamespaceRequest { namespace: Some(later), ..Default::default() };
    let mut namespaces = NamespaceServiceClient::new(channel(&cluster.nodes[0]).await);
    namespaces.create_namespace(create).await.unwrap();
    client.namespace("later").put("k", "v").await.unwrap();
    let whole = export_all(&client, &pins, &pay).await;
    cluster.stop().await;

    assert_eq!(restored_total(torn.path()).await, 1 + 2 + 3);
    assert_eq!(restored_total(whole.path()).await, 0);
    let (restored, client) = restore(whole.path()).await;
    assert!(values(&client, "later").await.is_empty());
    restored.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_under_steady_transfers_restore_the_total_with_tls_and_grants() {
    let certificates = Certificates::without_intermediates();
    let cluster = Cluster::start_configured(&[("us", 3)], SHARDS, |config| {
        certificates.protect(config);
        with_cluster_key(config);
    })
    .await;
    cluster.wait_in("us", "it is placed", async || cluster.roster("us").is_placed()).await;
    for (index, shard) in cluster.data_shards().into_iter().enumerate() {
        cluster.make_leader_of(shard, index).await;
    }
    let accounts = create_accounts(&certificates.client_of(&cluster, "us", "admin").await).await;
    let mut transfers = Transfers::start(&accounts, 6, Duration::ZERO).await;
    for line in ["role create backups backup", "user create job --role backups"] {
        let line = format!("ctl access {line}");
        certificates.command_of(&cluster, "us", "admin", &line).await.succeeds();
    }
    let job = certificates.client_of(&cluster, "us", "job").await;
    wait_until("the job sees the namespaces that it backs up", async || {
        job.admin().list_namespaces().await.is_ok_and(|namespaces| namespaces.len() == 2)
    })
    .await;
    let places = [(); 2].map(|()| TempDir::new().unwrap());
    for place in &places {
        let create = certificates.command_of(&cluster, "us", "job", "backup create");
        let reported = create.arg(place.path()).await.reports();
        assert!(!reported.contains("snapshot"), "no pin is lost: {reported}");
        transfers.wait_for_more().await;
    }
    transfers.stop().await;
    let followed = TempDir::new().unwrap();
    let follow = certificates.command_of(&cluster, "us", "job", "backup follow");
    let mut follower = follow.arg(followed.path()).spawn();
    follower.wait_for_output("can be restored").await;
    let printed = follower.end_with(rustix::process::Signal::TERM).await.reports();
    assert!(!printed.contains("did not record"), "{printed}");
    cluster.stop().await;
    for place in places {
        assert_eq!(restored_total(place.path()).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_begins_again_if_a_shard_moves_or_splits_during_transfers() {
    let (mut cluster, _, accounts) = start().await;
    cluster.join_without_replicas("us").await;
    let mut transfers = Transfers::start(&accounts, 2, Duration::from_millis(100)).await;
    let [calm, moved, split] = [(); 3].map(|()| TempDir::new().unwrap());

    let reported = back_up_around(&cluster, calm.path(), transfers.wait_for_more()).await;
    assert!(!reported.contains(NEW_BACKUP), "{reported}");
    let reported = back_up_around(&cluster, moved.path(), async {
        cluster.move_replica(cluster.data_shards()[2], 0, 1).await;
        transfers.wait_for_more().await;
    })
    .await;
    assert!(reported.contains(NEW_BACKUP), "{reported}");
    let reported = back_up_around(&cluster, split.path(), async {
        cluster.split(2 * SHARDS).await;
        transfers.wait_for_more().await;
    })
    .await;
    assert!(reported.contains(NEW_BACKUP), "{reported}");

    transfers.stop().await;
    cluster.stop().await;
    for place in [calm, moved, split] {
        assert_eq!(restored_total(place.path()).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_without_new_transfers_is_read_again_after_a_move_or_a_split() {
    let (mut cluster, client, accounts) = start().await;
    cluster.join_without_replicas("us").await;
    let (names, place) = (one_in_each_shard(&cluster), TempDir::new().unwrap());
    transfer(&accounts, &names, 1).await;
    let reported = back_up_around(&cluster, place.path(), async {
        cluster.move_replica(cluster.data_shards()[2], 0, 1).await;
        client.namespace("default").put(names[2].clone(), "one shard").await.unwrap();
        // These two keep their pins.
        transfer(&accounts, &names[..2], 10).await;
    })
    .await;
    assert!(!reported.contains("snapshot"), "{reported}");
    assert_eq!(restored_total(place.path()).await, 0);

    let reported = back_up_around(&cluster, place.path(), cluster.split(2 * SHARDS)).await;
    assert!(!reported.contains("snapshot"), "{reported}");
    cluster.stop().await;
    assert_eq!(restored_total(place.path()).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_backup_is_not_completed_with_later_data() {
    let (cluster, _, accounts) = start().await;
    let (names, place) = (one_in_each_shard(&cluster), TempDir::new().unwrap());
    let create = async || {
        let manifest =
            cluster.command("us", "backup create -o json").arg(place.path()).await.json();
        manifest["name"].as_str().unwrap().to_owned()
    };
    // As if the command had ended before the last two shards.
    let interrupt = |name: &str| {
        let last = [cluster.data_shards()[2], cluster.catalog_shard()];
        for file in last.map(|it| format!("shard-{:04}/index", it.0)) {
            std::fs::remove_file(place.path().join(name).join(file)).unwrap();
        }
        std::fs::remove_file(place.path().join(name).join("backup.json")).unwrap();
    };
    transfer(&accounts, &names, 1).await;
    let first = create().await;
    interrupt(&first);
    transfer(&accounts, &names[2..], 10).await;
    assert_ne!(create().await, first);
    assert_eq!(restored_total(place.path()).await, 0);

    let survivors = cluster.command("us", "backup create --from-survivors").arg(place.path());
    assert!(survivors.await.reports().contains("parts of commits"));
    let restore = cluster.command("us", "backup restore -n accounts --as old").arg(place.path());
    restore.await.fails(4, "may lack acknowledged writes");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_waits_for_the_part_of_a_commit_whose_coordinator_is_lost() {
    let (cluster, _, _) = start().await;
    let (shards, place) = (cluster.nodes[0].running().shards(), TempDir::new().unwrap());
    let put = |key: &String| Operation {
        key: key.clone().into(),
        content: Content::value("v"),
        context: None,
    };
    let (time, map) = (shards.clock().now(), shard_map(SHARDS.into(), &[]));
    let write = Write {
        namespace: NamespaceId::DEFAULT,
        rule: tombolo_core::Rule::Lww,
        actor: shards.catalog_shard().actor(),
        time,
        request: None,
        checks: Vec::new(),
        operations: one_in_each_shard(&cluster)[..2].iter().map(put).collect(),
        mutations: Vec::new(),
        extent: Extent::Normal,
        stamp: None,
        erased_until: None,
    };
    let parts = Part::divide(&write, RequestId { client: 1, number: 1 }, time, &map);
    let [part, decider] = <[Part; 2]>::try_from(parts).unwrap().map(Box::new);
    let (attempt, hashes) = (Attempt { time, number: 1 }, (part.hash, decider.hash));
    let send = async |hash, step| {
        let shard = shards.replica(map.shard_of_hash(hash)).unwrap();
        shard.commits().step(step, true, Instant::now() + TIMEOUT).await.unwrap().0
    };
    let prepared = send(hashes.0, Step::Prepare { attempt, part, decider: hashes.1 }).await;
    let Some(Vote::Prepared(number)) = prepared.vote else { panic!("{prepared:?}") };
    let verdict = Verdict::Committed([(hashes.0, number)].into());
    let decide = Step::Decide { attempt, part: decider, verdict: verdict.clone(), failure: None };
    // On a slow machine, the cleanup may abort the attempt first.
    let expected = if send(hashes.1, decide).await.verdict == Some(verdict) { 2 } else { 0 };

    cluster.command("us", "backup create").arg(place.path()).await.succeeds();
    cluster.stop().await;
    let (restored, client) = restore(place.path()).await;
    assert_eq!(values(&client, "default").await.len(), expected);
    restored.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pins_end_unless_they_are_kept() {
    let (cluster, client, accounts) = start().await;
    let admin = client.admin();
    let pin = async || admin.pin_region().await.unwrap();
    let (kept, abandoned, released) = (pin().await, pin().await, pin().await);
    transfer(&accounts, &one_in_each_shard(&cluster), 1).await;
    let is_lost = async |pins: &[pb::ShardPin]| match admin.export(request(0, pins)).await {
        Ok(_) => false,
        Err(error) if error.reason() == Some("PIN_LOST") => true,
        Err(error) => panic!("{error}"),
    };
    assert!(!is_lost(&released).await);
    admin.keep_pins(released[0].id, true).await.unwrap();
    assert!(is_lost(&released).await && !is_lost(&abandoned).await);

    wait_within(2 * TIMEOUT, "the pins of a dead command end", async || {
        admin.keep_pins(kept[0].id, false).await.unwrap();
        is_lost(&abandoned).await
    })
    .await;
    assert!(!is_lost(&kept).await);
    cluster.stop().await;
}
