//! The claims of transactions at one node.
//!
//! A transaction waits for the youngest of the older claims that are in its way. So the end of a claim wakes only the next
//! in line, however long the line is.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

use super::{HOLD_MAX, MARGIN, TakeTurn, Taken, WAIT_MAX};

const CLAIMS_MAX: usize = 16_384;
/// The keys of all claims.
const KEYS_MAX: usize = 1 << 19;

/// The time of a transaction's first commit, and a random number.
type Age = (u64, u64);

#[derive(Default)]
pub(in crate::values) struct TransactionClaims(Mutex<Claims>);

#[derive(Default)]
struct Claims {
    all: BTreeMap<Age, Claim>,
    /// By the hashes of their keys.
    readers: BTreeSet<(u64, Age)>,
    writers: BTreeSet<(u64, Age)>,
    /// When expired claims are next looked for.
    sweep_at: Option<Instant>,
}

struct Claim {
    read: Vec<u64>,
    written: Vec<u64>,
    /// It ends then, because its client may never return. Only an earlier end is announced.
    until: watch::Sender<Instant>,
}

/// Ends the claim of a request whose client has gone.
struct Waiting<'a>(Option<(&'a TransactionClaims, Age)>);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.inspect(|(claims, age)| claims.end(*age));
    }
}

impl TransactionClaims {
    /// Cancellation safe.
    pub(super) async fn take(&self, turn: &TakeTurn) -> Taken {
        let millis = |count: u32| Duration::from_millis(count.into());
        let (age, end) =
            ((turn.since, turn.number), Instant::now() + WAIT_MAX.min(millis(turn.wait_ms)));
        {
            let mut claims = self.0.lock();
            if !turn.will_read && !claims.all.contains_key(&age) && claims.obstacle(turn).is_none()
            {
                return Taken::default();
            }
            claims.claim(turn, end + MARGIN);
        }
        let mut waiting = Waiting(Some((self, age)));
        let is_blocked = loop {
            let Some(mut ahead) = self.0.lock().obstacle(turn) else { break false };
            if end <= Instant::now() {
                break true;
            }
            let until = end.min(*ahead.borrow_and_update());
            let _ = timeout_at(until, ahead.changed()).await;
        };
        let hold = if is_blocked { MARGIN } else { HOLD_MAX.min(millis(turn.hold_ms)) };
        if !is_blocked || turn.asks_again {
            waiting.0 = None;
            self.0.lock().claim(turn, Instant::now() + hold);
        }
        Taken { has_claim: true, is_blocked }
    }

    pub(super) fn end(&self, age: Age) {
        self.0.lock().remove(age);
    }
}

impl Claims {
    /// The end of the claim that a transaction waits for next.
    fn obstacle(&mut self, turn: &TakeTurn) -> Option<watch::Receiver<Instant>> {
        let (age, now) = ((turn.since, turn.number), Instant::now());
        let before = |index: &BTreeSet<(u64, Age)>, key: u64| {
            index.range((key, (0, 0))..(key, age)).next_back().map(|&(_, older)| older)
        };
        loop {
            let readers = turn.written.iter().filter_map(|&key| before(&self.readers, key));
            let read = turn.read.iter().filter(|_| turn.will_read);
            let older = readers.chain(read.filter_map(|&key| before(&self.writers, key))).max()?;
            let until = &self.all.get(&older)?.until;
            if now < *until.borrow() {
                return Some(until.subscribe());
            }
            self.remove(older);
        }
    }

    fn claim(&mut self, turn: &TakeTurn, until: Instant) {
        let (age, now) = ((turn.since, turn.number), Instant::now());
        if let Some(claim) = self.all.get(&age)
            && (&claim.read, &claim.written) == (&turn.read, &turn.written)
        {
            claim.until.send_if_modified(|end| until < std::mem::replace(end, until));
            return;
        }
        self.remove(age);
        if self.sweep_at.is_none_or(|time| time <= now) {
            self.sweep_at = Some(now + WAIT_MAX);
            let expired = self.all.iter().filter(|(_, claim)| *claim.until.borrow() <= now);
            Vec::from_iter(expired.map(|(&age, _)| age))
                .into_iter()
                .for_each(|age| self.remove(age));
        }
        if self.all.len() < CLAIMS_MAX && self.readers.len() + self.writers.len() < KEYS_MAX {
            let (read, written) = (turn.read.clone(), turn.written.clone());
            self.readers.extend(read.iter().map(|&key| (key, age)));
            self.writers.extend(written.iter().map(|&key| (key, age)));
            self.all.insert(age, Claim { read, written, until: watch::Sender::new(until) });
        }
    }

    fn remove(&mut self, age: Age) {
        let Some(Claim { read, written, .. }) = self.all.remove(&age) else { return };
        for (index, keys) in [(&mut self.readers, read), (&mut self.writers, written)] {
            for key in keys {
                index.remove(&(key, age));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::poll_fn, pin::pin};

    use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};

    use super::*;

    fn turn(since: u64, [read, written]: [u64; 2], will_read: bool) -> TakeTurn {
        let (read, written) = (vec![read], vec![written]);
        let hold_ms = MARGIN.as_millis().try_into().unwrap();
        TakeTurn { since, read, written, will_read, wait_ms: 9000, hold_ms, ..Default::default() }
    }

    /// The clock of these tests only advances by timers.
    async fn wait_of(claims: &TransactionClaims, turn: TakeTurn) -> (Duration, bool) {
        let begun = Instant::now();
        let taken = claims.take(&turn).await;
        (begun.elapsed(), taken.is_blocked)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_younger_transaction_with_a_conflict_waits_until_the_claim_expires() {
        for (since, keys, will_read, waits) in [
            (6, [0, 1], false, true),
            (4, [0, 1], false, false),
            (6, [1, 2], true, false),
            (6, [2, 0], false, false),
            (6, [2, 0], true, true),
        ] {
            let claims = TransactionClaims::default();
            assert_eq!(wait_of(&claims, turn(5, [1, 2], true)).await.0, Duration::ZERO);
            let wait = wait_of(&claims, turn(since, keys, will_read)).await;
            assert_eq!(wait, (MARGIN * u32::from(waits), false), "{since} {keys:?} {will_read}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_keeps_its_place_behind_a_long_turn_only_if_it_asks_again() {
        for asks_again in [false, true] {
            let claims = TransactionClaims::default();
            claims.take(&TakeTurn { hold_ms: 30_000, ..turn(1, [1, 1], true) }).await;
            for _ in 0..5 {
                let second = TakeTurn { asks_again, ..turn(2, [1, 1], true) };
                assert_eq!(wait_of(&claims, second).await, (WAIT_MAX, true));
            }
            claims.end((1, 0));
            let (wait, _) = wait_of(&claims, turn(3, [1, 1], true)).await;
            assert_eq!(wait, MARGIN * u32::from(asks_again));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_leaves_no_claim() {
        let claims = TransactionClaims::default();
        claims.take(&turn(1, [1, 1], true)).await;
        assert_eq!(claims.take(&turn(2, [1, 1], true)).now_or_never(), None);
        claims.end((1, 0));
        let Claims { all, readers, writers, .. } = &*claims.0.lock();
        assert!(all.is_empty() && readers.is_empty() && writers.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_turn_wakes_only_the_next_of_a_thousand() {
        let (claims, polls) = (&TransactionClaims::default(), &Cell::new(0));
        claims.take(&turn(0, [1, 1], true)).await;
        let wait = |since| async move {
            let turn = turn(since, [1, 1], true);
            let mut taken = pin!(claims.take(&turn));
            let count = |context: &mut std::task::Context<'_>| {
                polls.set(polls.get() + 1);
                taken.as_mut().poll(context)
            };
            assert!(!poll_fn(count).await.is_blocked);
            since
        };
        let mut waiting =
            FuturesUnordered::from_iter((1..=1000).map(|it| tokio::task::unconstrained(wait(it))));
        assert_eq!(waiting.next().now_or_never(), None);
        for since in 0..1000 {
            claims.end((since, 0));
            assert_eq!(waiting.next().await, Some(since + 1));
        }
        assert!(polls.get() <= 3000, "{}", polls.get());
    }
}
