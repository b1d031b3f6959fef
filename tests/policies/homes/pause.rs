//! Measures for how long a planned move pauses writes. `scripts/bench move` prints the result.

use std::cell::Cell;

use tokio::time::Instant;

use super::*;
use crate::world::{held_by_all, with_home};

const ROUND_TRIP: Duration = Duration::from_millis(40);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_after_each_move() {
    let moves = std::env::var("TOMBOLO_MOVES").map_or(2, |text| text.parse().expect("a number"));
    let world = World::start().await;
    for (a, b) in [("us", "eu"), ("us", "ap"), ("eu", "ap")] {
        world.network.set_latency(a, b, ROUND_TRIP).unwrap();
    }
    world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
    let mut pauses = Vec::new();
    for (number, home) in (0..moves).zip(REGIONS.iter().cycle().skip(1)) {
        let is_moved = Cell::new(false);
        // The longest time between two acknowledgements of a client in a region.
        let write = async |region: &str| {
            let keys = world.client(region).namespace(NAME);
            let (mut last, mut longest, mut count) = (Instant::now(), Duration::ZERO, 0);
            while !is_moved.get() {
                count += 1;
                keys.put(format!("{number}/{region}/{count}"), "1").await.unwrap();
                (longest, last) = (longest.max(last.elapsed()), Instant::now());
            }
            let prefix = format!("{number}/{region}/");
            assert_eq!(keys.scan().prefix(prefix).collect().await.unwrap().len(), count);
            longest
        };
        let move_home = async {
            world.apply(NAME, with_home(held_by_all(), home)).await;
            is_moved.set(true);
        };
        let (longest, ()) = tokio::join!(futures::future::join_all(REGIONS.map(write)), move_home);
        pauses.extend(longest.into_iter().max());
    }
    pauses.sort();
    let (median, longest) = (pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
    eprintln!("{moves} moves paused writes for {median:.2?} (median), and at most {longest:.2?}");
    world.stop().await;
}
