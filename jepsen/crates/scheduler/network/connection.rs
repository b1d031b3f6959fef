//! One connection: the packets on their way in each direction.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr},
    os::unix::net::UnixStream,
    time::Duration,
};

use nix::sys::socket::{setsockopt, sockopt};
use tombolo_guest::Host;

use super::Links;

/// The bytes that may be on their way in one direction.
const WINDOW_BYTES: usize = 1 << 20;
pub(super) const PACKET_BYTES_MAX: usize = 64 << 10;
/// At a bottleneck, a packet takes a hundredth of a second, but may always have this size.
const SEGMENT_BYTES: usize = 1448;
/// Linux doubles this, and calls a Unix socket writable while it has used at most a quarter of that.
const SEND_BUFFER_BYTES: usize = 96 << 10;
/// These bytes keep a client's socket from being writable while it connects.
static FILLER: [u8; SEND_BUFFER_BYTES / 2 + 1] = [0; _];

enum Packet {
    Open,
    Accepted,
    Data(Vec<u8>),
    Finish,
    Reset,
}

pub(super) struct Connection {
    id: u64,
    /// The client and the server.
    ends: [End; 2],
}

struct End {
    host: Host,
    address: SocketAddr,
    /// The peer of the guest's socket. `None` if the host knows no such connection.
    socket: Option<UnixStream>,
    /// Whether the guest may still send.
    is_sending: bool,
    /// What it has sent, with the time of arrival.
    packets: VecDeque<(Duration, Packet)>,
    packet_bytes: usize,
    /// When its last packet fits into the queue of a bottleneck. The next one waits until then.
    queued_at: Duration,
}

/// One direction of a connection, at one moment.
struct Flow<'a> {
    from: &'a mut End,
    to: &'a mut End,
    now: Duration,
    links: &'a mut Links,
}

impl Connection {
    pub(super) fn open(
        id: u64,
        ends: [(Host, SocketAddr); 2],
        mut guest: &File,
        socket: UnixStream,
        now: Duration,
        links: &mut Links,
    ) -> io::Result<Self> {
        setsockopt(guest, sockopt::SndBuf, &SEND_BUFFER_BYTES)?;
        guest.write_all(&FILLER)?;
        let mut ends = ends.map(|(host, address)| {
            let (packets, packet_bytes, queued_at) = Default::default();
            End { host, address, socket: None, is_sending: false, packets, packet_bytes, queued_at }
        });
        let [from, to] = &mut ends;
        from.socket = Some(socket);
        Flow { from, to, now, links }.send(Packet::Open);
        Ok(Self { id, ends })
    }

    pub(super) fn advance(&mut self, now: Duration, links: &mut Links) -> io::Result<()> {
        let [client, server] = &mut self.ends;
        Flow { from: client, to: server, now, links }.deliver(self.id)?;
        Flow { from: server, to: client, now, links }.deliver(self.id)?;
        Flow { from: client, to: server, now, links }.collect(WINDOW_BYTES);
        Flow { from: server, to: client, now, links }.collect(WINDOW_BYTES);
        Ok(())
    }

    /// When the first packet of each direction is due, and when the next one may be sent.
    pub(super) fn arrivals(&self) -> impl Iterator<Item = Duration> {
        let due = self.ends.iter().filter_map(|it| it.packets.front()).map(|&(time, _)| time);
        due.chain(self.ends.iter().map(|it| it.queued_at))
    }

    pub(super) fn hosts(&self) -> [Host; 2] {
        self.ends.each_ref().map(|it| it.host)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ends.iter().all(|it| !it.is_sending && it.packets.is_empty())
    }

    /// Whether it is between this host and another one.
    pub(super) fn leaves(&self, host: Host) -> bool {
        self.ends.iter().filter(|it| it.host == host).count() == 1
    }

    pub(super) fn forget_at(&mut self, host: Host) {
        self.ends.iter_mut().filter(|it| it.host == host).for_each(End::close);
    }
}

impl End {
    fn close(&mut self) {
        (self.socket, self.is_sending, self.packet_bytes) = (None, false, 0);
        self.packets.clear();
    }
}

impl Flow<'_> {
    const fn reversed(&mut self) -> Flow<'_> {
        Flow { from: self.to, to: self.from, now: self.now, links: self.links }
    }

    fn send(&mut self, packet: Packet) {
        let mut sent_at = self.now;
        if let Some(bottleneck) = self.links.bottleneck(self.from.host, self.to.host) {
            let bytes = if let Packet::Data(data) = &packet { data.len() } else { 0 };
            sent_at = self.links.enqueue(bottleneck, bytes, self.now);
            self.from.queued_at = sent_at.saturating_sub(bottleneck.queue);
        }
        // A later packet waits for the earlier ones. A delay of zero would be missed by `arrivals`.
        let delay = self.links.send(self.from.host, self.to.host);
        self.from.packets.push_back((sent_at + delay.max(Duration::from_nanos(1)), packet));
    }

    /// The largest size of the next packet; `None` if it must wait for a bottleneck.
    fn room(&mut self) -> Option<usize> {
        let (from, to) = (self.from.host, self.to.host);
        let Some(bottleneck) = self.links.bottleneck(from, to) else {
            return Some(PACKET_BYTES_MAX);
        };
        // The packets that a cut holds back arrive all at once, so they must be few.
        let is_held = !self.from.packets.is_empty() && !self.links.is_open(from, to);
        let bytes = usize::try_from(bottleneck.bits_per_second.get() / 800).unwrap_or(usize::MAX);
        (self.from.queued_at <= self.now && !is_held)
            .then(|| bytes.clamp(SEGMENT_BYTES, PACKET_BYTES_MAX))
    }

    /// Takes what the guest has written, until `window` bytes are on their way.
    fn collect(&mut self, window: usize) {
        while self.from.is_sending
            && self.from.packet_bytes < window
            && let Some(room) = self.room()
        {
            let Some(mut socket) = self.from.socket.as_ref() else { return };
            let buffer = &mut self.links.buffer[..room];
            let packet = match socket.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // It has closed the socket with unread data.
                Err(_) => Packet::Reset,
                Ok(0) => Packet::Finish,
                Ok(length) => {
                    self.from.packet_bytes += length;
                    Packet::Data(buffer[..length].to_vec())
                }
            };
            self.from.is_sending = matches!(packet, Packet::Data(_));
            self.send(packet);
        }
    }

    fn deliver(&mut self, id: u64) -> io::Result<()> {
        while self.links.is_open(self.from.host, self.to.host)
            && let Some((time, packet)) = self.from.packets.pop_front_if(|it| it.0 <= self.now)
        {
            match (packet, self.to.socket.as_ref()) {
                (Packet::Open, _) => {
                    self.to.socket = self.links.dial(id, self.from.address, self.to.address)?;
                    self.to.is_sending = self.to.socket.is_some();
                    let answer = if self.to.is_sending { Packet::Accepted } else { Packet::Reset };
                    self.reversed().send(answer);
                }
                (Packet::Accepted, Some(mut socket)) => {
                    socket.read_exact(&mut self.links.buffer[..FILLER.len()])?;
                    self.to.is_sending = true;
                }
                (Packet::Data(mut data), Some(mut socket)) => {
                    let written = match socket.write(&data) {
                        Ok(written) => written,
                        Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
                        // The guest has closed its socket. What it has sent before still arrives,
                        // unless that waits for a bottleneck.
                        Err(_) => {
                            self.reversed().collect(usize::MAX);
                            self.reversed().send(Packet::Reset);
                            data.len()
                        }
                    };
                    self.links.deliver(self.from.host, self.to.host, id, &data[..written])?;
                    self.from.packet_bytes -= written;
                    if written < data.len() {
                        self.from.packets.push_front((time, Packet::Data(data.split_off(written))));
                        break;
                    }
                }
                (Packet::Finish, Some(socket)) => socket.shutdown(Shutdown::Write)?,
                (Packet::Reset, _) => self.to.close(),
                (Packet::Accepted | Packet::Data(_) | Packet::Finish, None) => {
                    self.reversed().send(Packet::Reset);
                }
            }
        }
        Ok(())
    }
}
