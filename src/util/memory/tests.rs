use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, stream};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, Full, StreamBody};
use tokio::time::{sleep, timeout};

use super::*;

const MIB: usize = 1 << 20;

/// A reply whose client has taken the first chunk.
async fn begun(pool: &Pool, bytes: usize) -> Reply<Full<Bytes>> {
    let mut reply = Reply::new(pool, Full::from(vec![0; bytes]), None);
    reply.frame().await.unwrap().unwrap();
    reply
}

#[test]
fn one_reservation_may_exceed_the_pool_and_small_ones_always_fit() {
    let pool = Pool::new(2 * MIB);
    let [mut first, mut second] = [(); 2].map(|()| pool.try_reserve(MIB).unwrap());
    assert!(pool.try_reserve(MIB).is_none());
    assert!(first.try_grow_to(9 * MIB) && !second.try_grow_to(2 * MIB));
    assert!(pool.try_reserve(1000).unwrap().is_small());
    assert_eq!((pool.used(), pool.shortages()), (10 * MIB, 2));
    drop((first, second));
    assert_eq!(pool.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn waiters_get_memory_in_order() {
    let pool = Pool::new(MIB);
    let taken = pool.charge(MIB);
    let (mut first, mut second) = (pin!(pool.reserve(MIB)), pin!(pool.reserve(MIB)));
    assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
    drop(taken);
    assert!(pool.try_reserve(MIB).is_none());
    assert!((&mut second).now_or_never().is_none());
    assert!(first.now_or_never().is_some());
    assert!(second.now_or_never().is_some());
}

#[tokio::test]
async fn a_reply_arrives_whole_and_counts_until_then() {
    let (pool, data) = (Pool::new(MIB), Bytes::from_iter((0..251).cycle().take(MIB + 7)));
    let mut reply =
        Reply::new(&pool, Full::new(data.clone()), Some(Arc::new(pool.charge(3 * MIB))));
    assert_eq!(pool.used(), 3 * MIB);
    let first = reply.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(pool.used(), data.len());
    assert_eq!(reply.size_hint().exact(), Some((data.len() - first.len()) as u64));
    assert!(!reply.is_end_stream());
    assert_eq!([first, (&mut reply).collect().await.unwrap().to_bytes()].concat(), data);
    assert_eq!(pool.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_reply_ends_only_when_others_wait_however_briefly() {
    let pool = Pool::new(MIB);
    let mut stalled = begun(&pool, MIB).await;
    let nothing = StreamBody::new(stream::pending::<Result<Frame<Bytes>, Infallible>>());
    let mut idle = Reply::new(&pool, nothing, Some(Arc::new(pool.charge(0))));
    assert!(idle.frame().now_or_never().is_none());
    sleep(Duration::from_secs(100)).await;
    assert!(pool.is_full());
    for _ in 0..20 {
        timeout(Duration::from_millis(100), pool.reserve(MIB)).await.ok();
    }
    assert_eq!((pool.used(), pool.ended_replies()), (0, 1));
    assert!(!stalled.is_end_stream() && stalled.frame().await.unwrap().is_err());
    assert!(idle.frame().now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_client_keeps_its_reply_if_it_reads_fast_enough() {
    for (pause, ended) in [(20, 0), (100, 1)] {
        let pool = Pool::new(MIB);
        let mut reply = begun(&pool, 16 * MIB).await;
        let read = async {
            while let Some(Ok(_)) = reply.frame().await {
                sleep(Duration::from_millis(pause)).await;
            }
        };
        let _reserved = tokio::join!(read, pool.reserve(MIB));
        assert_eq!(pool.ended_replies(), ended);
    }
}

#[tokio::test(start_paused = true)]
async fn many_stalled_replies_end_together() {
    let pool = Pool::new(10 * MIB);
    let _stalled = futures::future::join_all((0..10).map(|_| begun(&pool, MIB))).await;
    drop(pool.reserve(MIB).await);
    assert_eq!(pool.ended_replies(), 10);
}
