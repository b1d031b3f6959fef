//! Limits a process to a share of one processor, with a control group of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;

use crate::progress;

const ROOT: &str = "/sys/fs/cgroup";
/// A process that has used up its quota waits until the period ends, so that must be short. But the kernel gives
/// 5 ms at a time to a processor, so with less than this, the threads on a second one would wait, too.
const QUOTA_US_MIN: u32 = 10_000;
const REMOVE_ATTEMPTS: u32 = 20;
const REMOVE_INTERVAL: Duration = Duration::from_millis(50);

/// Dropping it lifts the limit, and removes the group.
#[derive(Debug)]
pub(crate) struct Limit {
    group: PathBuf,
    /// The group of this program.
    home: PathBuf,
}

impl Limit {
    /// # Errors
    /// If this user cannot create control groups with the controller `cpu`.
    pub(crate) fn new(pid: u32, percent: u32) -> anyhow::Result<Self> {
        let period_us = QUOTA_US_MIN * 100 / percent.min(100);
        Self::create(pid, period_us * percent / 100, period_us)
            .context("--node-cpu needs root, and control groups with the controller `cpu`")
    }

    fn create(pid: u32, quota_us: u32, period_us: u32) -> anyhow::Result<Self> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let (home, is_v1) = own_group(&groups).context("this process has no control group")?;
        // In version 2, only the root can have both processes and limited children.
        let parent = if is_v1 { home.as_path() } else { Path::new(ROOT) };
        let group = parent.join(format!("tombolo-bench-{pid}"));
        fs::create_dir(&group).with_context(|| format!("cannot create {}", group.display()))?;
        let limit = Self { group, home };
        if is_v1 {
            write(&limit.group, "cpu.cfs_period_us", &period_us.to_string())?;
            write(&limit.group, "cpu.cfs_quota_us", &quota_us.to_string())?;
        } else {
            write(&limit.group, "cpu.max", &format!("{quota_us} {period_us}"))?;
        }
        write(&limit.group, "cgroup.procs", &pid.to_string())?;
        Ok(limit)
    }
}

impl Drop for Limit {
    fn drop(&mut self) {
        let pids = fs::read_to_string(self.group.join("cgroup.procs")).unwrap_or_default();
        for pid in pids.lines() {
            // The process may have ended meanwhile.
            write(&self.home, "cgroup.procs", pid).ok();
        }
        // A process that is ending cannot be moved.
        for _attempt in 0..REMOVE_ATTEMPTS {
            if fs::remove_dir(&self.group).is_ok() {
                return;
            }
            std::thread::sleep(REMOVE_INTERVAL);
        }
        progress::note(&format!("cannot remove {}", self.group.display()));
    }
}

fn write(group: &Path, file: &str, text: &str) -> anyhow::Result<()> {
    let path = group.join(file);
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// The group with the controller `cpu` in the text of `/proc/PID/cgroup`, and whether it is of version 1.
fn own_group(groups: &str) -> Option<(PathBuf, bool)> {
    let with = |controller: &str| {
        groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            let has_it = controllers.split(',').any(|it| it == controller);
            has_it.then(|| Path::new(ROOT).join(controller).join(path))
        })
    };
    with("cpu").map(|path| (path, true)).or_else(|| Some((with("")?, false)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_has_the_controller_if_it_lists_it() {
        let both = "3:cpuset:/a\n2:cpu,cpuacct:/b\n0::/c\n";

        assert_eq!(own_group(both), Some(("/sys/fs/cgroup/cpu/b".into(), true)));
        assert_eq!(own_group("0::/c/d\n"), Some(("/sys/fs/cgroup/c/d".into(), false)));
        assert_eq!(own_group("3:cpuset:/a\n"), None);
    }
}
