use std::{fs, os::unix::fs::PermissionsExt as _};

use tempfile::TempDir;

use super::*;
use crate::directory::Directory;

const KEY: &str = "example-key-not-a-secret-0123456789";
const NEXT: &str = "another-key-not-a-secret-0123456789";
const COMMENT: &str = "# key of the cluster shop";

struct Node {
    config: Config,
    dir: TempDir,
}

impl Node {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let path = |name| dir.path().join(name).display().to_string();
        let sets = [
            format!("data_dir={}", path("data")),
            format!("cluster_key_file={}", path("key")),
            "storage.ballast_bytes=0".to_owned(),
            "raft_log.segment_bytes=18MiB".to_owned(),
        ];
        let config = Config::load(None, std::iter::empty(), &sets, &[]).unwrap().config;
        Self { config, dir }
    }

    /// A node whose data directory has no record of its keys.
    fn of_earlier_version() -> Self {
        let node = Self::new();
        Directory::open(&node.config, None).unwrap().log.close();
        node
    }

    fn files(&self) -> SmallFiles {
        SmallFiles::new(&self.config.data_dir, None)
    }

    fn load(&self, content: impl AsRef<[u8]>, mode: u32) -> anyhow::Result<ClusterKeys> {
        let path = self.dir.path().join("key");
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        ClusterKeys::load(&self.config, &self.files())
    }

    /// Starts with this file, and compares the keys for new and for accepted tokens. Returns the
    /// warnings.
    #[track_caller]
    fn starts(&self, content: impl AsRef<[u8]>, expected: &[&str]) -> String {
        let keys = self.load(content, 0o640).unwrap();
        keys.record_first(&self.config, &self.files()).unwrap();
        let found = keys.token_key.fingerprints().into_iter().map(|it| format!("{it:016x}"));
        let wanted: Vec<_> = expected.iter().map(|key| fingerprint(&self.config, key)).collect();
        assert_eq!(found.collect::<Vec<_>>(), wanted, "{:?}", keys.secrets);
        assert_eq!(keys.secret(), expected[0]);
        keys.warnings.join("\n")
    }
}

fn marked(key: &str) -> String {
    format!("{MARK}{key}")
}

#[test]
fn a_new_cluster_skips_comments_and_marks() {
    let utf16 = marked(&format!("{KEY}\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect();
    for content in [
        format!("{KEY}\n").into_bytes(),
        format!("{COMMENT}\n{KEY}\n").into_bytes(),
        format!("{MARK}{COMMENT}\r\n\r\n  {KEY} \r\n# end\r\n").into_bytes(),
        format!("{KEY}\n{COMMENT}").into_bytes(),
        utf16,
    ] {
        assert_eq!(Node::new().starts(content, &[KEY]), "");
    }
    assert_eq!(Node::new().starts(marked(KEY), &[KEY, &marked(KEY)]), "");
    assert_eq!(Node::new().starts(format!("{MARK}{KEY}\r{MARK}{NEXT}\r"), &[KEY, NEXT]), "");
}

#[test]
fn an_upgraded_cluster_keeps_a_comment_as_its_key_until_it_is_rotated() {
    let node = Node::of_earlier_version();
    for _restart in 0..2 {
        let warning = node.starts(format!("{COMMENT}\n{KEY}\n"), &[COMMENT, KEY]);
        assert!(warning.contains("swap the two lines") && !warning.contains(COMMENT), "{warning}");
        assert!(!warning.contains("`tac`"), "it joins lines if the last one has no end");
    }
    let error = node.load(format!("{COMMENT}\n{KEY}\n{NEXT}"), 0o600).err().unwrap();
    assert!(format!("{error:#}").contains("until the key is rotated"), "{error:#}");
    // An operator who deletes the line too early can put it back.
    node.starts(KEY, &[KEY]);
    assert_ne!(node.starts(format!("{KEY}\n{COMMENT}\n"), &[KEY, COMMENT]), "");
    assert_eq!(node.starts(format!("# rotated in December\n{KEY}\n"), &[KEY]), "");
}

#[test]
fn an_upgraded_cluster_keeps_a_mark_and_can_remove_it_node_by_node() {
    let node = Node::of_earlier_version();
    assert!(node.starts(marked(KEY), &[&marked(KEY), KEY]).contains("byte order mark"));
    assert_eq!(node.starts(KEY, &[KEY, &marked(KEY)]), "");
    node.starts(format!("{NEXT}\n{MARK}{KEY}\n"), &[NEXT, &marked(KEY)]);
    assert_eq!(node.starts(NEXT, &[NEXT]), "");
}

#[test]
fn an_upgrade_keeps_every_key_that_was_read_literally() {
    for key in ["#a-random-key-0123456789".to_owned(), marked(COMMENT)] {
        Node::of_earlier_version().starts(&key, &[&key]);
    }
    let both = format!("{KEY}\r{NEXT}");
    Node::of_earlier_version().starts(format!("{both}\r"), &[&both, KEY]);
}

#[test]
fn a_comment_that_was_never_a_key_does_not_become_one() {
    let node = Node::of_earlier_version();
    node.starts(KEY, &[KEY]);
    assert_eq!(node.starts(format!("{COMMENT}\n{KEY}\n"), &[KEY]), "");
    // Earlier versions refused these files.
    Node::of_earlier_version().starts(format!("# short\n{KEY}\n"), &[KEY]);
    Node::of_earlier_version().starts(format!("{COMMENT}\n{KEY}\n{NEXT}\n"), &[KEY, NEXT]);
}

#[test]
fn a_node_that_joins_reads_the_file_as_its_region_does() {
    for (of_region, expected) in [(COMMENT, &[COMMENT, KEY][..]), (KEY, &[KEY])] {
        let node = Node::new();
        let stored = format!("cluster_key = \"{of_region}\"\n");
        assignment::write_durably(&node.config.data_dir, assignment::FILE, stored).unwrap();
        node.starts(format!("{COMMENT}\n{KEY}\n"), expected);
    }
}

#[test]
fn a_region_that_joins_fits_both_readings() {
    let mut node = Node::new();
    node.config.join = true;
    let warning = node.starts(format!("{COMMENT}\n{KEY}\n"), &[KEY, COMMENT]);
    assert!(warning.contains("delete the comment unless"), "{warning}");
    node.starts(COMMENT, &[COMMENT]);
}

#[test]
fn an_invalid_key_file_is_rejected_with_the_reason() {
    let key = b"0123456789abcdef\n";
    for (content, mode, problem) in [
        (&key[..], 0o604, "all users can access it (mode 604)"),
        (b"", 0o600, "it is empty"),
        (COMMENT.as_bytes(), 0o600, "it has only comments"),
        (COMMENT.as_bytes(), 0o600, "set cluster_key to that line"),
        (b"#todo\n", 0o600, "it has only comments"),
        (b"#0123456789abcdef\n#0123456789abcdef\n", 0o600, "it has only comments"),
        (b"short\n", 0o600, "shorter than 16 bytes"),
        (&key.repeat(3), 0o600, "more than two lines"),
        (&[0xe9; 20], 0o600, "line 1 is not UTF-8"),
        (&vec![b'a'; 70_000], 0o600, "larger than the limit of 64.0 KiB"),
    ] {
        let error = format!("{:#}", Node::new().load(content, mode).err().unwrap());
        assert!(error.contains(problem), "{error}");
    }
}

#[test]
fn a_lone_word_that_begins_like_a_comment_is_a_key_and_can_be_rotated() {
    let key = "#example-random-key-0123456789";
    for (line, accepted) in [(key.to_owned(), &[key][..]), (marked(key), &[key, &marked(key)])] {
        let node = Node::new();
        for _restart in 0..2 {
            assert!(node.starts(format!("{line}\n"), accepted).contains("rotate the key"));
        }
        node.starts(format!("{line}\n{NEXT}\n"), &[key, NEXT]);
        node.starts(format!("{NEXT}\n{line}\n"), &[NEXT, key]);
    }
    // A key that is commented out does not become another key.
    let node = Node::new();
    node.starts(KEY, &[KEY]);
    assert!(node.load(format!("#{KEY}"), 0o600).is_err());
}
