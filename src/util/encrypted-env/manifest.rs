//! Zeros at the end of a manifest.
//!
//! After a power failure, a file can have its new size, and zeros in place of the last write. RocksDB skips
//! zeros where a record should begin, but decrypted zeros would look like damage. They cannot simply be cut
//! off, because one complete record in 256 ends with a zero on disk. So this follows the records.
//!
//! ```text
//! checksum u32 | length u16 | type u8 | data
//! ```

use tombolo_encryption::StreamCipher;

/// Each block starts with a record, and no record crosses its end.
pub(crate) const BLOCK_BYTES: usize = 32 << 10;
const CHECKSUM_BYTES: usize = 4;
const RECORD_HEADER_BYTES: usize = 7;

/// Decrypts the block at `offset`, except for zeros in place of its last records.
pub(crate) fn decrypt_block(cipher: &StreamCipher, offset: u64, block: &mut [u8]) {
    let zeros = block.iter().rev().take_while(|&&byte| byte == 0).count();
    cipher.apply(offset, block);
    // More do not occur by chance, and RocksDB ignores an incomplete header.
    if zeros < RECORD_HEADER_BYTES {
        return;
    }
    let mut start = 0;
    while let Some(&[.., low, high, _]) = block.get(start..start + RECORD_HEADER_BYTES) {
        if block.len() - zeros <= start + CHECKSUM_BYTES {
            return block[start..].fill(0);
        }
        start += RECORD_HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
    }
}
