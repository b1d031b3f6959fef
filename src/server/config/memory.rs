//! The default of `memory_bytes`, and the bounds of its shares.

use std::path::Path;

use tombolo_settings::{FALLBACK_MEMORY_BYTES, MIB};

use super::cgroup::{memory_limit, read_file};

pub(super) const BUDGET_MIN: i64 = 128 * MIB;
pub(super) const DEFAULT_RULE: &str =
    "3/4 of the container's limit, or else 1/4 of the machine's memory";

pub(super) fn default_budget() -> i64 {
    budget(read_file)
}

/// Says if a budget exceeds the memory that this process can get.
pub(crate) fn budget_warning(budget: u64) -> Option<String> {
    let limit = memory_limit(&read_file).into_iter().chain(machine_bytes(&read_file)).min()?;
    (limit.unsigned_abs() < budget).then(|| {
        let (budget, limit) = (budget >> 20, limit >> 20);
        format!("memory_bytes is {budget} MiB, but this process can use only {limit} MiB, so it may be killed")
    })
}

/// Bounds the default of a key that also concerns the disk.
pub(super) fn bounded(key: &str, share: i64, reserve: Option<i64>) -> i64 {
    match (key, reserve) {
        // The reserve must have room for a flush.
        ("storage.memtable_bytes", Some(reserve)) => share.min((reserve / 2).max(32 * MIB)),
        ("storage.ballast_bytes", _) => share.max(64 * MIB),
        _ => share,
    }
}

/// A container is for the node alone. A machine also has other programs, and the page cache.
fn budget(read: impl Fn(&Path) -> Option<String>) -> i64 {
    let Some(machine) = machine_bytes(&read) else { return FALLBACK_MEMORY_BYTES };
    let limit = memory_limit(&read).filter(|&limit| limit < machine);
    (limit.map_or(machine / 4, |limit| limit / 4 * 3) / MIB * MIB).max(BUDGET_MIN)
}

fn machine_bytes(read: &impl Fn(&Path) -> Option<String>) -> Option<i64> {
    let text = read(Path::new("/proc/meminfo"))?;
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"))?;
    total.trim().parse::<i64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The budget in MiB on a machine with 16 GiB.
    fn budget_in(group: &str, limits: &[(&str, &str)]) -> i64 {
        let files =
            [("/proc/meminfo", "MemTotal:       16777216 kB\n"), ("/proc/self/cgroup", group)];
        let read = |path: &Path| {
            let mut all = files.iter().chain(limits);
            all.find(|it| Path::new("/sys/fs/cgroup").join(it.0) == path).map(|it| it.1.to_owned())
        };
        budget(read) / MIB
    }

    #[test]
    fn the_lowest_limit_of_any_enclosing_group_counts() {
        let (one, two) = ("1073741824\n", "2147483648\n");
        assert_eq!(budget_in("0::/\n", &[("memory.max", one)]), 768);
        assert_eq!(budget_in("0::/a/b\n", &[("a/b/memory.max", two), ("a/memory.high", one)]), 768);
        assert_eq!(
            budget_in("5:cpu:/\n4:memory:/docker/x\n", &[("memory/memory.limit_in_bytes", two)]),
            1536
        );
        assert_eq!(budget_in("0::/\n", &[("memory.max", "4096\n")]), 128);
    }

    #[test]
    fn without_a_limit_the_machine_counts() {
        assert_eq!(budget_in("0::/\n", &[("memory.max", "max\n")]), 4096);
        assert_eq!(
            budget_in("4:memory:/\n", &[("memory/memory.limit_in_bytes", "9223372036854771712\n")]),
            4096
        );
        assert_eq!(budget(|_| None), FALLBACK_MEMORY_BYTES);
    }
}
