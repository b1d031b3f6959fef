//! Backups and disk images of histories that the cluster has given up, and of the one that survives.

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf, time::Duration};

use bytes::Bytes;
use tempfile::TempDir;
use tombolo_client::{
    Client, Session,
    proto::{ImportShardRequest, LinkPhase, Membership, Rule, export_shard_response::Body},
};
use tombolo_core::{
    Content,
    repair::{RecordDiff, SiblingDiff},
};
use tombolo_testing::{Server, copy_dir, port_after, server_ports, wait_until, wait_until_paused};

use super::{succeeds, wait_until_equal};

/// The regions `us` and `eu` with one node each. They have the same addresses and the same cluster key
/// whenever they are started.
struct Sites {
    data: TempDir,
    ports: [SocketAddr; 2],
}

const NAMES: [&str; 2] = ["us", "eu"];
const US: usize = 0;
const EU: usize = 1;

#[derive(Clone, Copy, PartialEq)]
enum Start {
    /// Without the other region in its configuration.
    Alone,
    Together,
    /// With `join = true`.
    Joining,
}

struct Region {
    server: Server,
    client: Client,
}

impl Sites {
    fn new() -> Self {
        Self { data: TempDir::new().expect("a directory"), ports: [server_ports(), server_ports()] }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.data.path().join(name)
    }

    fn address(&self, site: usize, offset: u16) -> String {
        port_after(self.ports[site], offset)
    }

    async fn start(&self, site: usize, start: Start) -> Region {
        let mut config = format!(
            "cluster_id = \"shop\"\ncluster_key = \"the key of all regions of this test\"\n\
             shards = 2\nregion = \"{}\"\njoin = {}\n[replication]\nretry_max = \"500ms\"\n\
             [placement]\nsplit_delay = \"0s\"\n",
            NAMES[site],
            start == Start::Joining
        );
        for listed in [US, EU].into_iter().filter(|it| *it == site || start != Start::Alone) {
            let (name, number, link) = (NAMES[listed], listed + 1, self.address(listed, 2));
            config += &format!(
                "[[regions]]\nname = \"{name}\"\nnumber = {number}\nlink = [\"{link}\"]\n"
            );
        }
        let server = Server::start_configured(self.path(NAMES[site]), self.ports[site], &config);
        Region { client: server.client().await, server }
    }

    async fn start_both(&self) -> (Region, Region) {
        tokio::join!(self.start(US, Start::Together), self.start(EU, Start::Together))
    }

    /// Kills a region, and deletes its data.
    async fn lose(&self, site: usize, mut region: Region) {
        region.server.kill().await;
        std::fs::remove_dir_all(self.path(NAMES[site])).expect("removed");
    }

    /// Starts `eu` as a new region of the cluster of `us`.
    async fn add_eu(&self, us: &Region) -> Region {
        let eu = self.start(EU, Start::Joining).await;
        let add = format!("ctl region add eu --number 2 --link {} --wait", eu.server.link());
        us.server.command(&add).await.succeeds();
        eu
    }

    /// Replaces the data of `eu` by a backup or by nothing, and recovers it as the guide says.
    async fn recover_eu(&self, us: &Region, eu: Region, backup: Option<&str>) -> Region {
        self.lose(EU, eu).await;
        let eu = self.start(EU, Start::Joining).await;
        if let Some(backup) = backup {
            self.restore(backup, &eu).await;
        }
        us.client.admin().resume_link("eu").await.expect("resumed");
        us.server.command("ctl region recover eu --wait").await.succeeds();
        eu
    }

    async fn back_up(&self, name: &str, region: &Region) {
        succeeds(&["create", &self.path(name).display().to_string()], &region.server).await;
    }

    async fn restore(&self, name: &str, region: &Region) {
        succeeds(&["restore", &self.path(name).display().to_string()], &region.server).await;
    }
}

impl Region {
    async fn put(&self, keys: &[&'static str]) {
        for key in keys {
            self.client.namespace("default").put(*key, "v").await.expect("written");
        }
    }

    async fn delete(&self, keys: &[&'static str]) {
        for key in keys {
            self.client.namespace("default").delete(*key).await.expect("deleted");
        }
    }

    async fn keys(&self) -> Vec<String> {
        let entries = self.client.namespace("default").scan().collect().await.expect("read");
        entries.iter().map(|entry| String::from_utf8_lossy(&entry.key).into_owned()).collect()
    }

    /// The keys of the default namespace that are set aside for review.
    async fn reviews(&self) -> BTreeSet<String> {
        let listed = self.client.admin().list_reviews(Some("default"), 0).await.expect("listed");
        listed.reviews.iter().map(|it| String::from_utf8_lossy(&it.key).into_owned()).collect()
    }

    /// Stops pulling from `eu`.
    async fn pause(&self) {
        self.client.admin().pause_link("eu").await.expect("paused");
        wait_until_paused(&self.client).await;
    }

    async fn wait_until_healthy(&self) {
        let is_healthy = async || self.server.command("ctl status --fail").await.is_success();
        wait_until("the region is healthy", is_healthy).await;
    }
}

/// Checks that both regions have exactly these keys, and that new writes replicate.
async fn assert_both_have(us: &Region, eu: &Region, keys: &[&str]) {
    assert_eq!(eu.keys().await, keys, "in eu");
    // In every shard.
    eu.put(&SIX).await;
    eu.delete(&SIX.into_iter().filter(|key| !keys.contains(key)).collect::<Vec<_>>()).await;
    wait_until_equal(&us.server, &eu.server).await;
    assert_eq!(us.keys().await, keys, "in us");
}

const SIX: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

#[tokio::test]
async fn a_backup_that_is_newer_than_the_one_that_the_cluster_has_restored_deletes_nothing() {
    let sites = Sites::new();
    let us = sites.start(US, Start::Alone).await;
    us.put(&SIX).await;
    sites.back_up("first", &us).await;
    us.delete(&SIX).await;
    sites.back_up("second", &us).await;
    sites.lose(US, us).await;

    let us = sites.start(US, Start::Alone).await;
    sites.restore("first", &us).await;
    let eu = sites.add_eu(&us).await;
    let eu = sites.recover_eu(&us, eu, Some("second")).await;
    assert_both_have(&us, &eu, &SIX).await;
    us.wait_until_healthy().await;
    eu.wait_until_healthy().await;
}

/// The new `eu` has the number and the incarnation of the former one, and no writes to compare.
#[tokio::test]
async fn the_writes_of_a_former_region_are_not_taken_for_those_of_its_successor() {
    let sites = Sites::new();
    let us = sites.start(US, Start::Alone).await;
    us.put(&SIX).await;
    sites.back_up("first", &us).await;
    let eu = sites.add_eu(&us).await;
    eu.delete(&SIX).await;
    eu.put(&["z"]).await;
    sites.back_up("second", &eu).await;
    sites.lose(US, us).await;
    sites.lose(EU, eu).await;

    let us = sites.start(US, Start::Alone).await;
    sites.restore("first", &us).await;
    let eu = sites.add_eu(&us).await;
    let eu = sites.recover_eu(&us, eu, Some("second")).await;
    assert_both_have(&us, &eu, &SIX).await;
    assert!(eu.reviews().await.contains("z"));
}

#[tokio::test]
async fn writes_that_a_recovery_has_given_up_go_to_review() {
    let sites = Sites::new();
    let (us, eu) = sites.start_both().await;
    us.client.admin().create_namespace("likes", Rule::Counter).await.expect("created");
    us.client.namespace("likes").add("post", 6).ack_regions(1).await.expect("written");
    us.put(&["k"]).await;
    wait_until_equal(&us.server, &eu.server).await;
    us.pause().await;
    eu.put(&["z"]).await;
    eu.delete(&["k"]).await;
    eu.client.namespace("likes").add("post", 100).await.expect("written");
    sites.back_up("abandoned", &eu).await;
    let eu = sites.recover_eu(&us, eu, None).await;
    us.put(&["z"]).await;
    us.delete(&["z"]).await;

    let eu = sites.recover_eu(&us, eu, Some("abandoned")).await;
    assert_both_have(&us, &eu, &["k"]).await;
    for region in [&us, &eu] {
        let likes = region.client.namespace("likes").get("post").await.expect("read");
        assert_eq!(likes.counter(), 6);
    }
    assert_eq!(eu.reviews().await, ["k", "z"].map(str::to_owned).into());
    let counters = eu.client.admin().list_reviews(Some("likes"), 0).await.expect("listed").reviews;
    assert_eq!(counters.iter().map(|it| it.added).collect::<Vec<_>>(), [Some(100)]);
}

#[tokio::test]
async fn a_backup_of_the_surviving_history_provides_writes_that_no_other_region_has() {
    let sites = Sites::new();
    let (us, eu) = sites.start_both().await;
    us.put(&["k"]).await;
    // The history has a recovery, too.
    let eu = sites.recover_eu(&us, eu, None).await;
    us.pause().await;
    eu.put(&["z"]).await;
    eu.delete(&["k"]).await;
    sites.back_up("latest", &eu).await;

    let eu = sites.recover_eu(&us, eu, Some("latest")).await;
    assert_both_have(&us, &eu, &["z"]).await;
    assert!(eu.reviews().await.is_empty());
}

/// `us` never gets the write, and must not take it for one that the cluster has given up.
#[tokio::test]
async fn writes_to_a_deleted_namespace_do_not_spoil_a_backup() {
    let sites = Sites::new();
    let (us, eu) = sites.start_both().await;
    us.client.admin().create_namespace("gone", Rule::Lww).await.expect("created");
    // In every shard, so that the backup belongs to a history that the cluster knows.
    eu.put(&SIX).await;
    wait_until_equal(&us.server, &eu.server).await;
    us.client.namespace("gone").put("k", "v").ack_regions(1).await.expect("written");
    us.pause().await;
    eu.client.namespace("gone").put("k", "w").await.expect("written");
    sites.back_up("earlier", &eu).await;
    let links = async || us.client.admin().list_links(None).await.expect("listed").links.len();
    let before = links().await;
    us.client.admin().delete_namespace("gone", None).await.expect("deleted");
    let is_dropped = async || links().await == before - 2;
    wait_until("its link in each shard is dropped", is_dropped).await;
    let eu = sites.recover_eu(&us, eu, None).await;

    let eu = sites.recover_eu(&us, eu, Some("earlier")).await;
    assert!(!eu.server.log().contains("copies all data again"));
    us.wait_until_healthy().await;
    eu.wait_until_healthy().await;
}

/// The requests with which a restore of `region` begins and imports its records, without the one that
/// completes them. Each value is so large that two do not fit into a log entry.
async fn incomplete_import(region: &Region) -> Vec<ImportShardRequest> {
    let enlarge = |record: &mut Bytes| {
        let mut diff = RecordDiff::from_bytes(record.clone()).expect("a record");
        assert_eq!(diff.siblings.len(), 2);
        for sibling in &mut diff.siblings {
            let SiblingDiff::Whole(sibling) = sibling else { panic!("an export has all values") };
            sibling.content = Content::value(vec![7; 3 << 20]);
        }
        *record = diff.to_bytes();
    };
    let mut requests = Vec::new();
    for shard in 0..2 {
        let mut request =
            ImportShardRequest { shard, incarnation: 2, await_finish: true, ..Default::default() };
        requests.push(request.clone());
        let mut export = region.client.admin().export_shard(shard).await.expect("it begins");
        while let Some(message) = export.message().await.expect("exported") {
            match message.body.expect("a body") {
                Body::Cut(cut) => request.cut = Some(cut).filter(|cut| cut.name == "files"),
                Body::Items(mut items) if request.cut.is_some() => {
                    items.records.iter_mut().for_each(enlarge);
                    requests.push(ImportShardRequest { items: Some(items), ..request.clone() });
                }
                Body::Items(_) => {}
            }
        }
    }
    assert_eq!(requests.len(), 3, "one message has records");
    requests
}

#[tokio::test]
async fn a_large_record_of_an_interrupted_restore_does_not_bring_back_writes() {
    interrupt_restore(&["ctl region recover eu --wait"]).await;
}

#[tokio::test]
async fn a_split_does_not_wait_for_an_interrupted_restore_after_a_recovery() {
    interrupt_restore(&["ctl shards split 4 --yes", "ctl region recover eu --wait"]).await;
}

const STOP_EU: &str = "stop";
const START_EU: &str = "start, and hear of the fence";

/// Interrupts a restore of abandoned writes in `eu`, and runs commands in `us` that bring `eu` back.
async fn interrupt_restore(commands: &[&str]) {
    let sites = Sites::new();
    let (us, eu) = sites.start_both().await;
    us.client.admin().create_namespace("files", Rule::Siblings).await.expect("created");
    us.client.namespace("files").delete("large").ack_regions(1).await.expect("replicated");
    us.pause().await;
    let files = eu.client.namespace("files");
    let context = files.get("large").await.expect("read").context;
    for value in ["a", "b"] {
        files.put("large", value).context(context.clone()).await.expect("written");
    }
    let requests = incomplete_import(&eu).await;
    let eu = sites.recover_eu(&us, eu, None).await;

    sites.lose(EU, eu).await;
    let mut eu = sites.start(EU, Start::Joining).await;
    for request in requests {
        eu.client.admin().import_part(request).await.expect("imported");
    }
    for command in commands {
        match *command {
            STOP_EU => eu.server.kill().await,
            START_EU => {
                eu = sites.start(EU, Start::Joining).await;
                let membership =
                    async || eu.client.admin().get_region("eu").await.map(|it| it.membership());
                let is_fenced =
                    async || membership().await.is_ok_and(|it| it == Membership::Fenced);
                wait_until("eu knows that it is fenced", is_fenced).await;
            }
            _ => drop(us.server.command(command).await.succeeds()),
        }
    }
    assert_both_have(&us, &eu, &[]).await;
    let keys = eu.client.namespace("files").scan().keys_only().collect().await.expect("read");
    assert_eq!(keys.len(), 0);
}

#[tokio::test]
async fn a_disk_image_does_not_bring_back_writes_that_a_recovery_has_given_up() {
    let sites = Sites::new();
    let (us, mut eu) = sites.start_both().await;
    us.put(&["k"]).await;
    us.pause().await;
    eu.put(&["z"]).await;
    eu.server.kill().await;
    copy_dir(&sites.path("eu"), &sites.path("image"));
    let eu = sites.start(EU, Start::Together).await;
    let eu = sites.recover_eu(&us, eu, None).await;

    sites.lose(EU, eu).await;
    copy_dir(&sites.path("image"), &sites.path("eu"));
    let eu = sites.start(EU, Start::Together).await;
    us.server.command("ctl region recover eu --wait").await.succeeds();
    assert_both_have(&us, &eu, &["k"]).await;
    assert!(eu.reviews().await.contains("z"));
}

/// The backup has more writes of `us`, and other ones, than `us` has.
#[tokio::test]
async fn a_backup_of_an_earlier_cluster_with_the_same_configuration_stops_no_region() {
    let sites = Sites::new();
    let us = sites.start(US, Start::Alone).await;
    us.put(&SIX).await;
    sites.back_up("earlier", &us).await;
    sites.lose(US, us).await;

    let (us, eu) = sites.start_both().await;
    us.put(&["k"]).await;
    sites.lose(EU, eu).await;
    let eu = sites.start(EU, Start::Joining).await;
    sites.restore("earlier", &eu).await;
    // After a pause, us has compared its writes with those of eu.
    us.pause().await;
    us.client.admin().resume_link("eu").await.expect("resumed");
    wait_until("all links are blocked", async || {
        let links = us.client.admin().list_links(None).await.expect("listed").links;
        !links.is_empty() && links.iter().all(|link| link.phase() == LinkPhase::Blocked)
    })
    .await;
    let own = us.client.admin().get_region("us").await.expect("a region");
    assert_eq!(own.membership(), Membership::Active);
    us.server.command("ctl region recover eu --wait").await.succeeds();
    assert_both_have(&us, &eu, &["k"]).await;
}

#[tokio::test]
async fn sessions_that_have_seen_more_than_the_backup_are_rejected_in_the_restored_cluster() {
    let sites = Sites::new();
    let (us, eu) = sites.start_both().await;
    let write = async |region: &Region, key: &'static str| {
        let session = region.client.session();
        let written = region.client.namespace("default").put(key, "v").session(&session);
        written.ack_regions(1).await.expect("written");
        session.token()
    };
    // The backup has no data in one of the shards.
    let kept = write(&eu, "a").await;
    sites.back_up("backup", &us).await;
    let mut lost = Vec::new();
    for key in SIX {
        lost.extend([(key, write(&us, key).await), (key, write(&eu, key).await)]);
    }
    sites.lose(US, us).await;
    sites.lose(EU, eu).await;

    let us = sites.start(US, Start::Alone).await;
    sites.restore("backup", &us).await;
    let keys = us.client.namespace("default");
    let read = keys.get("a").session(&Session::from_token(kept)).await.expect("read");
    assert_eq!(read.versions.len(), 1);
    for (key, token) in lost {
        let session = Session::from_token(token);
        let read = keys.get(key).session(&session).deadline(Duration::from_secs(20));
        let error = read.await.expect_err("the write is lost");
        assert_eq!(error.reason(), Some("SEEN_WRITES_LOST"), "{key}: {error}");
    }
    let reused = us.client.admin().add_region("eu", 2, vec![sites.address(EU, 2)]).await;
    let error = reused.expect_err("the backup has a write of region 2").to_string();
    assert!(error.contains("choose one that was never used"), "{error}");
}

/// All links of `eu` are streaming, and it has no error.
#[tokio::test]
async fn a_region_whose_writes_are_not_pulled_is_unhealthy() {
    let sites = Sites::new();
    let (us, eu) = sites.start_both().await;
    eu.wait_until_healthy().await;
    us.pause().await;
    eu.put(&["z"]).await;
    for (region, sends) in [(&eu, true), (&us, false)] {
        wait_until("the links report the backlog, and the status its cause", async || {
            let links = region.client.admin().list_links(None).await.expect("links").links;
            let is_stalled = links.iter().any(|it| {
                0.0 < if sends { it.send_stall_seconds } else { it.receive_stall_seconds }
            });
            if !is_stalled {
                return false;
            }
            let status = region.server.command("ctl status --fail").await;
            !status.is_success() && status.text().contains("from eu to us is paused")
        })
        .await;
    }
    us.client.admin().resume_link("eu").await.expect("resumed");
    us.wait_until_healthy().await;
    eu.wait_until_healthy().await;
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_split_does_not_wait_for_an_interrupted_restore_after_a_readmission() {
        let split = "ctl shards split 8 --yes --wait";
        interrupt_restore(&["ctl region fence eu --yes", split, "ctl region add eu --wait"]).await;
        // Only the catalog's shard then learns of the fence.
        let add = "ctl region add eu --wait";
        interrupt_restore(&[STOP_EU, "ctl region fence eu --yes", split, START_EU, add]).await;
    }
}
