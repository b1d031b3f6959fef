//! What tests share: clusters, ports, waits, and running the program.
//!
//! Every function panics if it cannot do its job. None returns a default that a test could take for
//! a result.

mod calls;
mod certificates;
mod cluster;
mod damage;
pub mod demo;
mod encryption;
pub mod fake;
mod fill;
mod home;
pub mod log;
pub mod markdown;
mod pauses;
mod placement;
mod ports;
mod program;
mod random;
pub mod roots;
pub mod sample;
mod scrape;
mod server;
mod size;
mod small_disk;
mod split;
mod trimming;
mod wait;
pub mod world;
mod writing;

pub use calls::*;
pub use certificates::*;
pub use cluster::*;
pub use damage::*;
pub use encryption::*;
pub use fill::*;
pub use home::*;
pub use placement::*;
pub use ports::*;
pub use program::*;
pub use random::*;
pub use scrape::*;
pub use server::*;
pub use size::*;
pub use small_disk::*;
pub use split::*;
pub use tombolo_guest::is_virtual;
pub use trimming::*;
pub use wait::*;
pub use writing::*;
