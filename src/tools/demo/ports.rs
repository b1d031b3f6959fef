//! Ports on 127.0.0.1 for drills, tests and benchmarks, several of which may run at once.
//!
//! A port that the kernel has chosen can be taken by another program while its server restarts. So
//! ports come in blocks of 100, and whoever listens on the first port of a block owns the other 99.
//! That lock ends with its process, however the process ends. `scripts/lib/with-ports` takes the
//! same lock.

use std::{
    io,
    net::{Ipv4Addr, TcpListener},
    ops::Range,
    sync::{Mutex, PoisonError},
};

/// Above the default ports of a demo, and below those of outgoing connections.
const PORTS: Range<u16> = 23_000..32_000;
const BLOCK: u16 = 100;
/// The most adjacent ports that can be reserved.
pub const MAX_COUNT: u16 = BLOCK - 1;

static OWNED: Mutex<Owner> = Mutex::new(Owner::new());

/// Returns `count` adjacent ports that are free, and that nobody else reserves until this process ends.
///
/// # Errors
/// If `count` exceeds [`MAX_COUNT`], or all blocks are taken.
pub fn reserve(count: u16) -> io::Result<Range<u16>> {
    OWNED.lock().unwrap_or_else(PoisonError::into_inner).reserve(count)
}

/// Holds its ports until it is dropped.
#[derive(Default)]
pub struct Owner {
    locks: Vec<TcpListener>,
    /// What is left of the last block.
    unused: Range<u16>,
}

impl Owner {
    const fn new() -> Self {
        Self { locks: Vec::new(), unused: 0..0 }
    }

    /// As [`reserve`], for the life of this owner.
    pub fn reserve(&mut self, count: u16) -> io::Result<Range<u16>> {
        if count > MAX_COUNT {
            let problem = format!("{count} adjacent ports are needed; the limit is {MAX_COUNT}");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        if self.unused.len() < usize::from(count) {
            self.take_block()?;
        }
        let first = self.unused.start;
        self.unused.start += count;
        Ok(first..first + count)
    }

    fn take_block(&mut self) -> io::Result<()> {
        let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
        // Each process begins elsewhere, so that a block is rarely reused while a client of its last
        // owner is still ending.
        let blocks = PORTS.step_by(BLOCK.into());
        let count = blocks.len();
        for first in blocks.cycle().skip(std::process::id() as usize % count).take(count) {
            let ports = first + 1..first + BLOCK;
            let Some(lock) = bind(first) else { continue };
            // Programs that do not know the lock may listen here, too.
            if ports.clone().all(|port| bind(port).is_some()) {
                self.locks.push(lock);
                self.unused = ports;
                return Ok(());
            }
        }
        let problem = format!("no free ports between {} and {}", PORTS.start, PORTS.end);
        Err(io::Error::new(io::ErrorKind::AddrInUse, problem))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_port_is_reserved_twice() {
        let (mut owners, mut seen) = ([Owner::new(), Owner::new()], BTreeSet::new());
        for (turn, count) in [4, 4, 60, 99, 60, 1].into_iter().enumerate() {
            let ports = owners[turn % 2].reserve(count).unwrap();
            assert_eq!(ports.len(), usize::from(count));
            for port in ports {
                assert!(port % BLOCK != 0 && seen.insert(port), "{port}");
            }
        }
        assert!(owners[0].reserve(100).unwrap_err().to_string().contains("the limit is 99"));
    }

    #[test]
    fn a_block_with_a_port_in_use_is_skipped() {
        let mut first = Owner::new();
        let port = first.reserve(1).unwrap().start;
        let _stranger = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        drop(first);
        assert!(!Owner::new().reserve(MAX_COUNT).unwrap().contains(&port));
    }
}
