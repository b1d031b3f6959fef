//! A load of reads and writes whose history must be linearizable.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use tombolo_client::Keyspace;
use tombolo_core::{ShardId, split::ShardTree};
use tombolo_jepsen_check::{Action, Call, CheckResult, STEPS_MAX, check_calls};

/// Leaves the cores to the split.
pub(super) const PAUSE: Duration = Duration::from_millis(60);
/// Enough for a value to become a blob.
pub(super) const BLOB_BYTES: usize = 5000;

/// Writes a number, or else reads. Returns what it has read.
async fn write_or_read(keys: &Keyspace, key: &str, number: Option<u64>) -> Option<u64> {
    if let Some(number) = number {
        keys.put(key, format!("{number:0BLOB_BYTES$}")).await.unwrap();
        return None;
    }
    str::from_utf8(keys.get(key).await.unwrap().value()?).unwrap().parse().ok()
}

/// The calls on one key in each of three founding shards.
pub(super) struct Registers {
    calls: [(String, RefCell<Vec<Call>>); 3],
    clock: Cell<u64>,
}

impl Registers {
    pub(super) fn new(prefix: &str) -> Self {
        let key_in = |shard| {
            let mut keys = (0..1000).map(|number| format!("{prefix}{number}"));
            keys.find(|key| ShardTree::new(3).contains(ShardId(shard), key.as_bytes())).unwrap()
        };
        Self { calls: [0, 1, 2].map(|it| (key_in(it), RefCell::default())), clock: Cell::new(0) }
    }

    pub(super) fn check(self) {
        for (key, calls) in self.calls {
            let calls = calls.into_inner();
            assert_eq!(
                check_calls(&calls, STEPS_MAX),
                CheckResult::Linearizable,
                "{key}: {calls:?}"
            );
        }
    }

    pub(super) async fn exercise(&self, keys: Keyspace, is_done: &Cell<bool>) {
        let tick = || self.clock.replace(self.clock.get() + 1);
        let mut is_last = false;
        while !is_last {
            is_last = is_done.get();
            for (turn, (key, calls)) in self.calls.iter().cycle().take(6).enumerate() {
                let call = tick();
                let written = (turn % 2 == 0).then_some(call);
                let read = write_or_read(&keys, key, written).await;
                let action = written.map_or(Action::Read(read), Action::Write);
                calls.borrow_mut().push(Call { action, call, ret: Some(tick()) });
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
