//! CPU time and memory of processes, and writes to a disk, from `/proc` and `/sys`.
//! Linux only.
//!
//! On a shared machine, CPU time per operation is more meaningful than throughput.
//!
//! Writes are those of the whole disk. The kernel also counts them for each process, but adds up to a
//! megabyte when a write changes a few bytes of a file that was created with large writes.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Context;

/// The unit of `/sys/dev/block/*/stat`, regardless of the disk.
const SECTOR_BYTES: u64 = 512;
/// Length of a tick in `/proc/PID/stat`, which does not depend on the kernel's configuration.
const MICROS_PER_TICK: u64 = 10_000;

/// What a process has used since its start, or several together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time, in microseconds.
    pub cpu_us: u64,
    /// Resident memory of the largest process now.
    pub memory_bytes: u64,
}

impl Usage {
    /// The usage since an earlier time, with the memory of now.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self { cpu_us: self.cpu_us.saturating_sub(earlier.cpu_us), memory_bytes: self.memory_bytes }
    }
}

/// Returns the usage of all processes together.
///
/// # Errors
/// If one of them is not running.
pub fn of_processes(pids: &[u32]) -> anyhow::Result<Usage> {
    let mut total = Usage::default();
    for usage in of_each(pids)? {
        total.cpu_us += usage.cpu_us;
        total.memory_bytes = total.memory_bytes.max(usage.memory_bytes);
    }
    Ok(total)
}

/// Returns the usage of each process, or an error if one is not running.
pub(crate) fn of_each(pids: &[u32]) -> anyhow::Result<Vec<Usage>> {
    let of_process = |&pid: &u32| {
        let malformed = || format!("malformed statistics of process {pid}");
        let cpu_us = cpu_time(&read(pid, "stat")?).with_context(malformed)?;
        let memory_kib = field(&read(pid, "status")?, "VmRSS:").with_context(malformed)?;
        Ok(Usage { cpu_us, memory_bytes: memory_kib << 10 })
    };
    pids.iter().map(of_process).collect()
}

/// Reads a file of a process in `/proc`.
pub fn read(pid: u32, file: &str) -> anyhow::Result<String> {
    let path = format!("/proc/{pid}/{file}");
    fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))
}

/// Bytes written so far to the disk that holds a directory, by all processes. `None` if unknown, as
/// for file systems that are not on one disk.
pub(crate) fn disk_written(directory: &Path) -> Option<u64> {
    let device = fs::metadata(directory).ok()?.dev();
    let major = (device >> 8) & 0xfff | (device >> 32) & !0xfff;
    let minor = device & 0xff | (device >> 12) & !0xff;
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    Some(sectors_written(&stat)? * SECTOR_BYTES)
}

/// Field 7 of the disk's statistics.
fn sectors_written(stat: &str) -> Option<u64> {
    stat.split_whitespace().nth(6)?.parse().ok()
}

/// CPU time of this process, in microseconds; `None` if unknown.
pub(crate) fn cpu_of_self() -> Option<u64> {
    cpu_time(&fs::read_to_string("/proc/self/stat").ok()?)
}

/// Adds user and system time, fields 14 and 15. Field 2 may contain spaces and parentheses.
fn cpu_time(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    Some((ticks()? + ticks()?) * MICROS_PER_TICK)
}

/// The number in the line that starts with `name`.
pub fn field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_names_may_contain_spaces_and_parentheses() {
        let stat = "42 (a (b) c) S 1 42 42 0 -1 4194560 900 0 0 0 250 50 0 0 20 0 9 0 77";
        assert_eq!(cpu_time(stat), Some(3_000_000));
        assert_eq!(cpu_time("42 (a"), None);
        assert_eq!(cpu_time("42 (a) S 1 2 x"), None);
    }

    #[test]
    fn numbers_are_found_by_the_name_of_their_line() {
        let status = "VmHWM:\t    2048 kB\nVmRSS:\t    1024 kB\n";
        assert_eq!(field(status, "VmRSS:"), Some(1024));
        assert_eq!(field(status, "VmSwap:"), None);
    }

    #[test]
    fn written_sectors_are_the_seventh_number_of_a_disk() {
        let stat = "  9688  2000  810610  4477  32104  41213  1290080  59262  0  25672  63740\n";
        assert_eq!(sectors_written(stat), Some(1_290_080));
        assert_eq!(disk_written(Path::new("/no such directory")), None);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_missing_process_is_an_error() {
        assert!(of_processes(&[u32::MAX]).is_err());
        assert_eq!(of_processes(&[]).unwrap(), Usage::default());
        assert!(of_processes(&[std::process::id()]).unwrap().memory_bytes > 0);
    }
}
