//! Counts memory, and lets work wait for it.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use tokio::{
    sync::{Mutex, Notify},
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{reply::Deliveries, transfer_time};

/// Reservations up to this size are not counted.
pub(crate) const SMALL_BYTES: usize = 32 << 10;
/// After work has waited for this long, the replies of slow clients are ended.
const PATIENCE: Duration = Duration::from_secs(1);

/// Memory that many requests share. Cheap to clone.
#[derive(Clone)]
pub struct Pool(Arc<Shared>);

#[derive(Default)]
struct Shared {
    capacity: usize,
    used: AtomicUsize,
    /// Waiters queue for this lock. It has the time at which their patience ends, which outlasts those
    /// that give up earlier.
    queue: Mutex<Option<Instant>>,
    waiters: AtomicUsize,
    released: Notify,
    shortages: AtomicU64,
    deliveries: Deliveries,
}

impl Pool {
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Shared { capacity, ..Shared::default() }))
    }

    pub fn capacity(&self) -> usize {
        self.0.capacity
    }

    pub fn used(&self) -> usize {
        self.0.used.load(SeqCst)
    }

    pub fn is_full(&self) -> bool {
        self.capacity() <= self.used()
    }

    /// How often a reservation has found no room.
    pub fn shortages(&self) -> u64 {
        self.0.shortages.load(SeqCst)
    }

    /// How many replies were ended because their clients were too slow.
    pub fn ended_replies(&self) -> u64 {
        self.0.deliveries.ended()
    }

    pub(crate) fn deliveries(&self) -> &Deliveries {
        &self.0.deliveries
    }

    /// Counts memory that is already in use, also if the pool is full.
    pub fn charge(&self, bytes: usize) -> Reservation {
        let mut reservation = Reservation { pool: self.clone(), bytes: 0 };
        reservation.resize(bytes);
        reservation
    }

    pub fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.charge(0);
        reservation.try_grow_to(bytes).then_some(reservation)
    }

    /// Waits for room. The caller must have no other reservation that only it can release.
    ///
    /// Cancellation safe: it only waits.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        let mut reservation = self.charge(0);
        if reservation.try_grow_to(bytes) {
            return reservation;
        }
        self.0.waiters.fetch_add(1, SeqCst);
        let _waiter = Waiter(&self.0.waiters);
        let mut patience = self.0.queue.lock().await;
        while !reservation.grow_if_room(bytes) {
            let until = *patience.get_or_insert_with(|| Instant::now() + PATIENCE);
            if timeout_at(until, self.0.released.notified()).await.is_err() {
                self.0.deliveries.end_late();
                *patience = None;
            }
        }
        *patience = None;
        reservation
    }
}

struct Waiter<'a>(&'a AtomicUsize);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pool({} of {} bytes)", self.used(), self.capacity())
    }
}

/// A part of a pool, which is released when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    pool: Pool,
    bytes: usize,
}

impl Reservation {
    /// Whether it is too small to be counted.
    pub const fn is_small(&self) -> bool {
        self.bytes == 0
    }

    pub const fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Resolves when the client that has sent this much since `start` is too slow for a full pool.
    pub fn overdue(&self, start: Instant) -> impl Future<Output = ()> + Send + use<> {
        let (pool, bytes) = (self.pool.clone(), self.bytes);
        async move {
            sleep_until(start + transfer_time(bytes)).await;
            while bytes == 0 || !pool.is_full() {
                sleep(PATIENCE).await;
            }
        }
    }

    /// Returns whether it now has at least this size.
    pub fn try_grow_to(&mut self, bytes: usize) -> bool {
        let is_new = self.is_small() && SMALL_BYTES < bytes;
        let must_queue = is_new && 0 < self.pool.0.waiters.load(SeqCst);
        let has_room = !must_queue && self.grow_if_room(bytes);
        if !has_room {
            self.pool.0.shortages.fetch_add(1, SeqCst);
        }
        has_room
    }

    fn grow_if_room(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes.max(SMALL_BYTES) {
            return true;
        }
        let Shared { capacity, used, .. } = &*self.pool.0;
        let grow = |used: usize| {
            let others = used - self.bytes;
            (others < *capacity).then_some(others + bytes)
        };
        let has_room = used.fetch_update(SeqCst, SeqCst, grow).is_ok();
        if has_room {
            self.bytes = bytes;
        }
        has_room
    }

    /// Sets the size to what is really in use, also if the pool is full.
    pub fn resize(&mut self, bytes: usize) {
        let bytes = if bytes <= SMALL_BYTES { 0 } else { bytes };
        let (before, shared) = (std::mem::replace(&mut self.bytes, bytes), &self.pool.0);
        if before < bytes {
            shared.used.fetch_add(bytes - before, SeqCst);
        } else if bytes < before {
            shared.used.fetch_sub(before - bytes, SeqCst);
            shared.released.notify_one();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
