//! Each main promise of the product, on real nodes. Every commit waits for these tests, so their variants belong in
//! the second tier.

mod crashes;
mod partitions;
mod regions;
mod repairs;
mod restores;
mod splits;
mod writes;
