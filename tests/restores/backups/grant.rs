//! Nodes of earlier releases cannot read the grant `backup`.

use tombolo_testing::{Cluster, US_AND_EU, at_level, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_grant_needs_its_level_in_all_regions() {
    let cluster = Cluster::start_configured(&US_AND_EU, 1, |config| at_level(config, 5)).await;
    let access = |line: &str| cluster.command("us", &format!("ctl access {line} --timeout 3s"));
    access("role create viewers observe").await.succeeds();
    access("user create job").await.succeeds();
    for region in ["us", "eu"] {
        for line in [
            "role create backups backup",
            "role grant viewers backup",
            "token create job --grant backup",
        ] {
            access(line).await.refuses("the grant `backup` needs release level 6");
        }
        cluster.client(region).await.admin().finish_upgrade().await.unwrap();
    }
    let is_granted = async || access("role grant viewers backup").await.is_success();
    wait_until("us knows the level of eu", is_granted).await;
    cluster.stop().await;
}
