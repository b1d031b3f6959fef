//! Fuzzing of the decoders whose input comes from clients, other nodes and other regions.
//!
//! A target is a function that accepts any bytes. `scripts/fuzz` runs one with inputs that reach
//! ever more code. `corpus/` has a few inputs for each target, and `replay.rs` runs them in every
//! test run, so that no fixed bug returns.
//!
//! Every target checks:
//! * No input causes a panic.
//! * A decoded value is encoded to bytes that decode to the same value.
//! * An input uses memory in proportion to its length, whatever lengths it claims to contain.
//!
//! Not here: protobuf messages themselves, which `prost` decodes, and files on disk.

mod data;
mod memory;
mod message;
mod name;
mod token;

use std::fmt::Debug;

use bytes::Bytes;

/// Checks what happens with an input. Returns whether it is valid.
pub type Target = fn(Bytes) -> bool;

/// All targets, by name.
pub const TARGETS: [(&str, Target); 9] = [
    ("token", token::decode),
    ("token-set", token::merge),
    ("command", data::command),
    ("execute", data::execute),
    ("change", data::change),
    ("record", data::record),
    ("link", message::link),
    ("raft", message::raft),
    ("name", name::principal),
];

/// Memory that an input may use: for each of its bytes, and in addition to that. The shortest
/// encoded values have one byte, and the largest decoded ones some hundred.
const MEMORY_PER_BYTE: usize = 512;
const MEMORY_BASE: usize = 64 << 10;

/// Runs a target with one input. Returns whether the input is valid.
///
/// # Panics
/// If the target finds a bug.
pub fn run(target: Target, input: &[u8]) -> bool {
    let input = Bytes::copy_from_slice(input);
    let length = input.len();
    let (is_valid, used) = memory::peak_of(|| target(input));
    let limit = MEMORY_BASE + length * MEMORY_PER_BYTE;
    assert!(used <= limit, "an input of {length} bytes uses {used} bytes of memory");
    is_valid
}

/// Splits an input into its first byte, which selects a format, and the rest.
fn split_selector(input: Bytes) -> Option<(u8, Bytes)> {
    Some((*input.first()?, input.slice(1..)))
}

/// Decodes `input`. If that succeeds, checks that the value is the same after encoding and decoding
/// it again, and returns it.
fn round_trip<T: PartialEq + Debug, E: PartialEq + Debug>(
    input: &Bytes,
    decode: impl Fn(&Bytes) -> Result<T, E>,
    encode: impl Fn(&T) -> Bytes,
) -> Option<T> {
    let value = decode(input).ok()?;
    assert_eq!(decode(&encode(&value)).as_ref(), Ok(&value), "decoded from its own encoding");
    Some(value)
}
