//! A planned move only pauses writes. `scripts/bench move` measures for how long.

use std::cell::Cell;

use tombolo_testing::world::{held_by_all, with_home};

use super::*;

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn writes_resume_after_each_move() {
        let world = World::start().await;
        world.create(NAME, pb::Rule::Lww, with_home(held_by_all(), "us")).await;
        for home in ["eu", "ap"] {
            let is_moved = Cell::new(false);
            let write = async |region: &str| {
                let (keys, prefix) =
                    (world.client(region).namespace(NAME), format!("{home}/{region}/"));
                let (mut count, mut is_last) = (0, false);
                while !is_last {
                    (count, is_last) = (count + 1, is_moved.get());
                    keys.put(format!("{prefix}{count}"), "1").await.unwrap();
                }
                assert_eq!(keys.scan().prefix(prefix).collect().await.unwrap().len(), count);
            };
            let move_home = async {
                world.apply(NAME, with_home(held_by_all(), home)).await;
                is_moved.set(true);
            };
            tokio::join!(futures::future::join_all(REGIONS.map(write)), move_home);
        }
        world.stop().await;
    }
}
