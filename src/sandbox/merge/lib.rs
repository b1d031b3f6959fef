//! The sandbox for merge functions: WebAssembly modules that merge the siblings of a key.
//!
//! ```
//! use tombolo_merge::{Function, Input, Output};
//!
//! let delete = r#"(module (memory (export "memory") 1)
//!   (func (export "alloc") (param i32) (result i32) i32.const 8)
//!   (func (export "merge") (param i32 i32 i32 i32) (result i64) i64.const -2))"#;
//! let input = Input { value: "a".into(), region: "eu".into(), time_ms: 1 };
//! let call = Function::compile(delete.as_bytes())?.call(b"key", &[input.clone(), input]);
//! assert_eq!(call.result, Ok(Output::Delete));
//! # Ok::<(), tombolo_merge::InvalidModule>(())
//! ```
//!
//! Invariants:
//! * A call has a fresh instance without imports, so its result depends only on the module and the
//!   arguments.
//! * The size of a module bounds the time to compile it; fuel and the limits on memory, tables and
//!   the stack bound a call. Both block the calling thread.
//! * A [`MergeError`] quotes neither the key nor a value, nor any number that the function chose.
//!
//! Not here: threads, caches, and when a function runs (`tombolo-service`).

mod abi;
mod error;
mod function;

pub use abi::{Input, Output};
pub use error::{InvalidModule, MergeError};
pub use function::{Call, Function};

/// The largest module.
pub const MODULE_BYTES_MAX: usize = 512 << 10;
/// The largest module in the text format, whose parser can take quadratic time.
pub const TEXT_BYTES_MAX: usize = 64 << 10;
/// The memory of an instance.
pub const MEMORY_BYTES_MAX: usize = 16 << 20;
/// The fuel of a call, including the start function and `alloc`. An instruction takes about one unit.
pub const FUEL_MAX: u64 = 10_000_000;
/// The largest result.
pub const OUTPUT_BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests;
