//! TCP between the hosts of a world.
//!
//! A guest's TCP socket is really a Unix socket, whose abstract name contains its address. The scheduler
//! sits in the middle of each connection, and passes its data on when that is due. All hosts share one
//! space of addresses, so that configurations for loopback work unchanged.

mod connection;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    fs::File,
    io::{self, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    os::{
        fd::{AsRawFd, RawFd},
        linux::net::SocketAddrExt,
        unix::net::{self, UnixListener, UnixStream},
    },
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::{
        epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout},
        socket::{self, AddressFamily, SockFlag, SockType, UnixAddr},
    },
};
use rand::{Rng, rngs::StdRng};
use tombolo_guest::{Bottleneck, Host, Link, Traffic};

use self::connection::{Connection, PACKET_BYTES_MAX};

/// TCP's shortest timeout in Linux.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);
const EPHEMERAL_PORTS: RangeInclusive<u16> = 49152..=u16::MAX;

pub(crate) struct Network {
    links: Links,
    /// Where the sockets of clients really connect.
    entrance: UnixListener,
    /// The host that has last bound each address.
    owners: BTreeMap<SocketAddr, Host>,
    last_port: u16,
    connections: BTreeMap<u64, Connection>,
    opened: u64,
    /// When connections may have a packet to deliver, or room for another one.
    arrivals: BTreeSet<(Duration, u64)>,
}

/// What all connections share.
struct Links {
    /// The first word in the names of this world's sockets.
    world: String,
    /// Reports the connections that guests have used.
    epoll: Epoll,
    rng: StdRng,
    /// By sender and receiver.
    directed: BTreeMap<(Host, Host), (Link, Traffic)>,
    /// By id, when each bottleneck has sent all that it has queued.
    free_at: BTreeMap<usize, Duration>,
    down: BTreeSet<Host>,
    /// For reading one packet.
    buffer: Vec<u8>,
}

impl Network {
    pub(crate) fn new(rng: StdRng) -> io::Result<Self> {
        static WORLDS: AtomicU64 = AtomicU64::new(0);
        let number = WORLDS.fetch_add(1, Ordering::Relaxed);
        let world = format!("tombolo-{}-{number}", std::process::id());
        let entrance = UnixListener::bind_addr(&net::SocketAddr::from_abstract_name(&world)?)?;
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let (directed, free_at, down) = Default::default();
        let buffer = vec![0; PACKET_BYTES_MAX];
        Ok(Self {
            links: Links { world, epoll, rng, directed, free_at, down, buffer },
            entrance,
            owners: BTreeMap::new(),
            last_port: u16::MAX,
            connections: BTreeMap::new(),
            opened: 0,
            arrivals: BTreeSet::new(),
        })
    }

    pub(crate) fn bind(&mut self, socket: &File, host: Host, at: SocketAddr) -> nix::Result<()> {
        let at = self.name(socket, at, None)?;
        self.owners.insert(at, host);
        Ok(())
    }

    /// Gives a socket its address, with a free port instead of 0.
    fn name(
        &mut self,
        socket: &File,
        mut local: SocketAddr,
        peer: Option<SocketAddr>,
    ) -> nix::Result<SocketAddr> {
        let peer = peer.map(|it| format!(" {it}")).unwrap_or_default();
        let bind = |links: &Links, local: SocketAddr| {
            socket::bind(socket.as_raw_fd(), &links.name(format!("{local}{peer}"))?).map(|()| local)
        };
        if local.port() != 0 {
            return bind(&self.links, local);
        }
        for _ in EPHEMERAL_PORTS {
            self.last_port = self.last_port.checked_add(1).unwrap_or(*EPHEMERAL_PORTS.start());
            local.set_port(self.last_port);
            match bind(&self.links, local) {
                Err(Errno::EADDRINUSE) => {}
                result => return result,
            }
        }
        Err(Errno::EADDRNOTAVAIL)
    }

    /// Begins to connect. The socket is not writable until the server's host has answered.
    pub(crate) fn connect(
        &mut self,
        socket: &File,
        host: Host,
        server: SocketAddr,
        now: Duration,
    ) -> io::Result<()> {
        let (loopback, any): (IpAddr, IpAddr) = match server {
            SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST.into(), Ipv4Addr::UNSPECIFIED.into()),
            SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST.into(), Ipv6Addr::UNSPECIFIED.into()),
        };
        let is_own = |(at, owner): &(&SocketAddr, &Host)| {
            **owner == host && at.is_ipv4() == server.is_ipv4() && at.ip() != any
        };
        let own = self.owners.iter().find(is_own).filter(|_| !server.ip().is_loopback());
        let own = SocketAddr::new(own.map_or(loopback, |(at, _)| at.ip()), 0);
        let client = match local_address(socket) {
            Some(bound) => bound,
            None => self.name(socket, own, Some(server))?,
        };
        let listeners = [server, SocketAddr::new(any, server.port())];
        let listener = listeners.into_iter().find_map(|it| Some((*self.owners.get(&it)?, it)));
        socket::connect(socket.as_raw_fd(), &UnixAddr::new_abstract(self.links.world.as_bytes())?)?;
        let (id, near_end) = (self.opened, self.entrance.accept()?.0);
        self.opened += 1;
        self.links.watch(&near_end, id)?;
        // Nothing listens on port 0. A server that starts meanwhile has another host than this one.
        let ends = [(host, client), listener.unwrap_or((host, SocketAddr::new(any, 0)))];
        self.connections
            .insert(id, Connection::open(id, ends, socket, near_end, now, &mut self.links)?);
        self.advance_each([id], now)
    }

    /// Takes what guests have sent, and delivers what is due.
    pub(crate) fn advance(&mut self, now: Duration) -> io::Result<()> {
        let (mut due, mut events) = (BTreeSet::new(), [EpollEvent::empty(); 64]);
        loop {
            let count = self.links.epoll.wait(&mut events, EpollTimeout::ZERO)?;
            due.extend(events[..count].iter().map(EpollEvent::data));
            if count < events.len() {
                break;
            }
        }
        while self.next_arrival().is_some_and(|it| it <= now) {
            due.extend(self.arrivals.pop_first().map(|(_, id)| id));
        }
        self.advance_each(due, now)
    }

    fn advance_each(
        &mut self,
        ids: impl IntoIterator<Item = u64>,
        now: Duration,
    ) -> io::Result<()> {
        for id in ids {
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            connection.advance(now, &mut self.links)?;
            self.arrivals.extend(connection.arrivals().filter(|&it| now < it).map(|it| (it, id)));
            if connection.has_ended() {
                self.connections.remove(&id);
            }
        }
        Ok(())
    }

    pub(crate) fn next_arrival(&self) -> Option<Duration> {
        self.arrivals.first().map(|&(time, _)| time)
    }

    pub(crate) fn link(&mut self, from: Host, to: Host) -> &Link {
        &self.links.between(from, to).0
    }

    pub(crate) fn change_link(
        &mut self,
        from: Host,
        to: Host,
        now: Duration,
        change: impl FnOnce(&mut Link),
    ) {
        let (link, _) = self.links.between(from, to);
        let was_cut = link.is_cut;
        change(link);
        if was_cut && !link.is_cut {
            self.retry_all(now);
        }
    }

    pub(crate) fn heal(&mut self, now: Duration) {
        self.links.directed.values_mut().for_each(|(link, _)| link.is_cut = false);
        self.retry_all(now);
    }

    pub(crate) fn traffic(&self, condition: impl Fn(Host, Host) -> bool) -> Traffic {
        let links = self.links.directed.iter().filter(|((from, to), _)| condition(*from, *to));
        links.map(|(_, (_, traffic))| *traffic).sum()
    }

    pub(crate) fn turn_on(&mut self, host: Host, now: Duration) {
        if self.links.down.remove(&host) {
            self.retry_all(now);
        }
    }

    /// A host that is down forgets its connections, and answers nothing.
    pub(crate) fn turn_off(&mut self, host: Host) {
        self.links.down.insert(host);
        self.connections.values_mut().for_each(|it| it.forget_at(host));
    }

    /// Delivers the packets that were held back, if they can pass now.
    fn retry_all(&mut self, now: Duration) {
        self.arrivals.extend(self.connections.keys().map(|&id| (now, id)));
    }

    pub(crate) fn reset(&mut self, host: Host) {
        self.connections.retain(|_, it| !it.leaves(host));
    }

    pub(crate) fn reset_between(&mut self, one: Host, other: Host) {
        for (client, server) in [(one, other), (other, one)] {
            let ended = self.connections.extract_if(.., |_, it| it.hosts() == [client, server]);
            self.links.between(client, server).1.resets += ended.count() as u64;
        }
    }
}

impl Links {
    /// A socket's name has its address, and for a client that of its peer.
    fn name(&self, addresses: impl Display) -> nix::Result<UnixAddr> {
        UnixAddr::new_abstract(format!("{} {addresses}", self.world).as_bytes())
    }

    fn watch(&self, socket: &UnixStream, id: u64) -> io::Result<()> {
        let events = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLET;
        socket.set_nonblocking(true)?;
        Ok(self.epoll.add(socket, EpollEvent::new(events, id))?)
    }

    /// Connects to a guest's listener in the name of a client. `None` if nothing listens there.
    fn dial(&self, id: u64, client: SocketAddr, to: SocketAddr) -> io::Result<Option<UnixStream>> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let end =
            UnixStream::from(socket::socket(AddressFamily::Unix, SockType::Stream, flags, None)?);
        let (raw, from, to) =
            (end.as_raw_fd(), self.name(format!("{client} #{id}"))?, self.name(to)?);
        match socket::bind(raw, &from).and_then(|()| socket::connect(raw, &to)) {
            Ok(()) => self.watch(&end, id).map(|()| Some(end)),
            Err(Errno::ECONNREFUSED | Errno::EAGAIN) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    fn between(&mut self, from: Host, to: Host) -> &mut (Link, Traffic) {
        self.directed.entry((from, to)).or_default()
    }

    fn bottleneck(&self, from: Host, to: Host) -> Option<Bottleneck> {
        self.directed.get(&(from, to))?.0.bottleneck
    }

    /// Returns when the last of these bytes leaves the queue.
    fn enqueue(&mut self, bottleneck: Bottleneck, bytes: usize, now: Duration) -> Duration {
        let sending = bytes as u64 * 8_000_000_000 / bottleneck.bits_per_second;
        let free_at = self.free_at.entry(bottleneck.id).or_default();
        *free_at = now.max(*free_at) + Duration::from_nanos(sending);
        *free_at
    }

    /// Counts a packet, and draws its delay.
    fn send(&mut self, from: Host, to: Host) -> Duration {
        let (link, traffic) = self.directed.entry((from, to)).or_default();
        let is_lost = 0.0 < link.loss && self.rng.random::<f64>() < link.loss;
        traffic.packets += 1;
        traffic.held += u64::from(link.is_cut);
        traffic.lost += u64::from(is_lost);
        traffic.slowed += u64::from(link.slowness.is_some());
        let ranges = link.slowness.iter().chain([&link.delay]).cloned();
        ranges.map(|it| self.rng.random_range(it)).sum::<Duration>()
            + RETRANSMISSION_DELAY * is_lost.into()
    }

    /// Counts and records the bytes that a connection has delivered.
    fn deliver(&mut self, from: Host, to: Host, id: u64, bytes: &[u8]) -> io::Result<()> {
        let (link, traffic) = self.between(from, to);
        traffic.delivered_bytes += bytes.len() as u64;
        let Some(directory) = &link.recording else { return Ok(()) };
        let path = directory.join(format!("{from}-{to}-{id}"));
        File::options().create(true).append(true).open(path)?.write_all(bytes)
    }

    fn is_open(&mut self, from: Host, to: Host) -> bool {
        !self.between(from, to).0.is_cut && !self.down.contains(&to)
    }
}

/// The address at a position in the name of a socket or its peer.
fn address_in(
    read_name: fn(RawFd) -> nix::Result<UnixAddr>,
    socket: &File,
    position: usize,
) -> Option<SocketAddr> {
    let name = read_name(socket.as_raw_fd()).ok()?;
    str::from_utf8(name.as_abstract()?).ok()?.split(' ').nth(position)?.parse().ok()
}

/// `None` for an ordinary Unix socket.
pub(crate) fn local_address(socket: &File) -> Option<SocketAddr> {
    address_in(socket::getsockname, socket, 1)
}

pub(crate) fn peer_address(socket: &File) -> Option<SocketAddr> {
    address_in(socket::getsockname, socket, 2)
        .or_else(|| address_in(socket::getpeername, socket, 1))
}
