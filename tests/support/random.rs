//! Random inputs that are the same in every run.

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};

/// The same bytes for the same seed. They cannot be compressed.
pub fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// The seed of a random test: `TOMBOLO_SEED`, or a fixed one.
pub fn seed() -> u64 {
    std::env::var("TOMBOLO_SEED").map_or(1, |text| text.parse().expect("TOMBOLO_SEED is a number"))
}
