//! Files and backups that would be less protected than the region's data.

mod real_time {
    use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

    use tempfile::TempDir;
    use tombolo_testing::{Invocation, Server, program};

    /// The union of the permissions of a path and of everything below it.
    fn permissions(path: &Path) -> u32 {
        // A running node deletes files.
        let own = path.metadata().map_or(0, |metadata| metadata.permissions().mode() & 0o777);
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        entries.fold(own, |all, entry| all | permissions(&entry.path()))
    }

    #[tokio::test]
    async fn new_files_are_private_unless_the_umask_opens_them_only_to_a_group() {
        let data = TempDir::new().unwrap();
        let server = Server::start(data.path().join("node"), None);
        server.client().await.namespace("default").put("ada", "secret").await.unwrap();
        let run = |umask: &str, line: &str| {
            let script = format!("umask {umask}; exec \"$@\"");
            let shell = Invocation::of("sh").args(["-c", &script, "sh"]).arg(program());
            shell.words(line).dir(data.path())
        };
        assert_eq!(permissions(&data.path().join("node")) & 0o007, 0);
        for (umask, line, path, expected) in [
            ("022", "dump", "dump.jsonl", 0o600),
            ("022", "backup create", "private", 0o700),
            ("027", "backup create", "shared", 0o750),
        ] {
            run(umask, &format!("{line} {path} -e {}", server.address())).await.succeeds();
            assert_eq!(permissions(&data.path().join(path)), expected, "{path}");
        }
        let lock = format!("lock job -e {} -- touch locked", server.address());
        run("022", &lock).await.succeeds();
        assert_eq!(permissions(&data.path().join("locked")), 0o644);
        run("022", "man-pages pages").await.succeeds();
        assert_eq!(permissions(&data.path().join("pages")), 0o755);
    }

    #[tokio::test]
    async fn a_backup_in_memory_does_not_count_and_deletes_no_other() {
        let disk = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let memory = TempDir::new_in("/dev/shm").unwrap();
        let server = Server::start(disk.path().join("node"), None);
        let client = server.client().await;
        let place = memory.path().join("new");
        let run = |line: &str| server.command(line).arg(&place);
        run("backup follow").await.fails(2, "is in memory");
        assert!(!place.exists());
        for _ in 0..2 {
            run("backup create --keep 1").await.fails(1, "is in memory");
        }
        assert_eq!(run("backup list -o jsonl").await.rows().len(), 2);
        let mut regions = client.admin().list_regions().await.unwrap().regions;
        let backups = regions.remove(0).backups.unwrap();
        assert!(backups.complete.is_none(), "{backups:?}");
        assert!(backups.failed.unwrap().problem.contains("is in memory"));
    }
}
