//! A node is killed while its keys change. It is alone, so no other node can replace what it loses.

use std::{
    collections::BTreeSet,
    fs,
    io::Read as _,
    path::{Path, PathBuf},
    time::Duration,
};

use tombolo_demo::search::files_below;
use tombolo_encryption::{FileKey, HEADER_BYTES, Keyring};
use tombolo_testing::{Server, in_time, wait_until};

use super::support::{Written, split, start};

const KILLS_MAX: usize = 12;
/// Where a segment of the Raft log has the header with which other files begin.
const SEGMENT_KEY_OFFSET: usize = 52;

/// A node with writes that are only in the store, and others that are only in the log.
async fn start_with_data(dir: &Path) -> (Server, Written) {
    let node = start(dir.join("a"), true, None);
    let (client, mut written) = (node.client().await, Written::default());
    written.add(&client).await;
    split(&client).await;
    written.add(&client).await;
    (node, written)
}

/// The steps are too short to hit, so the test takes back those that the kill would have prevented.
#[tokio::test]
async fn a_kill_at_each_step_of_a_change_of_the_master_key_loses_nothing() {
    let data = tempfile::tempdir().unwrap();
    let (mut node, mut written) = start_with_data(data.path()).await;
    let (keys, copies) = (node.key_file(), Keyring::FILES.map(|name| node.data_dir.join(name)));
    for replaced in 0..=copies.len() {
        let old = copies.each_ref().map(|copy| fs::read(copy).unwrap());
        keys.add_key().unwrap();
        node.command("ctl encryption reload").await.succeeds();
        assert_eq!(node.stored_keyring().master_key().to_string(), keys.current_id().unwrap());
        node.kill().await;
        if let Some(next) = copies.get(replaced) {
            fs::write(next.with_added_extension("new"), &fs::read(next).unwrap()[..20]).unwrap();
        }
        for (copy, old) in copies.iter().zip(old).skip(replaced) {
            fs::write(copy, old).unwrap();
        }

        node.start_again(&[]);
        written.add(&node.client().await).await;
        node.kill().await;

        // The start has finished the change, also in the copy that comes last.
        keys.remove_old_keys().unwrap();
        fs::remove_file(&copies[0]).unwrap();
        node.start_again(&[]);
        written.check(&node.client().await).await;
    }
}

/// Whether a file exists, and its header names the first data key.
fn has_first_key(path: &Path) -> bool {
    let mut start = [0; HEADER_BYTES];
    fs::File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && [0, SEGMENT_KEY_OFFSET].iter().any(|&at| FileKey::data_key_in(&start[at..]) == Some(1))
}

fn files_of_first_key(dir: &Path) -> BTreeSet<PathBuf> {
    files_below(dir).unwrap().into_iter().filter(|path| has_first_key(path)).collect()
}

#[tokio::test]
async fn a_renewal_ends_and_loses_nothing_if_the_node_is_killed_whenever_it_makes_progress() {
    let data = tempfile::tempdir().unwrap();
    let (mut node, mut written) = start_with_data(data.path()).await;
    let dir = node.data_dir.clone();
    let names = format!("{:?}", files_of_first_key(&dir));
    for kind in [".sst", ".blob", "MANIFEST", "raft/", "cluster-key"] {
        assert!(names.contains(kind), "no {kind} among {names}");
    }
    let has_ended = |node: &Server| node.stored_keyring().data_keys()[0].id == 2;

    // The first step of `ctl encryption renew`. A renewal this small ends before that command does.
    node.kill().await;
    node.stored_keyring().add_data_key().unwrap();
    for _ in 0..KILLS_MAX {
        let old = files_of_first_key(&dir);
        eprintln!("killed before it has renewed {old:?}");
        node.start_again(&[]);
        in_time("the renewal continues", async {
            while old.iter().all(|it| has_first_key(it)) && !has_ended(&node) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
        node.kill().await;
        if has_ended(&node) {
            break;
        }
    }
    node.start_again(&[]);
    written.add(&node.client().await).await;
    wait_until("the renewal ends", async || has_ended(&node)).await;

    node.kill().await;
    assert_eq!(files_of_first_key(&dir), BTreeSet::new());
    node.start_again(&[]);
    written.check(&node.client().await).await;
}
