//! Encrypted files for RocksDB. A file is the header of a [`FileKey`](tombolo_encryption::FileKey), and
//! the content in AES-256-CTR. RocksDB's checksums are part of the content, and detect damage.
//!
//! The C interface of RocksDB cannot define a file system, so `shim.cc` does, and passes the calls through
//! `ffi` to safe code. Only `ffi`, `hints`, `pacing` and `table_writer` are unsafe; each says why. The last two
//! serve plain files too, and are here because they depend on the internals of the bindings.
//!
//! RocksDB's own `EncryptedEnv` is not used. It computes huge sizes for files that are shorter than the
//! header, lets offsets be written twice, writes `LOG` in plain text, and turns the zeros of a torn write
//! into garbage (`manifest`). Nor could it give an open file a new key (`rewrite`).
//!
//! Invariants:
//! * No offset is written twice with one file key: files are only created and appended to.
//! * All users of a file share one `OpenFile`.
//! * Names change only under [`EncryptedFiles::changing_names`].

mod ffi;
mod files;
mod hints;
mod listing;
mod manifest;
mod open_file;
mod pacing;
mod rewrite;
mod table_writer;

pub use crate::{
    ffi::cached_env,
    files::EncryptedFiles,
    listing::ListedFile,
    pacing::{BackgroundIo, before_background_io},
    table_writer::TableWriter,
};

#[cfg(test)]
mod tests;
