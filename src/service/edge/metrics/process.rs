//! Metrics of the process. Most are read from `/proc` at each scrape, and absent if that fails.

use std::{
    fmt, fs,
    sync::atomic::{AtomicU64, Ordering},
};

use tombolo_metrics::Exposition;

/// Clock ticks per second in `/proc`: `USER_HZ`, which Linux fixes at 100 for user space.
const TICKS_PER_SECOND: f64 = 100.0;

static DROPPED_LOG_LINES: AtomicU64 = AtomicU64::new(0);

/// Counts a line of the process's log that could not be written.
pub fn count_dropped_log_line() {
    DROPPED_LOG_LINES.fetch_add(1, Ordering::Relaxed);
}

pub(crate) fn write(out: &mut Exposition<'_>) -> fmt::Result {
    out.counter(
        "tombolo_log_lines_dropped_total",
        "Lines of the log that were dropped, because standard error was not read or failed",
        DROPPED_LOG_LINES.load(Ordering::Relaxed),
    )?;
    out.counter(
        "process_cpu_seconds_total",
        "User and system CPU time of the process",
        cpu_seconds(),
    )?;
    out.gauge(
        "process_resident_memory_bytes",
        "Resident memory of the process",
        status_bytes("VmRSS:"),
    )?;
    out.gauge(
        "process_virtual_memory_bytes",
        "Virtual memory of the process",
        status_bytes("VmSize:"),
    )?;
    out.gauge("process_open_fds", "Open file descriptors of the process", open_fds())?;
    out.gauge("process_max_fds", "Limit on open file descriptors", max_fds())?;
    out.gauge(
        "process_start_time_seconds",
        "Start of the process, in seconds since the Unix epoch",
        start_time(),
    )
}

pub fn cpu_seconds() -> Option<f64> {
    Some(stat_seconds(11)? + stat_seconds(12)?)
}

fn start_time() -> Option<f64> {
    Some(value_in("/proc/stat", "btime ")?.parse::<f64>().ok()? + stat_seconds(19)?)
}

/// A field of `/proc/self/stat` in clock ticks. The first field after the process's name is 0.
fn stat_seconds(field: usize) -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The name is in parentheses and may contain any characters.
    let field = stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(field)?;
    Some(field.parse::<f64>().ok()? / TICKS_PER_SECOND)
}

/// What follows `name` in the first line of a file that starts with it.
fn value_in(file: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    Some(text.lines().find_map(|line| line.strip_prefix(name))?.trim().to_owned())
}

/// A field of `/proc/self/status`, converted from KiB.
pub fn status_bytes(name: &str) -> Option<u64> {
    let value = value_in("/proc/self/status", name)?;
    value.strip_suffix(" kB")?.trim().parse::<u64>().ok().map(|kib| kib * 1024)
}

/// A field of `/proc/self/io`.
pub fn io_bytes(name: &str) -> Option<f64> {
    value_in("/proc/self/io", name)?.parse().ok()
}

fn open_fds() -> Option<u64> {
    let entries = fs::read_dir("/proc/self/fd").ok()?.count() as u64;
    // Excludes the descriptor that reads the directory.
    Some(entries.saturating_sub(1))
}

fn max_fds() -> Option<u64> {
    let value = value_in("/proc/self/limits", "Max open files")?;
    value.split_ascii_whitespace().next()?.parse().ok()
}
