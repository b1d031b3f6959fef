//! The main loop, which forwards packets between namespaces.

use crate::capture::Capture;
use crate::link::{Fate, HostId, Links};
use crate::packet::{addresses, reset, segment};
use crate::queue::Queue;
use crate::tun::{Namespace, wait_readable};
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Maximum number of packets read from one device before the next device.
const BATCH: usize = 64;
const PACKET_BYTES_MAX: usize = 1 << 16;
/// Maximum sleep of the loop. Bounds the time to stop a [`Switch`].
const WAIT_MAX: Duration = Duration::from_millis(100);

/// Forwards packets between namespaces on its own thread. Dropping it stops the thread.
#[derive(Debug)]
pub struct Switch {
    links: Links,
    capture: Capture,
    namespaces: Arc<Vec<Namespace>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Switch {
    /// Connects namespaces. Their indexes are the hosts' ids.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(namespaces: Vec<Namespace>) -> io::Result<Self> {
        let links = Links::new(namespaces.len());
        let namespaces = Arc::new(namespaces);
        let stop = Arc::new(AtomicBool::new(false));
        let forwarder = Forwarder::new(Arc::clone(&namespaces), links.clone());
        let capture = forwarder.capture.clone();
        let stopping = Arc::clone(&stop);
        let thread = std::thread::Builder::new().name("switch".into());
        let thread = Some(thread.spawn(move || forwarder.run(&stopping))?);
        Ok(Self { links, capture, namespaces, stop, thread })
    }

    /// Returns the links between all hosts.
    #[must_use]
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Returns the recording of delivered packets, which is empty until hosts are watched.
    #[must_use]
    pub fn capture(&self) -> &Capture {
        &self.capture
    }

    /// Returns the namespace of a host.
    #[must_use]
    pub fn namespace(&self, host: HostId) -> &Namespace {
        &self.namespaces[host.0]
    }

    /// Whether the thread is running. It stops early only if a device fails.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // If it has panicked, the message was already printed.
            thread.join().ok();
        }
    }
}

/// The state of the thread.
struct Forwarder {
    namespaces: Arc<Vec<Namespace>>,
    descriptors: Vec<RawFd>,
    hosts: BTreeMap<Ipv4Addr, HostId>,
    links: Links,
    capture: Capture,
    queue: Queue,
    buffer: Vec<u8>,
    rng: StdRng,
}

impl Forwarder {
    fn new(namespaces: Arc<Vec<Namespace>>, links: Links) -> Self {
        Self {
            descriptors: namespaces.iter().map(Namespace::descriptor).collect(),
            hosts: namespaces.iter().map(Namespace::address).zip((0..).map(HostId)).collect(),
            capture: Capture::default(),
            queue: Queue::new(links.hosts()),
            buffer: vec![0; PACKET_BYTES_MAX],
            rng: StdRng::from_os_rng(),
            namespaces,
            links,
        }
    }

    fn run(mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            let max_wait = self.queue.next_due(Instant::now()).unwrap_or(WAIT_MAX).min(WAIT_MAX);
            let Ok(readable) = wait_readable(&self.descriptors, max_wait) else { return };
            for (is_readable, host) in readable.into_iter().zip((0..).map(HostId)) {
                if is_readable && self.receive(host).is_err() {
                    return;
                }
            }
            let now = Instant::now();
            while let Some(due) = self.queue.pop(now) {
                if due.is_reordered {
                    self.links.count_reordered(due.from, due.to);
                }
                self.deliver(due.from, due.to, &due.packet);
            }
        }
    }

    fn receive(&mut self, from: HostId) -> io::Result<()> {
        let mut buffer = std::mem::take(&mut self.buffer);
        for _ in 0..BATCH {
            let Some(length) = self.namespaces[from.0].receive(&mut buffer)? else { break };
            let packet = &buffer[..length];
            // The kernel also sends packets to other destinations, such as multicast groups.
            let to = addresses(packet).and_then(|(_, to)| self.hosts.get(&to).copied());
            let Some(to) = to else { continue };
            if let Some(segment) = segment(packet).filter(|it| self.links.must_reset(from, to, it))
            {
                self.send(to, from, Duration::ZERO, &reset(segment.to, segment.from, segment.ack));
                self.send(from, to, Duration::ZERO, &reset(segment.from, segment.to, segment.seq));
                continue;
            }
            match self.links.apply(from, to, length, &mut self.rng) {
                Fate::Drop => {}
                Fate::Deliver(delay) => self.send(from, to, delay, packet),
                Fate::Duplicate(delay) => {
                    self.send(from, to, delay, packet);
                    self.send(from, to, delay, packet);
                }
                Fate::Reorder(delay) => {
                    if !self.queue.push_unordered(from, to, Instant::now() + delay, packet) {
                        self.links.count_queue_full(from, to);
                    }
                }
            }
        }
        self.buffer = buffer;
        Ok(())
    }

    /// Delivers a packet after a delay, and after the link's previous packets.
    fn send(&mut self, from: HostId, to: HostId, delay: Duration, packet: &[u8]) {
        if delay.is_zero() && !self.queue.has_packets(from, to) {
            self.deliver(from, to, packet);
        } else if !self.queue.push(from, to, Instant::now() + delay, packet) {
            self.links.count_queue_full(from, to);
        }
    }

    fn deliver(&self, from: HostId, to: HostId, packet: &[u8]) {
        self.capture.record(packet);
        if !self.namespaces[to.0].send(packet) {
            self.links.count_queue_full(from, to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Bottleneck, ETHERNET_MTU, unsupported_reason};
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::num::NonZeroU64;

    const HOSTS: [HostId; 2] = [HostId(0), HostId(1)];

    fn connect(switch: &Switch) -> [TcpStream; 2] {
        let [client, server] = HOSTS.map(|host| switch.namespace(host));
        server.enter().unwrap();
        let listener = TcpListener::bind((server.address(), 0)).unwrap();
        client.enter().unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let ends = [stream, listener.accept().unwrap().0];
        ends.iter().for_each(|end| end.set_read_timeout(Some(Duration::from_secs(60))).unwrap());
        ends
    }

    #[test]
    fn real_tcp_notices_a_reset_and_crosses_a_bottleneck_at_its_rate() {
        if unsupported_reason().is_some() {
            return;
        }
        let namespace =
            |host| Namespace::new(Ipv4Addr::new(10, 77, host, 1), ETHERNET_MTU).unwrap();
        let (switch, [from, to]) = (Switch::start([1, 2].map(namespace).into()).unwrap(), HOSTS);
        let ends = connect(&switch);
        switch.links().reset(from, to);
        (&ends[0]).write_all(b"lost").unwrap();
        for mut end in &ends {
            assert_eq!(end.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        }

        let bottleneck = Bottleneck::new(NonZeroU64::new(8_000_000).unwrap(), Duration::ZERO);
        switch.links().set_bottleneck(from, to, Some(bottleneck));
        let ([mut client, mut server], start) = (connect(&switch), Instant::now());
        std::thread::spawn(move || client.write_all(&vec![0; 200_000]));
        assert_eq!(io::copy(&mut server, &mut io::sink()).unwrap(), 200_000);
        assert!(start.elapsed() >= Duration::from_millis(200));
    }
}
