//! Places, key files and manifests as people type, save or damage them.

use std::{fs, path::PathBuf};

use super::*;
use crate::processes::object_storage::with_storage;

/// A region, and an empty working directory for commands.
struct Setup {
    data: TempDir,
    server: Server,
}

impl Setup {
    async fn start() -> Self {
        let data = TempDir::new().expect("a directory");
        fs::create_dir(data.path().join("work")).expect("created");
        let server = Server::start(data.path().join("node"), None);
        fill(&server.client().await).await;
        Self { data, server }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.data.path().join("work").join(name)
    }

    fn names(&self, folder: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(folder)).expect("a directory");
        let name = |entry: fs::DirEntry| entry.file_name().into_string().expect("text");
        let mut names: Vec<_> = entries.map(|entry| name(entry.expect("an entry"))).collect();
        names.sort_unstable();
        names
    }

    /// Checks the exit code, and returns both streams.
    async fn run(&self, arguments: &[&str], code: i32) -> String {
        // Nothing leaves the machine if a place is taken for a bucket.
        let command = with_storage(backup(arguments, &self.server), &self.server.http());
        let outcome = command.dir(self.path("")).await;
        assert_eq!(outcome.code, Some(code), "{outcome:?}");
        outcome.text()
    }
}

#[tokio::test]
async fn a_mistyped_place_is_refused_and_nothing_is_written() {
    let setup = Setup::start().await;
    for (place, cause) in [
        ("s3:/bucket/x", "two slashes"),
        ("memory:///", "in memory"),
        ("nas:/backups", "another host"),
        ("~/backups", "no shell"),
        ("backups\r", "line end"),
    ] {
        let refusal = setup.run(&["create", place], 2).await;
        assert!(refusal.contains(cause), "{refusal}");
    }
    assert_eq!(setup.names(""), [""; 0]);
    let status = setup.run(&["status", "-o", "jsonl"], 0).await;
    assert!(!status.contains("place"), "{status}");
    assert!(setup.run(&["create", "/dev/null"], 2).await.contains("neither a directory"));

    let url = format!("file://{}", setup.path("a/b").display());
    setup.run(&["create", &url], 0).await;
    let completed = format!("{}/", setup.names("a/b")[0]);
    setup.run(&["verify", "a/b", &completed], 0).await;
    setup.run(&["delete", &url, &completed], 0).await;
    assert_eq!(setup.names("a/b"), [""; 0]);
}

#[tokio::test]
async fn a_command_that_reads_or_is_refused_writes_nothing() {
    let setup = Setup::start().await;
    assert!(setup.run(&["list", "typo"], 0).await.contains("typo does not exist"));
    assert_eq!(setup.names(""), [""; 0]);
    for command in ["verify", "restore"] {
        assert!(setup.run(&[command, "typo"], 3).await.contains("no complete backup in typo"));
    }
    setup.run(&["delete", "typo", "2026-01-01T00-00-00Z"], 3).await;
    setup.run(&["create", "typo", "--encrypt-to", "age1typo"], 2).await;
    setup.run(&["restore", "typo", "-n", "carts"], 2).await;
    assert_eq!(setup.names(""), [""; 0]);

    setup.run(&["create", "backups"], 0).await;
    let backup = format!("backups/{}", setup.names("backups")[0]);
    let before = setup.names(&backup);
    assert!(setup.run(&["restore", "backups"], 4).await.contains("REGION_NOT_EMPTY"));
    assert_eq!(setup.names(&backup), before);
}

/// A text as editors and shells save it.
fn encodings(text: &str) -> [Vec<u8>; 5] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [
        windows.clone().into(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        text.replace('\n', "\r").into(),
        text.replace('\n', " \n \n\t").into(),
    ]
}

#[tokio::test]
async fn private_keys_are_read_in_any_usual_encoding_and_up_to_a_limit() {
    let setup = Setup::start().await;
    setup.run(&["create", "backups", "--encrypt-to", PUBLIC_KEY], 0).await;
    for saved in encodings(&format!("# public key: {PUBLIC_KEY}\n{PRIVATE_KEY}\n")) {
        fs::write(setup.path("key"), saved).expect("written");
        setup.run(&["verify", "backups", "--identity", "key"], 0).await;
    }
    // A pipe, as from a password manager, can be read only once.
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    std::io::Write::write_all(&mut writer, PRIVATE_KEY.as_bytes()).expect("written");
    drop(writer);
    rustix::io::fcntl_setfd(&reader, rustix::io::FdFlags::empty()).expect("inherited");
    let pipe = format!("/dev/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&reader));
    setup.run(&["verify", "backups", "--identity", &pipe], 0).await;

    fs::File::create(setup.path("key")).and_then(|it| it.set_len(5 << 20)).expect("created");
    let refusal = setup.run(&["verify", "backups", "--identity", "key"], 2).await;
    assert!(refusal.contains("larger than the limit"), "{refusal}");
}

#[tokio::test]
async fn public_keys_are_read_in_any_usual_encoding_and_a_file_without_any_is_refused() {
    let setup = Setup::start().await;
    for (number, saved) in encodings(&format!("# Ada\n{PUBLIC_KEY}\n")).iter().enumerate() {
        fs::write(setup.path("keys"), saved).expect("written");
        let place = format!("backups-{number}");
        let created = setup.run(&["create", &place, "--recipients-file", "keys"], 0).await;
        assert!(created.contains(&format!(r#""recipients":["{PUBLIC_KEY}"]"#)), "{created}");
    }
    for (saved, cause) in [("# Ada\n", "no line"), (PRIVATE_KEY, "line 1 is not a public key")] {
        fs::write(setup.path("keys"), saved).expect("written");
        let refusal = setup.run(&["create", "open", "--recipients-file", "keys"], 2).await;
        assert!(refusal.contains(cause) && !refusal.contains(PRIVATE_KEY), "{refusal}");
    }
    assert!(!setup.path("open").exists());
}

#[tokio::test]
async fn a_damaged_manifest_or_index_is_named_and_read_only_up_to_a_limit() {
    let setup = Setup::start().await;
    setup.run(&["create", "backups"], 0).await;
    let backup = setup.path("backups").join(&setup.names("backups")[0]);
    let (summary, index) = (backup.join("backup.json"), backup.join("shard-0000/index"));
    let read = |file: &Path| fs::read_to_string(file).expect("text");
    let cases = [
        (&summary, read(&summary).replace("\"shards\": 3", "\"shards\": 0"), "0 shards"),
        (&summary, read(&summary) + &" ".repeat(4 << 20), "larger than the limit"),
        (&index, read(&index) + &" ".repeat(64 << 20), "larger than the limit"),
        (&index, read(&backup.join("shard-0001/index")), "index of shard 1"),
        (&index, read(&index).replace("shard-0000/", "../../"), "not the name of an object"),
    ];
    for (file, damaged, cause) in cases {
        let intact = read(file);
        fs::write(file, damaged).expect("written");
        let refusal = setup.run(&["verify", "backups"], 1).await;
        assert!(refusal.contains(cause), "{refusal}");
        fs::write(file, intact).expect("written");
    }
    fs::remove_file(index).expect("removed");
    assert!(setup.run(&["verify", "backups"], 1).await.contains("index: it is missing"));
}

#[tokio::test]
async fn texts_of_a_manifest_cannot_act_on_the_terminal() {
    let setup = Setup::start().await;
    setup.run(&["create", "backups"], 0).await;
    let file = setup.path("backups").join(&setup.names("backups")[0]).join("backup.json");
    let summary = fs::read(&file).expect("read");
    let mut summary: serde_json::Value = serde_json::from_slice(&summary).expect("JSON");
    let text = "a\x1b[2J\nb";
    summary["region"] = text.into();
    fs::write(file, summary.to_string()).expect("written");
    for shown in [
        setup.run(&["list", "backups", "-o", "table"], 0).await,
        setup.run(&["restore", "backups"], 4).await,
        setup.run(&["verify", "backups", text], 3).await,
        setup.run(&["verify", "backups", "--identity", text], 2).await,
        setup.run(&["create", "backups", "--encrypt-to", text], 2).await,
    ] {
        assert!(shown.contains(r"a\x1b[2J\nb") && !shown.contains('\x1b'), "{shown:?}");
    }
}
