//! A backup does not depend on the keys of the nodes.

use tombolo_testing::{Cluster, encrypted, files_with};

use super::support::{Markers, rules};

async fn dump(cluster: &Cluster) -> String {
    let mut all = String::new();
    for (name, _) in rules() {
        all += &cluster.command("us", &format!("dump -n {name}")).await.succeeds();
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_carry_data_from_a_plain_node_to_an_encrypted_one_and_back() {
    let mut cluster = Cluster::start(&[("us", 1)], 1).await;
    cluster.wait_for_newest_level().await;
    let mut markers = Markers::default();
    markers.write_every_rule(&cluster.client("us").await).await;
    let expected = dump(&cluster).await;
    assert_eq!(expected.lines().count(), 12);

    for has_key in [true, false] {
        let place = tempfile::tempdir().unwrap();
        let backup = |line: &str| cluster.command("us", line).arg(place.path());
        if has_key {
            backup("backup create").await.succeeds();
        } else {
            for line in ["backup create", "backup follow"] {
                backup(line).await.fails(4, "without --encrypt-to");
            }
            assert_eq!(place.path().read_dir().unwrap().count(), 0);
            cluster.command("us", "backup status").await.shows("without --encrypt-to");
            backup("backup create --accept exposure").await.succeeds();
        }
        // This also deletes its key.
        cluster.stop().await;
        cluster = Cluster::start_configured(&[("us", 1)], 1, |config| {
            if has_key {
                encrypted(config);
            }
        })
        .await;
        cluster.wait_for_newest_level().await;
        cluster.command("us", "backup restore").arg(place.path()).await.succeeds();
        cluster.wait_ready().await;

        assert_eq!(dump(&cluster).await, expected);
        let readable = files_with(&cluster.nodes[0].config.data_dir, None, &markers.texts());
        assert_eq!(readable.is_empty(), has_key, "{readable:?}");
    }
    cluster.stop().await;
}
