//! Records the TCP streams that certain hosts receive from others.

use crate::packet::{Segment, segment};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// One direction of a TCP connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapturedStream {
    pub from: SocketAddrV4,
    pub to: SocketAddrV4,
    /// From the first byte, up to the first one that was never delivered.
    pub bytes: Vec<u8>,
}

/// The recorded streams. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct Capture(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Sources and destinations.
    watched: BTreeSet<(Ipv4Addr, Ipv4Addr)>,
    /// The connections between two ports, of which the last one is open.
    flows: BTreeMap<(SocketAddrV4, SocketAddrV4), Vec<Flow>>,
}

#[derive(Debug)]
struct Flow {
    /// The sequence number of the first byte.
    first: u32,
    /// By offset. They may overlap, and arrive in any order.
    payloads: BTreeMap<u32, Vec<u8>>,
}

impl Capture {
    /// Records the connections that are opened from now on, in the direction from one host to another.
    pub fn watch(&self, from: Ipv4Addr, to: Ipv4Addr) {
        self.lock().watched.insert((from, to));
    }

    pub(crate) fn record(&self, packet: &[u8]) {
        let mut state = self.lock();
        let Some(Segment { from, to, seq, is_syn, payload, .. }) = segment(packet) else { return };
        if !state.watched.contains(&(*from.ip(), *to.ip())) {
            return;
        }
        let flows = state.flows.entry((from, to)).or_default();
        let first = seq.wrapping_add(1);
        if is_syn && flows.last().is_none_or(|last| last.first != first) {
            flows.push(Flow { first, payloads: BTreeMap::new() });
        }
        if let Some(flow) = flows.last_mut().filter(|_| !payload.is_empty()) {
            let known = flow.payloads.entry(seq.wrapping_sub(flow.first)).or_default();
            if known.len() < payload.len() {
                *known = payload.to_vec();
            }
        }
    }

    /// Returns all recorded streams.
    #[must_use]
    pub fn streams(&self) -> Vec<CapturedStream> {
        let mut streams = Vec::new();
        for (&(from, to), flows) in &self.lock().flows {
            streams.extend(flows.iter().map(|it| CapturedStream { from, to, bytes: it.joined() }));
        }
        streams
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Flow {
    fn joined(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (&offset, payload) in &self.payloads {
            let Some(known) = bytes.len().checked_sub(offset as usize) else { break };
            bytes.extend(payload.get(known..).unwrap_or_default());
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(host: u8, seq: u32, is_syn: bool, payload: &[u8]) -> Vec<u8> {
        let mut packet = vec![0; 40];
        (packet[0], packet[9], packet[15], packet[19]) = (0x45, 6, host, 2);
        packet[24..28].copy_from_slice(&seq.to_be_bytes());
        (packet[32], packet[33]) = (0x50, if is_syn { 2 } else { 0 });
        [&packet, payload].concat()
    }

    #[test]
    fn reordered_and_repeated_segments_give_the_stream() {
        let capture = Capture::default();
        capture.watch(Ipv4Addr::new(0, 0, 0, 1), Ipv4Addr::new(0, 0, 0, 2));
        for host in [1, 3] {
            capture.record(&packet(host, u32::MAX - 2, true, b""));
            for (seq, payload) in [(1, "def"), (u32::MAX - 1, "abc"), (0, "cde"), (9, "lost")] {
                capture.record(&packet(host, seq, false, payload.as_bytes()));
            }
        }
        let streams: Vec<_> = capture.streams().into_iter().map(|it| it.bytes).collect();
        assert_eq!(streams, [b"abcdef"]);
    }
}
