//! A simulated network for real processes: network namespaces with TUN devices, and a switch
//! between them.
//!
//! Each process runs in a network namespace whose only connection is a TUN device. This process
//! forwards the IP packets between all devices. So it can apply faults to each directed link, from
//! the next packet on, and count the affected packets.
//!
//! Invariants:
//! * Packets are only forwarded between the namespaces of one [`Switch`].
//! * Namespaces have no names. They and their devices disappear when this process and those inside
//!   have ended, even after SIGKILL.
//! * A link does not reorder packets unless requested.
//! * The queue is bounded. When it is full, packets are dropped and counted.
//!
//! Modules: `link` (network conditions and counters), `bottleneck` (rates), `packet` (parsing, and resets),
//! `queue` (packets in flight), `capture` (recorded streams),
//! `tun` (namespaces and devices, with all system calls), `switch` (the main loop).
//!
//! Not here: the choice of faults (the harness).

mod bottleneck;
mod capture;
mod link;
mod packet;
mod queue;
mod switch;
mod tun;

pub use bottleneck::Bottleneck;
pub use capture::{Capture, CapturedStream};
pub use link::{Counters, HostId, Impairment, Links};
pub use switch::Switch;
pub use tun::{ETHERNET_MTU, LARGE_MTU, Namespace, enter_path, unsupported_reason};
