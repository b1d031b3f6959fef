//! What guests learn about their machine: the time, random bytes, its size, and the order of files.

use std::mem::offset_of;

use rand::RngCore;
use syscalls::Sysno;
use xxhash_rust::xxh3::xxh3_64;

use super::{Call, DONE, Outcome, Step, returning};
use crate::{clock::is_wall_clock, tracee::size};

const MEMORY_BYTES: u64 = 16 << 30;
const HOST_NAME: &[u8] = b"virtual\0";
/// Two processors.
const PROCESSOR_MASK: u64 = 0b11;
/// As in Linux.
const RANDOM_BYTES_MAX: u64 = 32 << 20;
/// Where this device exists, AWS-LC takes its entropy from `getrandom`, and not from the jitter of the CPU.
const GENERATION_DEVICE: &str = "/dev/sysgenid";
/// The part of the stack below its pointer that a function may use.
const RED_ZONE_BYTES: u64 = 128;
/// Far from the heap, and from the addresses that the kernel chooses.
const STACKS_START: u64 = 1 << 45;
const STACK_SLOT_BYTES: u64 = 64 << 20;
/// The offsets of `d_reclen` and `d_name` in a `linux_dirent64`.
const ENTRY_LENGTH_AT: usize = 16;
const ENTRY_NAME_AT: usize = 19;

pub(super) fn read_clock(call: &mut Call<'_>) -> Outcome {
    let ([first, second, ..], wall) = (call.arguments, call.wall_clock());
    let (address, words, result) = match call.name() {
        Some(Sysno::time) => (first, vec![wall.as_secs()], wall.as_secs()),
        Some(Sysno::gettimeofday) => (first, vec![wall.as_secs(), wall.subsec_micros().into()], 0),
        _ => {
            let time = if is_wall_clock(first) { wall } else { call.world.now };
            (second, vec![time.as_secs(), time.subsec_nanos().into()], 0)
        }
    };
    if address != 0 {
        call.tracee().write_words(address, &words)?;
    }
    returning(result)
}

pub(super) fn random(call: &mut Call<'_>, buffer: u64, length: u64) -> Outcome {
    let mut bytes = vec![0; size(length.min(RANDOM_BYTES_MAX))];
    call.process().entropy.fill_bytes(&mut bytes);
    call.tracee().write(buffer, &bytes)?;
    returning(bytes.len() as u64)
}

/// Maps a stack at the end of the next slot. The kernel's choice would depend on the program's other memory, and so
/// on its paths and variables. RocksDB seeds each thread's random numbers with the thread's address.
pub(super) fn place_stack(call: &mut Call<'_>) -> Outcome {
    let mut arguments @ [address, length, ..] = call.arguments;
    if address == 0 && length <= STACK_SLOT_BYTES {
        call.world.stacks += 1;
        arguments[0] = STACKS_START + call.world.stacks * STACK_SLOT_BYTES - length;
    }
    returning(call.execute_with(arguments)?)
}

/// The loader makes this call when it has mapped a program's libraries, and before any of them runs.
pub(super) fn prepare_libraries(call: &mut Call<'_>) -> Outcome {
    if let Some(device) = &call.world.random_device {
        device.patch(call.tracee())?;
    }
    Ok(Step::Continue)
}

/// Describes the same idle machine everywhere.
pub(super) fn describe(call: &mut Call<'_>) -> Outcome {
    let ([first, second, third, ..], tracee) = (call.arguments, call.tracee());
    match call.name() {
        Some(Sysno::sched_getaffinity) => {
            tracee.write_words(third, &[PROCESSOR_MASK])?;
            return returning(8);
        }
        // The kernel's form of the nice value 0.
        Some(Sysno::getpriority) => return returning(20),
        Some(Sysno::uname) => {
            call.execute()?;
            call.tracee().write(first + offset_of!(libc::utsname, nodename) as u64, HOST_NAME)?;
        }
        Some(Sysno::getrusage) => tracee.write(second, &[0; size_of::<libc::rusage>()])?,
        _ => {
            let mut info = [0; 14];
            // `totalram`, `freeram` and `mem_unit`.
            (info[4], info[5], info[13]) = (MEMORY_BYTES, MEMORY_BYTES, 1);
            tracee.write_words(first, &info)?;
        }
    }
    DONE
}

/// Executes `stat` or `open`, with zeros in place of [`GENERATION_DEVICE`].
pub(super) fn find_file(call: &mut Call<'_>) -> Outcome {
    if !call.given_path(0).is_ok_and(|it| it.as_os_str() == GENERATION_DEVICE) {
        return Ok(Step::Continue);
    }
    let (mut arguments, zeros) = (call.arguments, b"/dev/zero\0");
    let address = call.tracee().registers.rsp - RED_ZONE_BYTES - zeros.len() as u64;
    call.tracee().write(address, zeros)?;
    arguments[usize::from(!call.is(Sysno::stat) && !call.is(Sysno::open))] = address;
    returning(call.execute_with(arguments)?)
}

/// Orders the entries of a directory alike on every file system, and not by name.
pub(super) fn list(call: &mut Call<'_>) -> Outcome {
    let mut bytes = vec![0; size(call.execute()?)];
    call.tracee().read(call.arguments[1], &mut bytes)?;
    let (mut entries, mut rest) = (Vec::new(), &bytes[..]);
    while let Some(&[low, high]) = rest.get(ENTRY_LENGTH_AT..ENTRY_LENGTH_AT + 2) {
        let entry;
        (entry, rest) = rest.split_at(u16::from_le_bytes([low, high]).into());
        entries.push(entry);
    }
    entries.sort_by_key(|it| it[ENTRY_NAME_AT..].split(|&byte| byte == 0).next().map(xxh3_64));
    call.tracee().write(call.arguments[1], &entries.concat())?;
    returning(bytes.len() as u64)
}
