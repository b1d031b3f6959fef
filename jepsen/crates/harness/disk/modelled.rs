//! A disk in virtual time: a directory whose faults the scheduler models.

use super::{Device, Guard};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tombolo_guest::{DiskFaults, FileOperation, Host, change_disk};

#[derive(Debug)]
pub(super) struct Modelled {
    host: Host,
    root: PathBuf,
}

impl Modelled {
    pub(super) fn create(host: Host, root: &Path) -> anyhow::Result<Self> {
        tombolo_guest::mount(host, root)?;
        Ok(Self { host, root: root.to_owned() })
    }
}

impl Device for Modelled {
    fn shut_down(&self) -> anyhow::Result<()> {
        use FileOperation::{Name, Read, Sync, Write};
        Ok(change_disk(self.host, |it| it.failing = [Read, Write, Sync, Name].into())?)
    }

    fn remount(&self) -> anyhow::Result<()> {
        tombolo_guest::cut_power(self.host)?;
        Ok(change_disk(self.host, |it| it.failing.clear())?)
    }

    fn create_copy(&self) -> anyhow::Result<()> {
        Ok(replace(&self.root.with_extension("old"), &self.root)?)
    }

    fn swap_with_copy(&self) -> anyhow::Result<()> {
        let [copy, temporary] = ["old", "tmp"].map(|it| self.root.with_extension(it));
        replace(&temporary, &self.root)?;
        replace(&self.root, &copy)?;
        replace(&copy, &temporary)?;
        // The next loss of power must not undo this.
        Ok(tombolo_guest::mount(self.host, &self.root)?)
    }

    fn hang(&self, frozen: Duration, pause: Duration) -> anyhow::Result<Guard> {
        let host = self.host;
        let toggling = tokio::spawn(async move {
            for (hangs, time) in [(true, frozen), (false, pause)].into_iter().cycle() {
                change_disk(host, |it| it.hangs = hangs)?;
                sleep(time).await;
            }
            anyhow::Ok(())
        });
        Ok(Box::new((AbortOnDropHandle::new(toggling), Undo(host, |it| it.hangs = false))))
    }

    fn fill(&self, free_bytes: u64) -> anyhow::Result<Guard> {
        let space = rustix::fs::statvfs(&self.root)?;
        let used = (space.f_blocks - space.f_bavail) * space.f_frsize;
        change_disk(self.host, |it| it.capacity = used + free_bytes)?;
        Ok(Box::new(Undo(self.host, |it| it.capacity = DiskFaults::default().capacity)))
    }
}

struct Undo(Host, fn(&mut DiskFaults));

impl Drop for Undo {
    fn drop(&mut self) {
        change_disk(self.0, self.1).ok();
    }
}

/// Replaces a directory by a copy of another.
fn replace(target: &Path, source: &Path) -> std::io::Result<()> {
    if target.exists() {
        fs::remove_dir_all(target)?;
    }
    fs::create_dir(target)?;
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            replace(&target.join(entry.file_name()), &entry.path())?;
        } else {
            fs::copy(entry.path(), target.join(entry.file_name()))?;
        }
    }
    Ok(())
}
