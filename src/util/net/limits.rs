//! Limits open connections, because each needs memory and a file descriptor.
//!
//! Beyond the limit, a port accepts a few *spare* connections, so that probes still get a response.
//! They last a short time, and a new one displaces an old one.

use std::{
    collections::HashMap,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Sleep;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The part of all connections that one address may have, so that others can still connect.
const ADDRESS_PART: usize = 4;
const SPARES_MAX: usize = 64;
const SPARE_LIFETIME: Duration = Duration::from_secs(10);

/// A limit that several ports can share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ConnectionLimit(Arc<Limit>);

#[derive(Debug)]
struct Limit {
    max: usize,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    total: usize,
    by_address: HashMap<IpAddr, usize>,
}

/// Counts as an open connection until it is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    limit: Arc<Limit>,
    address: IpAddr,
}

impl ConnectionLimit {
    /// At most `max` connections, and a quarter of them from one address.
    pub fn new(max: usize) -> Self {
        Self(Arc::new(Limit { max, open: Mutex::default() }))
    }

    /// Returns the reason if there are too many connections.
    pub(crate) fn open(&self, address: IpAddr) -> Result<Permit, &'static str> {
        let limit = &self.0;
        let mut open = limit.open.lock();
        let of_address = open.by_address.get(&address).copied().unwrap_or_default();
        if limit.max <= open.total {
            return Err("there are too many connections (limits.max_connections)");
        }
        if limit.max.div_ceil(ADDRESS_PART) <= of_address {
            return Err("its address has a quarter of all connections (limits.max_connections)");
        }
        open.total += 1;
        open.by_address.insert(address, of_address + 1);
        Ok(Permit { limit: limit.clone(), address })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut open = self.limit.open.lock();
        open.total -= 1;
        match open.by_address.get_mut(&self.address) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(open.by_address.remove(&self.address)),
        }
    }
}

/// The place of a connection of a limited port.
pub(crate) enum Slot {
    Counted { _permit: Permit },
    Spare(Spare),
}

/// The spare connections of one port, the oldest first, and what ends each of them.
#[derive(Default)]
pub(crate) struct Spares(Vec<(IpAddr, CancellationToken)>);

/// Counts as a spare connection until it is dropped.
pub(crate) struct Spare {
    pub(crate) end: CancellationToken,
    ended: Pin<Box<WaitForCancellationFutureOwned>>,
    timeout: Pin<Box<Sleep>>,
}

impl Spares {
    pub(crate) fn open(&mut self, address: IpAddr) -> Spare {
        self.0.retain(|(_, end)| !end.is_cancelled());
        if SPARES_MAX <= self.0.len()
            && let Some(index) = first_of_busiest(self.0.iter().map(|(address, _)| *address))
        {
            self.0.remove(index).1.cancel();
        }
        let end = CancellationToken::new();
        self.0.push((address, end.clone()));
        let ended = Box::pin(end.clone().cancelled_owned());
        Spare { end, ended, timeout: Box::pin(tokio::time::sleep(SPARE_LIFETIME)) }
    }
}

impl Spare {
    /// Ready when the connection must be closed.
    pub(crate) fn poll_end(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.end.is_cancelled() || self.timeout.as_mut().poll(context).is_ready() {
            return Poll::Ready(());
        }
        self.ended.as_mut().poll(context)
    }
}

impl Drop for Spare {
    fn drop(&mut self) {
        self.end.cancel();
    }
}

/// The first position of the address that occurs most often. The first position of all could be that of
/// a distant caller, which a flood of connections would then lock out.
pub(crate) fn first_of_busiest(
    mut addresses: impl Iterator<Item = IpAddr> + Clone,
) -> Option<usize> {
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    for address in addresses.clone() {
        *counts.entry(address).or_default() += 1;
    }
    let most = counts.values().max();
    addresses.position(|address| counts.get(&address) == most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_flood_of_spare_connections_displaces_only_its_own() {
        let mut spares = Spares::default();
        let probe = spares.open([10, 0, 0, 1].into());
        let flood: Vec<_> = (0..1000).map(|_| spares.open([10, 0, 0, 2].into())).collect();
        assert!(!probe.end.is_cancelled());
        let open = flood.iter().rev().take_while(|spare| !spare.end.is_cancelled());
        assert_eq!((open.count(), spares.0.len()), (SPARES_MAX - 1, SPARES_MAX));
    }

    #[test]
    fn one_address_cannot_use_all_connections() {
        let limit = ConnectionLimit::new(8);
        let address = |last| IpAddr::from([10, 0, 0, last]);
        let mut permits: Vec<_> = (0..2).map(|_| limit.open(address(1)).unwrap()).collect();
        assert!(limit.open(address(1)).unwrap_err().contains("a quarter"));
        for last in 2..5 {
            permits
                .extend([limit.open(address(last)).unwrap(), limit.open(address(last)).unwrap()]);
        }
        assert!(limit.open(address(5)).unwrap_err().contains("too many"));
        permits.clear();
        limit.open(address(1)).unwrap();
        assert_eq!(limit.0.open.lock().total, 0);
        assert!(limit.0.open.lock().by_address.is_empty());
    }
}
