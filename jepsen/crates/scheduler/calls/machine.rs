//! What guests learn about their machine: the time, random bytes, and its size.

use rand::RngCore;
use syscalls::Sysno;

use super::{Call, DONE, Outcome, returning};
use crate::{clock::is_wall_clock, tracee::size};

const MEMORY_BYTES: u64 = 16 << 30;
/// Two processors.
const PROCESSOR_MASK: u64 = 0b11;
/// As in Linux.
const RANDOM_BYTES_MAX: u64 = 32 << 20;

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
