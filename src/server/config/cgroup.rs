//! The limits of this process's control groups, in versions 1 and 2, as the kernel's documentation defines them.

use std::path::{Path, PathBuf};

/// Returns the text of a file.
pub(super) trait Read: Fn(&Path) -> Option<String> {}

impl<F: Fn(&Path) -> Option<String>> Read for F {}

pub(super) fn read_file(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// The lowest limit on memory, in bytes.
pub(super) fn memory_limit(read: &impl Read) -> Option<i64> {
    let limit_in = |folder: &PathBuf| {
        let number = |file| number(&read(&folder.join(file))?);
        // Version 1 has here the limits of groups that a container cannot see.
        let stat = read(&folder.join("memory.stat")).unwrap_or_default();
        let inherited = stat.lines().find_map(|it| it.strip_prefix("hierarchical_memory_limit "));
        let own = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(number);
        own.into_iter().chain([inherited.and_then(self::number)]).flatten().min()
    };
    let folders = folders(read, "memory");
    // In version 1, a group can exempt its children.
    let counts = |(depth, folder): &&(usize, PathBuf)| {
        *depth == 0
            || read(&folder.join("memory.use_hierarchy")).is_none_or(|it| number(&it) != Some(0))
    };
    folders.iter().filter(counts).filter_map(|it| limit_in(&it.1)).min()
}

/// The cores that this process can use: the lowest quota, which may be a fraction, or all on which it may run.
pub(crate) fn cpu_limit() -> Option<f64> {
    cpu_limit_in(&read_file)
        .or_else(|| Some(std::thread::available_parallelism().ok()?.get() as f64))
}

fn cpu_limit_in(read: &impl Read) -> Option<f64> {
    let quota_in = |folder: &Path| {
        let file = |name| read(&folder.join(name));
        let text = file("cpu.max")
            .or_else(|| Some(file("cpu.cfs_quota_us")? + " " + &file("cpu.cfs_period_us")?))?;
        let mut numbers = text.split_whitespace().map(|it| number(it).filter(|it| *it > 0));
        Some(numbers.next()?? as f64 / numbers.next()?? as f64)
    };
    let status = read(Path::new("/proc/self/status"))?;
    let mask = status.lines().find_map(|it| it.strip_prefix("Cpus_allowed:"))?;
    let allowed: u32 = mask.chars().filter_map(|it| it.to_digit(16)).map(u32::count_ones).sum();
    let quota = folders(read, "cpu").iter().filter_map(|it| quota_in(&it.1)).reduce(f64::min)?;
    Some(quota.min(allowed.into()))
}

fn number(text: &str) -> Option<i64> {
    text.trim().parse().ok()
}

/// The folders of this process's groups for a controller, and of those above them, each with its distance.
fn folders(read: &impl Read, controller: &str) -> Vec<(usize, PathBuf)> {
    let has_controller = |list: &str| list.split(',').any(|it| it == controller);
    let text_of = |path| read(Path::new(path)).unwrap_or_default();
    let (groups, mounts, mut found) =
        (text_of("/proc/self/cgroup"), text_of("/proc/self/mountinfo"), Vec::new());
    for (list, group) in groups.lines().filter_map(|it| it.split_once(':')?.1.split_once(':')) {
        if !list.is_empty() && !has_controller(list) {
            continue;
        }
        // The group at the root of a mount, and the mount point.
        let mount = |line: &str| {
            let (fields, kind) = line.split_once(" - ")?;
            let (mut fields, mut kind) = (fields.split(' ').skip(3), kind.split(' '));
            let fits = match kind.next()? {
                "cgroup2" => list.is_empty(),
                other => other == "cgroup" && !list.is_empty() && has_controller(kind.nth(1)?),
            };
            fits.then_some((PathBuf::from(fields.next()?), PathBuf::from(fields.next()?)))
        };
        let usual = (PathBuf::from("/"), Path::new("/sys/fs/cgroup").join(list));
        for (root, point) in mounts.lines().filter_map(mount).chain([usual]) {
            let below = Path::new(group).strip_prefix(root).unwrap_or(Path::new(""));
            let existing = below.ancestors().map(|it| point.join(it));
            found.extend(existing.enumerate());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files<'a>(files: &'a [(&str, &str)]) -> impl Read + 'a {
        |path: &Path| {
            let is_it = |it: &&(&str, &str)| Path::new("/sys/fs/cgroup").join(it.0) == path;
            files.iter().find(is_it).map(|it| it.1.to_owned())
        }
    }

    #[test]
    fn memory_limits_are_found_in_hidden_parents_and_other_mounts() {
        let group = ("/proc/self/cgroup", "4:blkio,memory:/task/one\n");
        let hidden = ("blkio,memory/memory.stat", "rss 0\nhierarchical_memory_limit 500\n");
        assert_eq!(memory_limit(&files(&[group, hidden])), Some(500));
        let mount =
            ("/proc/self/mountinfo", "1 2 0:3 /task /cg rw - cgroup none rw,blkio,memory\n");
        let (own, parent) =
            (("/cg/one/memory.limit_in_bytes", "700\n"), ("/cg/memory.limit_in_bytes", "600\n"));
        assert_eq!(memory_limit(&files(&[group, mount, own, parent])), Some(600));
        let exempts = ("/cg/memory.use_hierarchy", "0\n");
        assert_eq!(memory_limit(&files(&[group, mount, own, parent, exempts])), Some(700));
    }

    #[test]
    fn a_quota_of_cpu_time_keeps_its_fraction_and_does_not_exceed_the_cores() {
        let limit = |group, quota: &[_]| {
            let common =
                [("/proc/self/status", "Cpus_allowed:\t0,0f\n"), ("/proc/self/cgroup", group)];
            cpu_limit_in(&files(&[&common, quota].concat()))
        };
        assert_eq!(
            limit("0::/a/b\n", &[("a/b/cpu.max", "max 100\n"), ("a/cpu.max", "150 100\n")]),
            Some(1.5)
        );
        assert_eq!(limit("0::/\n", &[("cpu.max", "900 100\n")]), Some(4.0));
        let version_1 = |quota| {
            [("cpu,cpuacct/cpu.cfs_quota_us", quota), ("cpu,cpuacct/cpu.cfs_period_us", "100\n")]
        };
        assert_eq!(limit("2:cpu,cpuacct:/\n", &version_1("50\n")), Some(0.5));
        assert_eq!(limit("2:cpu,cpuacct:/\n", &version_1("-1\n")), None);
    }
}
