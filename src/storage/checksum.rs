//! CRC-32C for RocksDB, with the processor's instructions if it has them.
//!
//! RocksDB checksums every blob, and chooses its instructions when it is compiled. A program with the
//! fast ones would crash on old processors, and in virtual machines that hide them. So the program's
//! `build.rs` makes the linker replace `rocksdb::crc32c::Extend` by a function that chooses at run time.
//! Programs that are linked without this get the same checksums, more slowly.

#![allow(unsafe_code, reason = "C++ calls this function")]

/// Returns the checksum of the bytes whose checksum is `crc`, followed by `data`.
///
/// # Safety
/// `data` points to `len` bytes, unless `len` is 0.
#[unsafe(export_name = "__wrap__ZN7rocksdb6crc32c6ExtendEjPKcm")]
unsafe extern "C" fn extend(crc: u32, data: *const u8, len: usize) -> u32 {
    if len == 0 {
        return crc;
    }
    // SAFETY: the caller guarantees it.
    crc32c::crc32c_append(crc, unsafe { std::slice::from_raw_parts(data, len) })
}

#[cfg(test)]
mod tests {
    unsafe extern "C" {
        /// The tests do not link if RocksDB renames it.
        #[link_name = "_ZN7rocksdb6crc32c6ExtendEjPKcm"]
        fn original(crc: u32, data: *const u8, len: usize) -> u32;
    }

    #[test]
    fn the_checksums_are_those_of_rocksdb_at_every_length_and_alignment() {
        let bytes: Vec<u8> = (0..20_000u32).flat_map(|it| (it * 7919).to_le_bytes()).collect();
        let mut crc = 0;
        for (index, len) in (0..1100).chain([4096, 24_576, 70_001]).enumerate() {
            let data = bytes[index % 9..][..len].as_ptr();
            // SAFETY: the slice has `len` bytes.
            let (ours, theirs) =
                unsafe { (super::extend(crc, data, len), original(crc, data, len)) };
            assert_eq!(ours, theirs, "{len} bytes");
            crc = ours;
        }
    }
}
