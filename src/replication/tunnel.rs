//! Connections to regions that this one cannot dial.
//!
//! A *tunnel* is a call that carries the bytes of another connection. That connection has its own TLS from end to end,
//! and arrives at the link port like any other, so no other code knows of tunnels.
//!
//! * A neighbor *passes on* a tunnel to a region that is not among `replication.neighbors`.
//! * With `replication.dial_only`, a node *offers* a tunnel to each node of its neighbors, which use it instead of
//!   dialing. It offers the next one when they do.
//!
//! Invariants:
//! * A node passes a tunnel on only to a link address that it knows itself.
//! * A tunnel passes each region at most once.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::Weak,
    time::Duration,
};

use bytes::BytesMut;
use futures::{
    FutureExt as _, Stream, StreamExt as _,
    future::{BoxFuture, select_ok},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, duplex},
    net::{TcpStream, ToSocketAddrs},
    sync::{Notify, mpsc, oneshot},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{either::Either, sync::CancellationToken};
use tombolo_backoff::Backoff;
use tombolo_core::MemberState;
use tombolo_net::Detour;
use tombolo_proto::internal::v1::{self as pb, link_service_client::LinkServiceClient};
use tombolo_shard::{Shards, catalog::Region};
use tombolo_tasks::Failure;
use tonic::{Request, Status, Streaming};

use crate::{
    call::{CallOrder, RegionAttempts},
    channels::{Inner, LinkChannels},
    config::{CONNECT_TIMEOUT, ReplicationConfig},
    wire::identify_call,
};

const FRAME_BYTES: usize = 32 << 10;
/// If a neighbor's first node takes longer, its other nodes are asked, too.
const HEDGE_AFTER: Duration = Duration::from_secs(1);
/// After a node's tunnel was used, this long is waited for its next one. Then the node is dialed again.
const NEXT_OFFER_WAIT: Duration = Duration::from_secs(10);
const OFFERS_INTERVAL: Duration = Duration::from_secs(1);

/// The tunnels of a node.
pub(crate) struct Tunnels {
    shards: Shards,
    neighbors: Vec<String>,
    /// By region.
    sites: Mutex<BTreeMap<String, Site>>,
    offered: Notify,
    /// Ends all tunnels.
    pub(crate) shutdown: CancellationToken,
}

/// A region that offers tunnels.
#[derive(Default)]
struct Site {
    /// The link addresses of all its nodes, as it knows them.
    addresses: Vec<String>,
    offers: BTreeMap<String, Offer>,
}

enum Offer {
    /// The token fires when the tunnel has ended.
    Open(DuplexStream, CancellationToken),
    Used(Instant),
}

/// The way to one region.
pub(crate) struct Route {
    pub(crate) channels: Weak<Inner>,
    pub(crate) region: String,
}

impl Detour for Route {
    fn open(&self, address: &str) -> Option<BoxFuture<'static, io::Result<DuplexStream>>> {
        let channels = LinkChannels(self.channels.upgrade()?);
        let known = channels.tunnels().shards.topology().region_named(&self.region);
        let position =
            known.and_then(|region| region.link_addresses.iter().position(|it| it == address));
        let to = pb::TunnelEnd {
            region: self.region.clone(),
            address: address.to_owned(),
            position: position.map_or(u64::MAX, |position| position as u64),
            passed: Vec::new(),
        };
        let (tunnel, (mut opened, result)) = (channels.clone().detour(to)?, oneshot::channel());
        let open = async move {
            tokio::select! {
                stream = tunnel => drop(opened.send(stream)),
                () = opened.closed() => {}
            }
        };
        // A channel keeps this future when its caller has gone, without polling it. In there, `channels` would keep
        // themselves alive, and the store with them.
        let Tunnels { shards, shutdown, .. } = channels.tunnels();
        shards
            .tasks()
            .spawn_for_request("tunnel", shutdown.clone().run_until_cancelled_owned(open));
        Some(result.map(|it| it.map_err(|_| io::Error::other("the node is stopping"))?).boxed())
    }
}

impl Tunnels {
    pub(crate) fn new(shards: Shards, neighbors: Vec<String>) -> Self {
        Self {
            shards,
            neighbors,
            sites: Mutex::default(),
            offered: Notify::new(),
            shutdown: CancellationToken::new(),
        }
    }

    pub(crate) fn is_neighbor(&self, region: &str) -> bool {
        self.neighbors.is_empty() || self.neighbors.iter().any(|name| name == region)
    }

    /// Includes fenced regions, which may return.
    fn neighbors(&self) -> Vec<Region> {
        let mut regions = self.shards.topology().others();
        regions.retain(|region| {
            self.is_neighbor(&region.name) && region.member().state != MemberState::Removed
        });
        regions
    }

    /// The address under which a node offers tunnels, if its region does.
    fn offering_node(&self, to: &pb::TunnelEnd) -> Option<String> {
        let mut sites = self.sites.lock();
        let Site { addresses, offers } = sites.get_mut(&to.region)?;
        offers.retain(|_, offer| match offer {
            Offer::Open(_, ended) => !ended.is_cancelled(),
            Offer::Used(at) => at.elapsed() < NEXT_OFFER_WAIT,
        });
        choose(addresses, to).filter(|&address| offers.contains_key(address)).cloned()
    }

    async fn take_offer(&self, to: &pb::TunnelEnd) -> io::Result<DuplexStream> {
        loop {
            let offered = self.offered.notified();
            let node = self
                .offering_node(to)
                .ok_or_else(|| io::Error::other("it no longer offers connections"))?;
            let taken =
                self.sites.lock().get_mut(&to.region).and_then(|Site { offers, .. }| {
                    let open =
                        offers.get_mut(&node).filter(|offer| matches!(offer, Offer::Open(..)))?;
                    Some(std::mem::replace(open, Offer::Used(Instant::now())))
                });
            if let Some(Offer::Open(stream, _)) = taken {
                return Ok(stream);
            }
            offered.await;
        }
    }

    /// Copies between a connection and a tunnel until one of them ends. Returns a token that fires then.
    fn join<T: Send + 'static>(
        &self,
        connection: impl AsyncRead + AsyncWrite + Send + 'static,
        mut incoming: impl Stream<Item = Result<pb::TunnelFrame, Status>> + Send + Unpin + 'static,
        (outgoing, wrap): (mpsc::Sender<T>, fn(pb::TunnelFrame) -> T),
    ) -> CancellationToken {
        let ended = self.shutdown.child_token();
        let (guard, (mut reader, mut writer)) =
            (ended.clone().drop_guard(), tokio::io::split(connection));
        let copy = async move {
            let _guard = guard;
            let receive = async {
                while let Some(Ok(frame)) = incoming.next().await
                    && writer.write_all(&frame.data).await.is_ok()
                {}
            };
            let send = async {
                let mut buffer = BytesMut::new();
                while let Ok(permit) = outgoing.reserve().await {
                    buffer.reserve(FRAME_BYTES);
                    let Ok(1..) = reader.read_buf(&mut buffer).await else { break };
                    permit.send(wrap(pb::TunnelFrame {
                        data: buffer.split().freeze(),
                        ..Default::default()
                    }));
                }
            };
            // Cancellation safe: the connection ends in both directions.
            tokio::select! {
                () = receive => {}
                () = send => {}
            }
        };
        self.shards
            .tasks()
            .spawn_for_request("tunnel", ended.clone().run_until_cancelled_owned(copy));
        ended
    }
}

/// The address that a tunnel means. Regions may know a node under different addresses, and then its position counts.
fn choose<'a>(addresses: &'a [String], to: &pb::TunnelEnd) -> Option<&'a String> {
    let by_position = || addresses.get(usize::try_from(to.position).ok()?);
    addresses.iter().find(|&address| *address == to.address).or_else(by_position)
}

async fn dial(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true).map(|()| stream)
}

type Opened = (mpsc::Sender<pb::TunnelFrame>, Streaming<pb::TunnelFrame>);

impl LinkChannels {
    pub(crate) fn tunnels(&self) -> &Tunnels {
        &self.0.tunnels
    }

    /// A tunnel to a node; `None` if it is to be dialed.
    fn detour(self, to: pb::TunnelEnd) -> Option<BoxFuture<'static, io::Result<DuplexStream>>> {
        if self.tunnels().offering_node(&to).is_some() {
            return Some(async move { self.tunnels().take_offer(&to).await }.boxed());
        }
        (!self.tunnels().is_neighbor(&to.region))
            .then(|| async move { self.through_neighbors(to).await }.boxed())
    }

    /// Takes the first neighbor that gets through.
    async fn through_neighbors(&self, mut to: pb::TunnelEnd) -> io::Result<DuplexStream> {
        let mut neighbors = self.tunnels().neighbors();
        neighbors.retain(|region| !to.passed.contains(&region.name));
        if neighbors.is_empty() {
            return Err(io::Error::other(format!(
                "no region in replication.neighbors of region `{}` leads to region `{}`",
                self.tunnels().shards.topology().region_name,
                to.region
            )));
        }
        to.passed.push(self.tunnels().shards.topology().local_name());
        let first = &pb::TunnelFrame { to: Some(to), ..Default::default() };
        let through = async |neighbor: Region| {
            let order = CallOrder { first: None, hedge_after: HEDGE_AFTER };
            let open = |address| self.open_tunnel(&neighbor, address, first.clone());
            let mut attempts = RegionAttempts::new(&neighbor, order, open);
            let mut error = Status::unavailable("it has no link address");
            while let Some((_, opened)) = attempts.next().await {
                match opened {
                    Ok(opened) => return Ok(opened),
                    Err(status) => error = status,
                }
            }
            Err(io::Error::other(format!(
                "through region `{}`: {}",
                neighbor.name,
                error.message()
            )))
        };
        let attempts =
            Vec::from_iter(neighbors.into_iter().map(|neighbor| through(neighbor).boxed()));
        let ((outgoing, incoming), _) = select_ok(attempts).await?;
        let (near, far) = duplex(FRAME_BYTES);
        self.tunnels().join(far, incoming, (outgoing, |frame| frame));
        Ok(near)
    }

    async fn open_tunnel(
        &self,
        region: &Region,
        address: &str,
        first: pb::TunnelFrame,
    ) -> Result<Opened, Status> {
        let channel =
            self.get(&region.name, address).map_err(|error| Status::from_error(error.into()))?;
        let (outgoing, frames) = mpsc::channel(2);
        // The channel is new and has room.
        let _ = outgoing.try_send(first);
        let mut request = Request::new(ReceiverStream::new(frames));
        identify_call(&self.tunnels().shards, region, request.metadata_mut());
        Ok((outgoing, LinkServiceClient::new(channel).tunnel(request).await?.into_inner()))
    }

    /// Serves a tunnel of a node of region `caller`, and returns the frames for it.
    pub(crate) async fn accept_tunnel(
        &self,
        caller: String,
        first: pb::TunnelFrame,
        incoming: Streaming<pb::TunnelFrame>,
    ) -> Result<ReceiverStream<Result<pb::TunnelFrame, Status>>, Status> {
        let (tunnels, (outgoing, frames)) = (self.tunnels(), mpsc::channel(2));
        let Some(to) = first.to else {
            let (near, far) = duplex(FRAME_BYTES);
            let offer = Offer::Open(near, tunnels.join(far, incoming, (outgoing, Ok)));
            let mut sites = tunnels.sites.lock();
            let site = sites.entry(caller).or_default();
            site.addresses = first.region_addresses;
            site.offers.insert(first.offered_address, offer);
            tunnels.offered.notify_waiters();
            return Ok(ReceiverStream::new(frames));
        };
        let (topology, name) = (tunnels.shards.topology(), to.region.clone());
        let region = topology.region_named(&name).filter(|region| region.id != topology.region);
        let address = region.and_then(|region| choose(&region.link_addresses, &to).cloned());
        let address = address
            .ok_or_else(|| Status::not_found(format!("it knows no address of region `{name}`")))?;
        let connect = async {
            match self.clone().detour(to) {
                Some(tunnel) => tunnel.await.map(Either::Left),
                None => dial(&address).await.map(Either::Right),
            }
        };
        let connection = timeout(CONNECT_TIMEOUT, connect).await.map_err(io::Error::from).flatten();
        let connection =
            connection.map_err(|error| Status::unavailable(format!("{address}: {error}")))?;
        tunnels.join(connection, incoming, (outgoing, Ok));
        Ok(ReceiverStream::new(frames))
    }

    /// Offers tunnels to this node's link `port` to every node of its neighbors, until `shutdown` fires.
    pub async fn offer_tunnels(
        self,
        port: SocketAddr,
        config: ReplicationConfig,
        shutdown: CancellationToken,
    ) {
        let tasks = self.tunnels().shards.tasks();
        let mut worker =
            tasks.worker("tunnel offers").every(OFFERS_INTERVAL).until(shutdown.clone());
        let mut running = BTreeMap::new();
        while let Some(_pass) = worker.next_pass().await {
            let mut wanted = BTreeSet::new();
            for region in self.tunnels().neighbors() {
                for address in &region.link_addresses {
                    wanted.insert((region.id, address.clone()));
                    running.entry((region.id, address.clone())).or_insert_with(|| {
                        let (stop, backoff) = (
                            shutdown.child_token(),
                            Backoff::new(config.retry_min, config.retry_max),
                        );
                        let offer = self.clone().keep_offering(
                            region.clone(),
                            address.clone(),
                            port,
                            backoff,
                        );
                        tasks.spawn("tunnel offers", stop.clone().run_until_cancelled_owned(offer));
                        stop.drop_guard()
                    });
                }
            }
            running.retain(|node, _| wanted.contains(node));
        }
    }

    async fn keep_offering(
        self,
        region: Region,
        address: String,
        port: SocketAddr,
        mut backoff: Backoff,
    ) {
        let mut worker = self.tunnels().shards.tasks().worker("tunnel offers");
        loop {
            let Err(status) = self.offer_tunnel(&region, &address, port).await else {
                backoff.reset();
                continue;
            };
            // The error is expected, because the status of the links reports the same cause.
            let failure =
                Failure::new(format!("region `{}`, {address}: {}", region.name, status.message()));
            worker
                .begin_pass()
                .check("offer a connection", Err::<(), _>(failure.expected_if(true)));
            tokio::time::sleep(backoff.next_pause()).await;
        }
    }

    /// Returns when the tunnel is in use.
    async fn offer_tunnel(
        &self,
        region: &Region,
        address: &str,
        port: SocketAddr,
    ) -> Result<(), Status> {
        let topology = self.tunnels().shards.topology();
        let first = pb::TunnelFrame {
            offered_address: topology.addresses.link.clone(),
            region_addresses: topology.nodes().iter().map(|node| node.link.clone()).collect(),
            ..Default::default()
        };
        let (outgoing, mut incoming) = self.open_tunnel(region, address, first).await?;
        let frame = incoming
            .message()
            .await?
            .ok_or_else(|| Status::unavailable("it has closed the tunnel"))?;
        let mut connection = dial(port).await?;
        connection.write_all(&frame.data).await?;
        self.tunnels().join(connection, incoming, (outgoing, |frame| frame));
        Ok(())
    }
}
