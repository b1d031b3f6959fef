//! How arguments and results cross the border of the sandbox.
//!
//! A module exports `memory` and two functions:
//!
//! ```text
//! alloc(bytes: i32) -> i32
//! merge(key: i32, key_len: i32, values: i32, count: i32) -> i64
//! ```
//!
//! The host calls `alloc` once, and copies all arguments to the address that it returns; 0 means that
//! there is no room. `values` is an array, aligned to 8 bytes, of little-endian structures:
//!
//! ```text
//! data: u32, len: u32, region: u32, region_len: u32, time_ms: u64
//! ```
//!
//! `merge` returns `address << 32 | length` of the merged value, [`DECLINE`] or [`DELETE`]. Stored
//! modules rely on all of this, so it never changes.

use bytes::Bytes;

use crate::{OUTPUT_BYTES_MAX, error::MergeError};

/// The function cannot merge the values.
const DECLINE: i64 = -1;
/// The key is to be deleted.
const DELETE: i64 = -2;
const ENTRY_BYTES: usize = 24;
const ALIGNMENT: usize = 8;

/// One of the concurrent values of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Input {
    pub value: Bytes,
    /// The name of the region that wrote it.
    pub region: String,
    /// When it was written, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// What a function makes of a conflict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    Value(Bytes),
    Delete,
}

/// The parameters of `merge`.
pub(crate) type Parameters = (u32, u32, u32, u32);

/// The argument of `alloc`.
pub(crate) fn room_for(key: &[u8], inputs: &[Input]) -> usize {
    let bytes = inputs.iter().map(|it| ENTRY_BYTES + it.value.len() + it.region.len());
    ALIGNMENT - 1 + key.len() + bytes.sum::<usize>()
}

/// Copies the arguments to `address`; `None` if they do not fit there.
pub(crate) fn write(
    memory: &mut [u8],
    address: u32,
    key: &[u8],
    inputs: &[Input],
) -> Option<Parameters> {
    let start = usize::try_from(address).ok().filter(|&it| it > 0)?;
    if memory.len() < start.checked_add(room_for(key, inputs))? {
        return None;
    }
    let table = start.next_multiple_of(ALIGNMENT);
    let mut next = table + inputs.len() * ENTRY_BYTES;
    let mut append = |bytes: &[u8]| {
        let place = [u32::try_from(next).ok()?, u32::try_from(bytes.len()).ok()?];
        memory[next..next + bytes.len()].copy_from_slice(bytes);
        next += bytes.len();
        Some(place)
    };
    let [key, key_len] = append(key)?;
    let mut entries = Vec::with_capacity(inputs.len() * ENTRY_BYTES);
    for input in inputs {
        let places = [append(&input.value)?, append(input.region.as_bytes())?];
        entries.extend(places.into_iter().flatten().flat_map(u32::to_le_bytes));
        entries.extend(input.time_ms.to_le_bytes());
    }
    memory[table..table + entries.len()].copy_from_slice(&entries);
    Some((key, key_len, u32::try_from(table).ok()?, u32::try_from(inputs.len()).ok()?))
}

/// Decodes what `merge` has returned.
pub(crate) fn read(memory: &[u8], returned: i64) -> Result<Output, MergeError> {
    let bits = match returned {
        DECLINE => return Err(MergeError::Declined),
        DELETE => return Ok(Output::Delete),
        _ => returned.cast_unsigned(),
    };
    let half = |bits: u64| usize::try_from(bits & u64::from(u32::MAX)).unwrap_or(usize::MAX);
    let (address, length) = (half(bits >> 32), half(bits));
    let value = memory.get(address..).and_then(|rest| rest.get(..length));
    match value.ok_or(MergeError::ResultOutOfBounds)? {
        value if OUTPUT_BYTES_MAX < value.len() => Err(MergeError::ResultTooLarge),
        value => Ok(Output::Value(Bytes::copy_from_slice(value))),
    }
}
