//! Flipped bits and torn writes in encrypted files are detected and healed, and never blamed on the key.

use std::fs;

use rustix::process::Signal;
use tombolo_encryption::{HEADER_BYTES, Keyring};
use tombolo_testing::{
    Server, connect, copy_dir, random_bytes, tombolo, wait_for_voters, wait_until,
};

use super::support::{Written, edit, files_named, split, start};

type Damage = fn(&mut Vec<u8>);

/// A part of the files' names, and what happens to each.
const DAMAGES: [(&str, Damage); 5] = [
    (".blob", |file| file.iter_mut().skip(1000).step_by(1000).for_each(|byte| *byte ^= 1)),
    (".sst", |file| file[HEADER_BYTES + 10] ^= 1),
    // In the file key, and in what marks the file as encrypted.
    (".sst", |file| file[HEADER_BYTES / 2] ^= 1),
    (".sst", |file| file[0] ^= 1),
    (".sst", |file| file.truncate(HEADER_BYTES / 2)),
];

/// Starts a damaged node, and again if it ends, until it has restored its data.
async fn heal(node: &mut Server) {
    node.start_again(&["--set=storage.scrub_interval=1s"]);
    wait_until("the node restores its data", async || {
        if node.process.has_ended() {
            assert!(node.log().contains("restart it: it restores"));
            node.start_again(&[]);
        }
        node.log().contains("all data is restored")
    })
    .await;
}

#[tokio::test]
async fn torn_writes_are_dropped_and_a_flipped_bit_in_the_log_is_named() {
    let data = tempfile::tempdir().unwrap();
    let mut node = start(data.path().join("a"), true, None);
    let (client, mut written) = (node.client().await, Written::default());
    let (dir, image) = (node.data_dir.clone(), data.path().join("image"));
    written.add(&client).await;
    node.kill().await;
    copy_dir(&dir, &image);
    let segment = files_named(&dir.join("raft"), ".log").pop().unwrap();
    let end = fs::read(&segment).unwrap().iter().rposition(|byte| *byte != 0).unwrap();

    // The power fails in the middle of a batch, a record of the manifest, and the header of a table.
    node.start_again(&[]);
    client.namespace("default").put("torn", random_bytes(0, 60_000)).await.unwrap();
    node.kill().await;
    let mut torn = fs::read(&segment).unwrap();
    // In the put's first entry. If the client has repeated it, there are more.
    torn[end + 30_000..].fill(0);
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&image, &dir).unwrap();
    fs::write(&segment, torn).unwrap();
    edit(&files_named(&dir, "MANIFEST").pop().unwrap(), |file| {
        fs::write(dir.join("data/db/000999.sst"), &file[..HEADER_BYTES / 2]).unwrap();
        file.extend(random_bytes(0, 5));
    });

    // The second start reads what was written over the torn batch, and needs the repaired keyring.
    for copy in Keyring::FILES {
        edit(&dir.join(copy), |file| file[20] ^= 1);
        node.start_again(&[]);
        written.add(&client).await;
        written.check(&client).await;
        assert!(client.namespace("default").get("torn").await.unwrap().versions.is_empty());
        assert!(!node.log().contains("replaced the damaged data store"));
        node.kill().await;
    }

    // In the last acknowledged values before the torn one.
    edit(&segment, |file| file[end - 4000] ^= 1);
    node.start_again(&[]);
    let log = node.failure().await;
    assert!(log.contains(segment.to_str().unwrap()) && log.contains("offset"), "{log}");
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn damaged_tables_and_blob_files_are_restored_from_other_nodes() {
        let data = tempfile::tempdir().unwrap();
        let mut node = start(data.path().join("a"), true, None);
        let (client, mut written) = (node.client().await, Written::default());
        written.add(&client).await;
        split(&client).await;
        let others = ["b", "c"].map(|name| start(data.path().join(name), true, Some(&node)));
        wait_for_voters(&client, &[1, 2, 3]).await;
        let client = connect(others.iter().map(Server::address).collect()).await;

        for (name, damage) in DAMAGES {
            node.process.end_with(Signal::TERM).await.succeeds();
            files_named(&node.data_dir.join("data/db"), name)
                .iter()
                .for_each(|it| edit(it, damage));
            heal(&mut node).await;
        }

        written.check(&client).await;
        node.process.end_with(Signal::TERM).await.succeeds();
        let own = || {
            tombolo("dump --data-dir").arg(&node.data_dir).arg("--key-file").arg(node.key_file().0)
        };
        own().spawn().end().await.fails(4, "the data directory is encrypted");
        assert_eq!(own().await.succeeds(), others[0].command("dump").await.succeeds());
    }
}
