//! What `backup restore` brings back if the place has more than one state.

use tombolo_client::proto::{UpdateUserRequest, erase_request::Selection};

use super::*;

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(&[("us", 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let client = cluster.client("us").await;
    (cluster, client)
}

async fn keys(client: &Client, namespace: &str) -> Vec<String> {
    texts(client, namespace).await.into_keys().collect()
}

impl Place<'_> {
    fn run_in(&self, cluster: &Cluster, command: &str, options: &str) -> Invocation {
        cluster.command("us", &format!("{command} {} {options}", self.folder.path().display()))
    }

    async fn first_backup(&self) -> Value {
        self.run("backup list", "-o jsonl").await.rows().remove(0)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_gets_the_last_archived_write_although_its_own_follower_has_begun() {
    let (old, client) = start().await;
    let place = Place::of(&old, "us");
    let follower = place.follow("").await;
    client.namespace("default").put("archived", "v").await.unwrap();
    place.wait_for(&moment().await).await;
    drop(follower);
    let first = place.first_backup().await;
    let name = first["name"].as_str().unwrap();
    old.stop().await;

    let (new, restored) = start().await;
    let follower = place.run_in(&new, "backup follow", "--interval 200ms").spawn();
    follower.wait_for_output("can be restored").await;
    place.run_in(&new, "backup restore", name).await.fails(4, "--at latest restores them");
    place.run_in(&new, "backup restore", "").await.succeeds();
    new.wait_ready().await;
    assert_eq!(keys(&restored, "default").await, ["archived"]);
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_from_an_earlier_state_keeps_what_was_erased_and_revoked_later() {
    let (old, client) = start().await;
    let (place, admin) = (Place::of(&old, "us"), client.admin());
    create_user(&client, "app", vec![grant(Verb::Read, "default", "")]).await;
    for key in ["ada", "bob", "eve"] {
        client.namespace("default").put(key, "v").await.unwrap();
    }
    place.run("backup create", "").await.succeeds();
    let first = place.first_backup().await;
    // The next backup records one erasure, and only its changes have the other.
    admin.erase("default", Selection::Key("ada".into())).await.unwrap();
    let follower = place.follow("").await;
    admin.erase("default", Selection::Key("eve".into())).await.unwrap();
    let disable =
        UpdateUserRequest { name: "app".into(), disabled: Some(true), ..Default::default() };
    admin.update_user(disable).await.unwrap();
    place.wait_for(&moment().await).await;
    drop(follower);
    old.stop().await;

    let (new, restored) = start().await;
    let name = first["name"].as_str().unwrap();
    let printed = place.run_in(&new, "backup restore", name).await.reports();
    assert!(printed.contains("left out 2 values"), "{printed}");
    new.wait_ready().await;
    assert_eq!(keys(&restored, "default").await, ["bob"]);
    assert!(restored.admin().list_users().await.unwrap()[0].disabled);

    let complete = first["completeTime"].as_str().unwrap();
    let copy = format!("{name} --at {complete} -n default --as copy");
    place.run_in(&new, "backup restore", &copy).await.succeeds();
    assert_eq!(keys(&restored, "copy").await, ["bob"]);
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_user_decides_on_expired_values_and_an_erasure_reaches_the_copy() {
    let (cluster, client) = start().await;
    let place = Place::of(&cluster, "us");
    let _follower = place.follow("").await;
    let original = client.namespace("default");
    original.put("kept", "v").await.unwrap();
    original.put("brief", "v").ttl(Duration::from_secs(2)).await.unwrap();
    let time = moment().await;
    place.wait_for(&time).await;
    wait_until("the value has expired", async || keys(&client, "default").await == ["kept"]).await;

    let restore = |options: &str| place.run("backup restore", &format!("-n default {options}"));
    let local_time = time.trim_end_matches('Z');
    restore(&format!("--at {local_time} --as copy")).await.fails(2, "time zone");
    restore(&format!("--at {time} --as copy")).await.fails(4, "--revive-for");
    restore(&format!("--at {time} --as copy --revive-for 1h")).await.succeeds();
    assert_eq!(keys(&client, "copy").await, ["brief", "kept"]);
    restore(&format!("--at {time} --as second --accept loss")).await.succeeds();
    assert_eq!(keys(&client, "second").await, ["kept"]);

    let preview = cluster.command("us", "erase --prefix br --dry-run").await.succeeds();
    assert!(preview.contains("brief"), "only a copy has it: {preview}");
    cluster.command("us", "erase kept --no-wait").await.succeeds();
    assert_eq!(keys(&client, "copy").await, ["brief"]);
    assert_eq!(keys(&client, "second").await, [""; 0]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_who_may_not_list_erasures_must_accept_that_erased_values_may_return() {
    let certificates = Certificates::new();
    let cluster =
        Cluster::start_configured(&[("us", 1)], 1, |config| certificates.protect(config)).await;
    let admin = certificates.client_of(&cluster, "us", "admin").await;
    admin.namespace("default").put("ada", "v").await.unwrap();
    let grants = [Verb::Read, Verb::Write].map(|verb| grant(verb, "default", ""));
    create_user(&admin, "app", grants.into()).await;
    let place = Place::with(|line| certificates.command_of(&cluster, "us", "admin", line));
    place.run("backup create", "").await.succeeds();
    admin.namespace("default").delete("ada").await.unwrap();

    let restore = |options: &str| {
        let line = format!("backup restore -n default --as default {options}");
        certificates.command_of(&cluster, "us", "app", &line).arg(place.folder.path())
    };
    restore("--yes").await.fails(4, "add --accept exposure");
    assert_eq!(keys(&admin, "default").await, [""; 0]);
    restore("--accept exposure").await.succeeds();
    assert_eq!(keys(&admin, "default").await, ["ada"]);
    drop(place);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_a_cluster_with_another_chosen_id_is_restored_only_by_its_name() {
    let start_as = async |id: &'static str| {
        Cluster::start_configured(&[("us", 1)], 1, move |config| {
            id.clone_into(&mut config.cluster_id)
        })
        .await
    };
    let old = start_as("tombolo-prod").await;
    old.client("us").await.namespace("default").put("key", "v").await.unwrap();
    let place = Place::of(&old, "us");
    place.run("backup create", "").await.succeeds();
    let backup = place.first_backup().await;
    old.stop().await;

    let other = start_as("tombolo-staging").await;
    let refused = place.run_in(&other, "backup restore", "").await;
    refused.fails(4, "the place has no backup of cluster tombolo-staging");
    place.run_in(&other, "backup restore", backup["name"].as_str().unwrap()).await.succeeds();
    other.stop().await;

    let unnamed = start_as("tombolo-3f945c9c").await;
    place.run_in(&unnamed, "backup restore", "").await.succeeds();
    unnamed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_write_that_only_another_region_has_archived_needs_consent_until_it_arrives() {
    restore_without_a_write_of_eu(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_write_that_only_a_fenced_region_has_archived_needs_consent() {
    restore_without_a_write_of_eu(true).await;
}

async fn restore_without_a_write_of_eu(is_fenced: bool) {
    let world = World::start_with(&US_AND_EU, |_| {}).await;
    world.cluster.command("us", "ctl namespace create quiet").await.reports();
    let place = Place::of(&world.cluster, "us");
    let follower = place.follow("").await;
    let line = format!("backup follow {} --interval 200ms", place.folder.path().display());
    let in_eu = world.cluster.command("eu", &line).spawn();
    in_eu.wait_for_output("can be restored").await;
    sleep(Duration::from_secs(1)).await;
    let started = moment().await;
    wait_until("both regions have archived", async || {
        let periods = place.periods().await;
        let started = humantime::parse_rfc3339(&started).unwrap();
        periods.len() == 2 && periods.iter().all(|[_, until]| started <= *until)
    })
    .await;
    let restore = |options: &str| place.run("backup restore", &format!("-n default {options}"));

    world.cut_off("eu");
    world.client("eu").namespace("default").put("late", "v").await.unwrap();
    let written = moment().await;
    let of_eu = format!("--at {written} --without us --as of-eu");
    wait_until("eu has archived it", async || restore(&of_eu).await.code == Some(0)).await;
    drop(in_eu);
    let later = format!("--at {} --without eu --as of-us", moment().await);
    wait_until("us has archived more", async || restore(&later).await.code == Some(0)).await;
    restore("--as copy").await.fails(4, "region eu has archived writes");
    place.run("backup restore", "-n quiet --as copy-of-quiet").await.succeeds();

    if is_fenced {
        world.cluster.command("us", "ctl region fence eu --accept outage,loss").await.reports();
        place.wait_for(&moment().await).await;
        restore("--as copy").await.fails(4, "region eu has archived writes");
        drop(follower);
        place.run("backup create", "").await.succeeds();
        restore("--as copy").await.fails(4, "region eu has archived writes");
    } else {
        world.heal();
        place.wait_for(&moment().await).await;
        restore("--as copy").await.succeeds();
        assert_eq!(keys(&world.client("us"), "copy").await, ["late"]);
    }
    world.stop().await;
}
