//! Tries the nodes of another region, until the caller is content with an answer.
//!
//! Not here: what is sent, its time limit, and whether it may be sent again.

use std::{collections::VecDeque, time::Duration};

use futures::{
    StreamExt as _,
    future::{Join, Ready, join, ready},
    stream::FuturesUnordered,
};
use tombolo_shard::catalog::Region;

/// In which order, and when, a call tries the nodes.
#[derive(Clone, Copy, Debug)]
pub struct CallOrder<'a> {
    /// The link address to begin with.
    pub first: Option<&'a str>,
    /// If the first node takes longer than this, or has failed, all others are tried at once. Only for
    /// calls that change nothing.
    pub hedge_after: Duration,
}

type Attempt<'a, F> = Join<Ready<&'a str>, F>;

/// One call to a region: an attempt for each of its link addresses. Dropping it cancels those that run.
pub struct RegionAttempts<'a, F: Future> {
    waiting: VecDeque<Attempt<'a, F>>,
    running: FuturesUnordered<Attempt<'a, F>>,
    hedge_after: Duration,
    has_begun: bool,
}

impl<'a, F: Future> RegionAttempts<'a, F> {
    /// The future of `attempt` must do nothing before it is polled.
    pub fn new(region: &'a Region, order: CallOrder<'_>, attempt: impl Fn(&'a str) -> F) -> Self {
        let mut addresses: Vec<&str> = region.link_addresses.iter().map(String::as_str).collect();
        addresses.sort_by_key(|&address| Some(address) != order.first);
        let waiting = addresses.into_iter().map(|address| join(ready(address), attempt(address)));
        Self {
            waiting: waiting.collect(),
            running: FuturesUnordered::new(),
            hedge_after: order.hedge_after,
            has_begun: false,
        }
    }

    /// The address and the outcome of the next attempt that ends; `None` after the last. Asking again
    /// means that the previous one has failed.
    pub async fn next(&mut self) -> Option<(&'a str, F::Output)> {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.running.extend(self.waiting.pop_front());
            if let Ok(ended) = tokio::time::timeout(self.hedge_after, self.running.next()).await {
                return ended;
            }
        }
        self.running.extend(self.waiting.drain(..));
        self.running.next().await
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, future::pending};
    use parking_lot::Mutex;
    use tombolo_core::RegionId;

    use super::*;

    fn region() -> Region {
        Region::new(RegionId(1), "eu".to_owned(), ["a", "b", "c"].map(str::to_owned).into())
    }

    #[tokio::test]
    async fn nodes_that_hang_do_not_hide_one_that_answers() {
        let region = region();
        let order = CallOrder { first: None, hedge_after: Duration::from_millis(1) };
        let mut attempts = RegionAttempts::new(&region, order, |node| async move {
            if node != "c" {
                pending::<()>().await;
            }
        });
        assert_eq!(attempts.next().await, Some(("c", ())));
    }

    #[tokio::test]
    async fn a_failure_starts_the_other_attempts_at_once() {
        let (region, begun) = (region(), &Mutex::new(0));
        let order = CallOrder { first: Some("b"), hedge_after: Duration::from_secs(3600) };
        let mut attempts = RegionAttempts::new(&region, order, |node| async move {
            *begun.lock() += 1;
            if node != "b" {
                pending::<()>().await;
            }
        });
        assert_eq!((attempts.next().await, *begun.lock()), (Some(("b", ())), 1));
        assert_eq!((attempts.next().now_or_never(), *begun.lock()), (None, 3));
    }
}
