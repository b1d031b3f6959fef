//! Work that reads much data, for which clients should not have to wait.

use std::{io, panic::resume_unwind, thread, time::Duration};

use tokio::{runtime::Handle, sync::oneshot};

/// Whether such work yields to other threads. Not in development builds: tests and the demo run more
/// nodes than the machine has cores, so it would get about a hundredth of one.
const YIELDS: bool = cfg!(any(test, not(debug_assertions)));
/// The lowest CPU priority.
const NICENESS: i32 = 19;
/// The priority of work that must keep up with clients: a tenth of the weight of their threads.
const MAINTENANCE_NICENESS: i32 = 10;
/// A thread pauses this many times as long as it has waited for a processor.
const PAUSE_FACTOR: u32 = 20;
/// Maximum duration of a pause.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Gives the calling thread, and those that it starts later, the lowest CPU priority.
pub fn lower_priority() {
    nice(NICENESS);
}

/// Calls `start`, and gives the threads that it starts a low CPU priority, at which they do not starve.
///
/// # Errors
/// If the system cannot start a thread.
pub fn start_maintenance_threads(start: impl FnOnce() + Send) -> io::Result<()> {
    run_with(thread::Builder::new(), MAINTENANCE_NICENESS, start)
}

/// Calls `work` on a thread with this name and the lowest CPU priority, and waits for it.
///
/// # Errors
/// If the system cannot start a thread.
pub fn run_at_lowest_priority<T: Send>(
    name: &str,
    work: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    run_with(thread::Builder::new().name(name.to_owned()), NICENESS, work)
}

fn run_with<T: Send>(
    builder: thread::Builder,
    niceness: i32,
    work: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    let run = || {
        // Elsewhere, it would affect the whole process.
        if cfg!(target_os = "linux") {
            nice(niceness);
        }
        work()
    };
    thread::scope(|scope| {
        Ok(builder.spawn_scoped(scope, run)?.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

fn nice(niceness: i32) {
    if !YIELDS {
        return;
    }
    // On Linux, this only affects the calling thread. If it fails, the priority stays normal.
    let _ = rustix::process::nice(niceness);
}

/// Runs `work` on its own thread with the lowest CPU priority. The returned channel ends with the
/// thread, even if that panics.
///
/// # Errors
/// If the system cannot start a thread.
pub fn spawn_low_priority(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<oneshot::Receiver<()>> {
    let (done_tx, done_rx) = oneshot::channel();
    let runtime = Handle::current();
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        let _entered = runtime.enter();
        lower_priority();
        work();
        let _ = done_tx.send(());
    })?;
    Ok(done_rx)
}

/// Slows down a thread while others need the processors.
///
/// A low priority is not enough: what the thread reads has to be sent, by threads that also serve
/// clients.
#[derive(Debug, Default)]
pub struct Pace {
    waited: Duration,
}

impl Pace {
    /// Pauses if the calling thread has waited for a processor since the last call.
    pub fn pause(&mut self) {
        if !YIELDS {
            return;
        }
        let waited = waited_for_processor().unwrap_or_default();
        let pause = waited.saturating_sub(self.waited).saturating_mul(PAUSE_FACTOR);
        self.waited = waited;
        thread::sleep(pause.min(PAUSE_MAX));
    }
}

/// The time in which the calling thread could run, but had no processor. Only Linux reports it.
fn waited_for_processor() -> Option<Duration> {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    statistics.split(' ').nth(1)?.parse().ok().map(Duration::from_nanos)
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_reports_how_long_a_thread_has_waited() {
        assert!(waited_for_processor().is_some());
    }

    #[test]
    fn only_maintenance_threads_get_their_priority() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let (before, mut started) = (niceness(), None);
        start_maintenance_threads(|| started = thread::spawn(niceness).join().ok()).unwrap();
        assert_eq!(started, Some((before + MAINTENANCE_NICENESS).min(NICENESS)));
        assert_eq!(niceness(), before);
    }

    #[tokio::test]
    async fn only_the_new_thread_gets_the_lowest_priority() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let before = niceness();
        let work = move || {
            assert_eq!(niceness(), (before + NICENESS).min(NICENESS));
            let (mut pace, waited) = (Pace::default(), waited_for_processor().unwrap());
            pace.pause();
            assert!(waited <= pace.waited, "a wait counts only for one pause");
        };
        spawn_low_priority("test", work).unwrap().await.expect("no panic");
        assert_eq!(niceness(), before);
    }
}
