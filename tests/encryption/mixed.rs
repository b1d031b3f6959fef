//! A running region becomes encrypted node by node, as `docs/operate/encrypt-region.md` says.

use std::collections::BTreeSet;

use rustix::process::Signal;
use tombolo_client::proto::Rule;
use tombolo_testing::{Server, Writing, connect, files_with, values, wait_for_voters, wait_until};

use super::support::{Markers, split, start, start_at};

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn plain_nodes_are_replaced_by_nodes_with_different_keys_and_no_write_fails() {
        let data = tempfile::tempdir().unwrap();
        let mut nodes = vec![start(data.path().join("1"), false, None)];
        let (first, mut markers) = (nodes[0].client().await, Markers::default());
        first.admin().create_namespace("old", Rule::Lww).await.unwrap();
        markers.write(&first, "old").await;
        let old = values(&first, "old").await;
        split(&first).await;
        let mut ids = [1, 2, 3];
        for id in [2, 3] {
            nodes.push(start(data.path().join(id.to_string()), false, nodes.first()));
            // One after the other, so that their ids are certain.
            nodes[id - 1].client().await;
        }
        wait_for_voters(&first, &ids).await;
        let client = connect(nodes.iter().map(Server::address).collect()).await;
        let mut writing = Writing::start(&client);

        for (index, other) in [(0, 1), (1, 2), (2, 0)] {
            let (id, dir) = (ids[index], data.path().join(format!("encrypted-{index}")));
            assert!(!files_with(&nodes[index].data_dir, None, &markers.texts()).is_empty());
            // The manual has two ways: a new address, or that of the old node.
            if index == 0 {
                let new = start(dir.clone(), true, Some(&nodes[other]));
                new.client().await;
                new.command(&format!("ctl node replace {id} --by {} --wait --yes", id + 3))
                    .await
                    .succeeds();
                nodes[index] = new;
            } else {
                nodes[other].command(&format!("ctl node drain {id} --wait --yes")).await.succeeds();
                nodes[index].process.end_with(Signal::TERM).await.succeeds();
                nodes[index] =
                    start_at(dir.clone(), nodes[index].ports(), true, Some(&nodes[other]));
                nodes[index].client().await;
                nodes[index].command("ctl placement status --wait").await.succeeds();
            }
            ids[index] += 3;
            wait_for_voters(&client, &ids).await;
            writing.wait_for_more().await;

            assert!(files_with(&dir, None, &markers.texts()).is_empty());
            assert!(
                !files_with(&dir, Some(&nodes[index].stored_keyring()), &markers.texts())
                    .is_empty()
            );
            let expected = BTreeSet::from_iter(
                nodes[..=index].iter().map(|it| it.key_file().current_id().unwrap()),
            );
            wait_until("the region reports the keys", async || {
                let listed = client.admin().list_nodes().await.unwrap();
                let reports =
                    listed.into_iter().filter_map(|it| it.encryption).filter(|it| it.encrypted);
                BTreeSet::from_iter(reports.map(|it| it.master_key_id)) == expected
            })
            .await;
        }

        wait_until("the region is healthy", async || {
            nodes[0].command("ctl status --fail").await.is_success()
        })
        .await;
        writing.finish().await;
        assert_eq!(values(&client, "old").await, old);
    }
}
