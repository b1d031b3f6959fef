//! Answers the system calls that the filter has trapped.

mod files;
mod machine;
mod processes;
mod requests;
mod sockets;
mod streams;
mod waits;

use std::{fs::File, io, path::PathBuf, time::Duration};

use nix::errno::Errno;
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};
use syscalls::Sysno;
use tombolo_guest::Host;

use crate::{
    error::Error,
    threads::{Cause, ProcessState, Thread, Wait},
    trace::Event,
    tracee::{Tracee, int, size},
    watchdog::name_of,
    world::World,
};

/// What a thread does after its call was handled.
pub(crate) enum Step {
    /// The kernel executes the call, which cannot block.
    Continue,
    Return(i64),
    /// It handles its signals, and makes the call again.
    Restart,
    Wait(Wait),
    Exit,
}

/// Why a wait has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wake {
    Event,
    Deadline,
    Signal,
}

pub(crate) enum Failure {
    /// The result of the call.
    Guest(Errno),
    /// The end of the run.
    Run(Error),
}

pub(crate) type Outcome<T = Step> = Result<T, Failure>;
/// The rest of a call after its wait.
pub(crate) type Continuation = Box<dyn FnOnce(&mut Call<'_>, Wake) -> Outcome>;

const DONE: Outcome = Ok(Step::Return(0));

/// The present system call of the running thread.
pub(crate) struct Call<'a> {
    world: &'a mut World,
    thread: &'a mut Thread,
    arguments: [u64; 6],
}

pub(crate) fn handle(call: &mut Call<'_>) -> Outcome {
    use Sysno::*;
    let Some(name) = call.name() else {
        return match call.tracee().number() {
            tombolo_guest::CALL => requests::answer(call),
            number => Err(call.unknown(format!("the system call {number}"))),
        };
    };
    match name {
        futex => waits::futex(call),
        nanosleep | clock_nanosleep | sched_yield => waits::sleep(call),
        epoll_wait | epoll_pwait | poll | ppoll => waits::poll(call),

        read | readv | pread64 | recvfrom | recvmsg => streams::read(call),
        write | writev | pwrite64 | pwritev | sendto | sendmsg => streams::write(call),

        socket => sockets::create(call),
        bind | connect => sockets::bind_or_connect(call),
        accept | accept4 => sockets::accept(call),
        getsockname | getpeername => sockets::name(call),
        getsockopt | setsockopt => sockets::option(call),

        open | openat => files::open(call),
        mkdir | mkdirat | link | linkat | symlink | symlinkat => files::create(call),
        unlink | unlinkat | rmdir => files::remove(call),
        rename | renameat | renameat2 => files::rename(call),
        ftruncate | fallocate => files::resize(call),
        fsync | fdatasync => files::sync(call),
        statfs | fstatfs => files::space(call),
        flock => files::lock(call),
        readlink => files::read_link(call),
        getdents64 => machine::list(call),
        stat | newfstatat => machine::find_file(call),

        clone | fork | vfork => processes::create(call),
        exit | execve => processes::leave(call),
        wait4 => processes::wait(call),
        kill | tgkill => processes::kill(call),
        getpid | gettid | getppid => processes::own_id(call),
        pidfd_open | setpgid => processes::translate_ids(call),
        prctl => processes::control(call),

        clock_gettime | gettimeofday | time => machine::read_clock(call),
        getrandom => machine::random(call, call.arguments[0], call.arguments[1]),
        mmap => machine::place_stack(call),
        arch_prctl => machine::prepare_libraries(call),
        sched_getaffinity | getrusage | sysinfo | getpriority | uname => machine::describe(call),
        // The scheduler chooses the threads, and only a sync makes data durable.
        setpriority | sched_setscheduler | sched_setaffinity | ioprio_set | sync_file_range => DONE,
        // Libraries fall back to calls above.
        clone3 | rseq | copy_file_range | sendfile | splice | openat2 | io_uring_setup => {
            Err(Errno::ENOSYS.into())
        }
        _ => Err(call.unknown(format!("`{name}`"))),
    }
}

impl<'a> Call<'a> {
    pub(crate) const fn new(world: &'a mut World, thread: &'a mut Thread) -> Self {
        Self { arguments: thread.tracee.arguments(), world, thread }
    }

    pub(crate) fn finish(
        mut self,
        handler: impl FnOnce(&mut Call<'_>) -> Outcome,
    ) -> Result<Step, Error> {
        match handler(&mut self) {
            Ok(step) => Ok(step),
            Err(Failure::Guest(errno)) => Ok(Step::Return(-(errno as i64))),
            Err(Failure::Run(error)) => Err(error),
        }
    }

    /// Whether there could be more or fewer of these calls on another machine, or in another directory. They
    /// are no events, and take neither time nor a random number.
    pub(crate) fn depends_on_machine(&self) -> bool {
        let is_starting = self.world.threads.process(self.thread.process).threads.len() == 1;
        // RocksDB asks about block devices, and `malloc` about the kernel when it first shrinks a heap.
        let is_outside = |path: PathBuf| {
            path.starts_with("/proc")
                || path.starts_with("/sys")
                || self.world.is_above_disks(&path)
        };
        let is_on_no_disk = || {
            let file = self.file(self.arguments[0]);
            file.is_ok_and(|it| {
                self.owner_of(&it).is_none()
                    && it.metadata().is_ok_and(|it| it.is_file() || it.is_dir())
            })
        };
        match self.name() {
            Some(Sysno::stat | Sysno::newfstatat | Sysno::arch_prctl | Sysno::uname) => true,
            // The C library reuses stacks up to a total size, and their size depends on the machine's limits.
            Some(Sysno::mmap) => true,
            // One for each part of a path that is resolved.
            Some(Sysno::readlink) => true,
            // The loader looks for libraries, and the C library reads the paths in `/proc/self/maps`.
            Some(Sysno::openat) => is_starting || self.given_path(0).is_ok_and(is_outside),
            Some(Sysno::read | Sysno::pread64) => is_starting && is_on_no_disk(),
            // A backup syncs every directory above it.
            Some(Sysno::fsync) => is_on_no_disk(),
            _ => false,
        }
    }

    fn name(&self) -> Option<Sysno> {
        Sysno::new(size(self.tracee().number().cast_unsigned()))
    }

    fn is(&self, name: Sysno) -> bool {
        self.name() == Some(name)
    }

    const fn tracee(&self) -> &Tracee {
        &self.thread.tracee
    }

    fn process(&mut self) -> &mut ProcessState {
        self.world.threads.process_mut(self.thread.process)
    }

    fn host(&self) -> Host {
        self.world.threads.process(self.thread.process).host
    }

    fn wall_clock(&self) -> Duration {
        self.world.wall_clock_start(self.host()) + self.world.now
    }

    pub(crate) fn record(&mut self, bytes: u64, excerpt: Vec<u8>) {
        let (time, thread) = (self.world.now, self.thread.id);
        let call = self.name().map_or("", |it| it.name());
        self.world.trace.record(Event { time, thread, call, bytes, excerpt });
    }

    fn unknown(&self, call: String) -> Failure {
        Error::UnknownCall { thread: name_of(self.tracee().tid), call }.into()
    }

    /// The scheduler's own descriptor for an open file of the guest.
    fn file(&self, descriptor: u64) -> Outcome<File> {
        let pidfd = self.world.threads.process(self.thread.process).pidfd.as_ref();
        match pidfd_getfd(pidfd.ok_or(Errno::ESRCH)?, int(descriptor), PidfdGetfdFlags::empty()) {
            Ok(file) => Ok(file.into()),
            Err(rustix::io::Errno::BADF) => Err(Errno::EBADF.into()),
            Err(error) => Err(Error::Unavailable(format!("pidfd_getfd fails: {error}")).into()),
        }
    }

    /// Has the kernel execute the call, which must not block.
    fn execute(&mut self) -> Outcome<u64> {
        self.execute_with(self.arguments)
    }

    fn execute_with(&mut self, arguments: [u64; 6]) -> Outcome<u64> {
        let result = self.thread.tracee.execute(arguments)?;
        u64::try_from(result).map_err(|_| Errno::from_raw(int(result.unsigned_abs())).into())
    }
}

const fn returning(result: u64) -> Outcome {
    Ok(Step::Return(result.cast_signed()))
}

fn wait(
    cause: Cause,
    deadline: Option<Duration>,
    then: impl FnOnce(&mut Call<'_>, Wake) -> Outcome + 'static,
) -> Outcome {
    Ok(Step::Wait(Wait { cause, deadline, then: Box::new(then) }))
}

impl From<Errno> for Failure {
    fn from(errno: Errno) -> Self {
        Self::Guest(errno)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Run(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Run(error.into())
    }
}
