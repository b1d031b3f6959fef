//! Ports on 127.0.0.1 that stay this process's, even while their server is down.

use std::net::{Ipv4Addr, SocketAddr};

/// Returns the first of `count` adjacent ports.
pub fn free_ports(count: u16) -> SocketAddr {
    let ports = tombolo_demo::ports::reserve(count).expect("free ports");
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
    free_ports(tombolo_demo::ports::MAX_COUNT).port()
}
