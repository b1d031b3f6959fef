//! Ports on 127.0.0.1 that stay this test's, even while their server is down.

use std::{
    cell::RefCell,
    net::{Ipv4Addr, SocketAddr},
};

use tombolo_demo::ports::{MAX_COUNT, Owner};

thread_local! {
    /// `cargo test` runs all tests in one process, each on its own thread. Together they would use up the ports.
    static OWNER: RefCell<Owner> = RefCell::default();
}

/// Returns the first of `count` adjacent ports. They are free again when the calling thread ends.
pub fn free_ports(count: u16) -> SocketAddr {
    let ports = OWNER.with_borrow_mut(|owner| owner.reserve(count)).expect("free ports");
    (Ipv4Addr::LOCALHOST, ports.start).into()
}

/// The address of one port.
pub fn free_address() -> String {
    free_ports(1).to_string()
}

/// An address for `tombolo server --listen`, which also takes the next three ports.
pub fn server_ports() -> SocketAddr {
    free_ports(4)
}

/// The address of a later one of adjacent ports.
pub fn port_after(first: SocketAddr, offset: u16) -> String {
    SocketAddr::new(first.ip(), first.port() + offset).to_string()
}

/// A port for `tombolo demo --base-port`.
pub fn demo_ports() -> u16 {
    free_ports(MAX_COUNT).port()
}
