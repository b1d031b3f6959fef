//! One traced thread: its stops, registers and memory.

use std::{
    fs,
    io::{self, IoSlice, IoSliceMut},
    ops::Range,
    os::unix::process::{CommandExt, ExitStatusExt},
    process::{Command, ExitStatus},
};

use libc::user_regs_struct;
use nix::{
    errno::Errno,
    sys::{
        personality::{self, Persona},
        prctl,
        ptrace::{self, Options},
        signal::Signal,
        uio::{RemoteIoVec, process_vm_readv, process_vm_writev},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};

use crate::error::{Error, Result};

/// The length of the instruction `syscall`.
const SYSCALL_BYTES: u64 = 2;
const PAGE_BYTES: u64 = 4096;
/// Threads and processes alike, but not those of the worlds on other threads.
const OWN_TRACEES: WaitPidFlag = WaitPidFlag::__WALL.union(WaitPidFlag::__WNOTHREAD);

/// Why a thread has stopped.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stop {
    /// Before a system call that the filter has trapped.
    Call,
    /// After a system call.
    Returned,
    /// Within `clone`, `fork` or `vfork`.
    Created(Pid),
    /// Before the first instruction of a new program.
    Executed,
    Signal(Signal),
    Ended(ExitStatus),
}

/// A stopped thread.
pub(crate) struct Tracee {
    pub(crate) tid: Pid,
    /// The first thread of a process, whose end is reported only after that of all others.
    is_leader: bool,
    /// They take effect when the thread continues.
    pub(crate) registers: user_regs_struct,
    /// Whether the kernel has yet to execute the call at which the thread has stopped.
    is_before_call: bool,
}

impl Tracee {
    /// Starts a program, and stops it before its first instruction.
    pub(crate) fn spawn(mut command: Command) -> Result<Self> {
        let prepare = || {
            personality::set(Persona::ADDR_NO_RANDOMIZE)?;
            // Allows a filter without root.
            prctl::set_no_new_privs()?;
            Ok(ptrace::traceme()?)
        };
        #[allow(unsafe_code, reason = "a closure runs between fork and exec")]
        // SAFETY: it makes three system calls, and neither allocates nor locks.
        let child = unsafe { command.pre_exec(prepare) }.spawn()?;
        let tid = Pid::from_raw(child.id().cast_signed());
        let options = Options::PTRACE_O_EXITKILL
            | Options::PTRACE_O_TRACESECCOMP
            | Options::PTRACE_O_TRACESYSGOOD
            | Options::PTRACE_O_TRACECLONE
            | Options::PTRACE_O_TRACEFORK
            | Options::PTRACE_O_TRACEVFORK
            | Options::PTRACE_O_TRACEEXEC;
        let tracee = Self::adopt(tid, true)?;
        ptrace::setoptions(tid, options)?;
        Ok(tracee)
    }

    /// Waits for the first stop of a new thread.
    pub(crate) fn adopt(tid: Pid, is_leader: bool) -> Result<Self> {
        waitpid(tid, Some(OWN_TRACEES))?;
        Ok(Self { tid, is_leader, registers: ptrace::getregs(tid)?, is_before_call: false })
    }

    /// Runs the thread until its next stop.
    pub(crate) fn resume(&mut self, signal: Option<Signal>) -> Result<Stop> {
        ptrace::setregs(self.tid, self.registers)?;
        ptrace::cont(self.tid, signal)?;
        self.wait(self.is_leader)
    }

    /// Runs the thread until its system call returns, or creates a thread.
    pub(crate) fn resume_call(&mut self) -> Result<Stop> {
        ptrace::setregs(self.tid, self.registers)?;
        ptrace::syscall(self.tid, None)?;
        // Waiting for any thread could swallow the first stop of a new one.
        let creates = [libc::SYS_clone, libc::SYS_fork, libc::SYS_vfork].contains(&self.number());
        self.wait(self.is_leader && !creates)
    }

    /// Has the kernel execute the present call with other arguments, and returns its result.
    pub(crate) fn execute(&mut self, arguments: [u64; 6]) -> Result<i64> {
        let original = self.arguments();
        self.set_arguments(arguments);
        match self.resume_call()? {
            Stop::Returned => {
                // Callers rely on these registers being preserved.
                self.set_arguments(original);
                Ok(self.registers.rax.cast_signed())
            }
            stop => Err(stop.unexpected()),
        }
    }

    /// Makes a system call for the thread, with the instruction `syscall` at `address`.
    pub(crate) fn inject(&mut self, address: u64, number: i64, arguments: [u64; 6]) -> Result<i64> {
        let original = self.registers;
        (self.registers.rip, self.registers.rax) = (address, number.cast_unsigned());
        self.set_arguments(arguments);
        ptrace::setregs(self.tid, self.registers)?;
        ptrace::step(self.tid, None)?;
        self.wait(false)?;
        Ok(std::mem::replace(&mut self.registers, original).rax.cast_signed())
    }

    fn wait(&mut self, reaps_others: bool) -> Result<Stop> {
        let status = loop {
            match waitpid((!reaps_others).then_some(self.tid), Some(OWN_TRACEES)) {
                Ok(status) if status.pid() == Some(self.tid) => break status,
                // All other threads are stopped, so they can only report their end.
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        };
        let stop = match status {
            WaitStatus::Exited(_, code) => return Ok(Stop::Ended(ExitStatus::from_raw(code << 8))),
            WaitStatus::Signaled(_, it, _) => return Ok(Stop::Ended(killed_by(it))),
            WaitStatus::PtraceEvent(_, _, libc::PTRACE_EVENT_SECCOMP) => Stop::Call,
            WaitStatus::PtraceEvent(_, _, libc::PTRACE_EVENT_EXEC) => Stop::Executed,
            WaitStatus::PtraceEvent(..) => {
                let tid = i32::try_from(ptrace::getevent(self.tid)?).map_err(io::Error::other)?;
                Stop::Created(Pid::from_raw(tid))
            }
            WaitStatus::Stopped(_, signal) => Stop::Signal(signal),
            WaitStatus::PtraceSyscall(_) => Stop::Returned,
            WaitStatus::Continued(_) | WaitStatus::StillAlive => return Err(Errno::EINVAL.into()),
        };
        self.registers = ptrace::getregs(self.tid)?;
        self.is_before_call = matches!(stop, Stop::Call);
        Ok(stop)
    }

    /// The number of the present system call.
    pub(crate) const fn number(&self) -> i64 {
        self.registers.orig_rax.cast_signed()
    }

    pub(crate) const fn arguments(&self) -> [u64; 6] {
        let it = &self.registers;
        [it.rdi, it.rsi, it.rdx, it.r10, it.r8, it.r9]
    }

    const fn set_arguments(&mut self, arguments: [u64; 6]) {
        let it = &mut self.registers;
        [it.rdi, it.rsi, it.rdx, it.r10, it.r8, it.r9] = arguments;
    }

    /// Ends the present call with a result. The kernel skips the call, unless it has executed it.
    pub(crate) const fn set_result(&mut self, result: i64) {
        self.registers.rax = result.cast_unsigned();
        if self.is_before_call {
            self.registers.orig_rax = u64::MAX;
        }
    }

    /// Makes the thread repeat the present call, after it has handled its signals.
    pub(crate) const fn restart(&mut self) {
        self.set_result(self.number());
        self.registers.rip -= SYSCALL_BYTES;
    }

    pub(crate) fn read(&self, address: u64, buffer: &mut [u8]) -> nix::Result<()> {
        let len = buffer.len();
        let remote = [RemoteIoVec { base: size(address), len }];
        let read = process_vm_readv(self.tid, &mut [IoSliceMut::new(buffer)], &remote)?;
        if read == len { Ok(()) } else { Err(Errno::EFAULT) }
    }

    pub(crate) fn write(&self, address: u64, bytes: &[u8]) -> nix::Result<()> {
        let remote = [RemoteIoVec { base: size(address), len: bytes.len() }];
        let written = process_vm_writev(self.tid, &[IoSlice::new(bytes)], &remote)?;
        if written == bytes.len() { Ok(()) } else { Err(Errno::EFAULT) }
    }

    pub(crate) fn read_array<const N: usize>(&self, address: u64) -> nix::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read(address, &mut bytes).map(|()| bytes)
    }

    /// Reads a structure whose fields have 64 bits.
    pub(crate) fn read_words<const N: usize>(&self, address: u64) -> nix::Result<[u64; N]> {
        let mut words = [[0; 8]; N];
        self.read(address, words.as_flattened_mut()).map(|()| words.map(u64::from_ne_bytes))
    }

    pub(crate) fn write_words(&self, address: u64, words: &[u64]) -> nix::Result<()> {
        self.write(address, &Vec::from_iter(words.iter().flat_map(|it| it.to_ne_bytes())))
    }

    /// Reads a C string, without its final zero.
    pub(crate) fn read_string(&self, mut address: u64) -> nix::Result<Vec<u8>> {
        let mut string = Vec::new();
        loop {
            // The next page may be unmapped.
            let mut part = vec![0; size((PAGE_BYTES - address % PAGE_BYTES).min(256))];
            self.read(address, &mut part)?;
            if let Some(end) = part.iter().position(|&it| it == 0) {
                string.extend(&part[..end]);
                return Ok(string);
            }
            address += part.len() as u64;
            string.extend(part);
        }
    }

    /// The first addresses that hold a file, or a region such as `[vdso]`.
    pub(crate) fn mapping(&self, name: &str) -> io::Result<Option<Range<u64>>> {
        let maps = fs::read_to_string(format!("/proc/{}/maps", self.tid))?;
        let line = maps.lines().find(|it| it.ends_with(name)).unwrap_or_default();
        let mut bounds = line.split(['-', ' ']).flat_map(|it| u64::from_str_radix(it, 16));
        Ok(bounds.next().zip(bounds.next()).map(|(start, end)| start..end))
    }

    /// Like [`write`](Self::write), but also for code.
    pub(crate) fn patch(&self, address: u64, bytes: &[u8]) -> nix::Result<()> {
        for (address, part) in (size(address)..).step_by(8).zip(bytes.chunks(8)) {
            let address = std::ptr::without_provenance_mut(address);
            let mut word = ptrace::read(self.tid, address)?.to_ne_bytes();
            word[..part.len()].copy_from_slice(part);
            ptrace::write(self.tid, address, i64::from_ne_bytes(word))?;
        }
        Ok(())
    }
}

impl Stop {
    pub(crate) fn unexpected(self) -> Error {
        io::Error::other(format!("a guest has stopped unexpectedly: {self:?}")).into()
    }
}

pub(crate) fn killed_by(signal: Signal) -> ExitStatus {
    ExitStatus::from_raw(signal as i32)
}

/// Waits for the end of a thread whose process is ending, unless that was reported already.
pub(crate) fn reap(tid: Pid) {
    while !matches!(
        waitpid(tid, Some(OWN_TRACEES)),
        Ok(WaitStatus::Exited(..) | WaitStatus::Signaled(..)) | Err(Errno::ECHILD)
    ) {}
}

/// An argument of the type `int`.
#[expect(clippy::cast_possible_truncation, reason = "the upper half is undefined")]
pub(crate) const fn int(argument: u64) -> i32 {
    argument as i32
}

#[expect(clippy::cast_possible_truncation, reason = "the crate is for 64 bits")]
pub(crate) const fn size(value: u64) -> usize {
    value as usize
}
