//! The seccomp filter, which stops a thread at every system call but the harmless ones.

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, BPF_W};
use nix::errno::Errno;
use syscalls::Sysno::{self, *};

use crate::{
    error::{Error, Result},
    tracee::Tracee,
};

/// Calls that neither wait for another thread, nor change a disk's data, nor depend on the real time.
/// Some uses of `fcntl` and `ioctl` wait, and the watchdog reports those.
#[rustfmt::skip]
const HARMLESS: &[Sysno] = &[
    // Memory
    brk, madvise, membarrier, mlock, mprotect, mremap, munlock, munmap,
    // The own process
    exit_group, getegid, geteuid, getgid, getgroups, getpgrp, getresgid, getresuid,
    getrlimit, getuid, prlimit64, rt_sigaction, rt_sigprocmask, rt_sigreturn, set_robust_list,
    set_tid_address, setrlimit, setsid, sigaltstack, umask,
    // Descriptors
    close, close_range, dup, dup2, dup3, epoll_create1, epoll_ctl, eventfd2, fcntl, ioctl, listen,
    lseek, memfd_create, pipe, pipe2, shutdown, socketpair,
    // Metadata of files
    access, chdir, chmod, faccessat, faccessat2, fadvise64, fchdir, fchmod, fchmodat, fchown,
    fchownat, fstat, getcwd, lstat, readahead, readlinkat, statx, utimensat,
];
/// Its offset in a `seccomp_data`.
const FOURTH_ARGUMENT_AT: u32 = 40;

/// Installs the filter in a new program, with the instruction `syscall` at `gate`. Children inherit it.
///
/// Before the program starts, a filter would also trap the report of a failed `exec`.
pub(crate) fn install(tracee: &mut Tracee, gate: u64) -> Result<()> {
    // The word of a `sock_filter`. A failed comparison skips instructions.
    let instruction = |code: u32, skip: u64, operand: u32| {
        u64::from(code) | skip << 24 | u64::from(operand) << 32
    };
    let mut program = vec![instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0)];
    for call in HARMLESS {
        program.push(instruction(BPF_JMP | BPF_JEQ | BPF_K, 1, call.id().cast_unsigned()));
        program.push(instruction(BPF_RET | BPF_K, 0, libc::SECCOMP_RET_ALLOW));
    }
    // `mmap` is harmless, too, unless it makes a stack.
    program.extend([
        instruction(BPF_JMP | BPF_JEQ | BPF_K, 2, mmap.id().cast_unsigned()),
        instruction(BPF_LD | BPF_W | BPF_ABS, 0, FOURTH_ARGUMENT_AT),
        instruction(BPF_JMP | BPF_JSET | BPF_K, 1, libc::MAP_STACK.cast_unsigned()),
        instruction(BPF_RET | BPF_K, 0, libc::SECCOMP_RET_TRACE),
        instruction(BPF_RET | BPF_K, 0, libc::SECCOMP_RET_ALLOW),
    ]);

    // A `sock_fprog` and its program, on the unused part of the stack.
    let length = program.len() as u64;
    let header = tracee.registers.rsp - 8 * (length + 2);
    tracee.write_words(header, &[&[length, header + 16], &program[..]].concat())?;
    let arguments = [libc::SECCOMP_SET_MODE_FILTER.into(), 0, header, 0, 0, 0];
    match tracee.inject(gate, libc::SYS_seccomp, arguments)? {
        0 => Ok(()),
        error => {
            let errno = Errno::from_raw(crate::tracee::int(error.unsigned_abs()));
            Err(Error::Unavailable(format!("seccomp fails with {errno}")))
        }
    }
}
