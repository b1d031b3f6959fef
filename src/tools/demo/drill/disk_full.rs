//! Another program fills a disk up to the server's reserve, and its file is then deleted.
//!
//! The real disk does not become full: the server's reserve is most of the free space.

use anyhow::{Context as _, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tombolo_client::Error;

use super::{PAUSE, Rehearsal, TIMEOUT, verify, wait_until};

/// Size of the other program's file.
const FILE_BYTES: u64 = 1 << 30;

impl Rehearsal<'_> {
    pub(super) async fn fill_disk(&mut self) -> anyhow::Result<String> {
        let disk = statvfs(&self.root)?;
        let free_bytes = disk.f_bavail * disk.f_frsize;
        ensure!(2 * FILE_BYTES < free_bytes, "the drill needs {FILE_BYTES} bytes of disk space");
        // Allows for what real programs write and delete in the meantime.
        let reserve = format!("storage.reserve_bytes={}", free_bytes - FILE_BYTES / 2);

        self.start_with_flags("a", super::free_ports(1)?, None, &["--set", &reserve]).await?;
        let load = self.load(&["a"]).await?;
        tokio::time::sleep(PAUSE).await;

        writeln!(self.out, "# another program writes {} MiB", FILE_BYTES >> 20)?;
        // Without a name, so that the space is free again however this process ends.
        let file = tempfile::tempfile_in(&self.root)?;
        fallocate(&file, FallocateFlags::empty(), 0, FILE_BYTES).context("reserving disk space")?;
        let keys = self.keys(&["a"]).await?;
        let is_refusal = |error: Error| error.reason() == Some("DISK_FULL");
        let refuses = async || Ok(keys.put("drill", "1").await.is_err_and(is_refusal));
        wait_until(TIMEOUT / 3, "the region accepts writes on a full disk", refuses).await?;
        let write = self.run(&["put", "hello", "world"]).await;
        ensure!(write.is_err(), "the region accepts writes on a full disk");
        if !self.skips_repair {
            writeln!(self.out, "# its file is deleted")?;
            file.set_len(0)?;
        }
        verify(&keys, load).await
    }
}
