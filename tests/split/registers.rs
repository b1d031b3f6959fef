//! A load of reads and writes whose history must be linearizable.

use std::{
    cell::{Cell, RefCell},
    ffi::OsString,
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::Child,
};
use tombolo_client::Keyspace;
use tombolo_core::{ShardId, split::ShardTree};
use tombolo_jepsen_check::{Action, Call, CheckResult, STEPS_MAX, check_calls};
use tombolo_testing::{Invocation, in_time};

/// Leaves the cores to the split.
pub(super) const PAUSE: Duration = Duration::from_millis(60);
/// Enough for a value to become a blob.
pub(super) const BLOB_BYTES: usize = 5000;

/// A client of registers.
pub(super) enum Caller {
    Library(Keyspace),
    /// A program, and the address of a node.
    Program(OsString, String),
    Python(Box<Child>),
}

impl Caller {
    /// Writes a number, or else reads. Returns what it has read.
    async fn call(&mut self, key: &str, number: Option<u64>) -> Option<u64> {
        let value = number.map(|it| format!("{it:0BLOB_BYTES$}"));
        let line = value.as_ref().map_or(format!("get {key}"), |it| format!("put {key} {it}"));
        let text = match (self, value) {
            (Self::Library(keys), Some(value)) => {
                keys.put(key, value).await.map(|_| String::new()).unwrap()
            }
            (Self::Library(keys), None) => {
                String::from_utf8(keys.get(key).await.unwrap().value()?.to_vec()).unwrap()
            }
            (Self::Program(program, address), _) => {
                let outcome =
                    Invocation::of(&*program).words(&line).words("-o raw").at(address).await;
                let is_absent = outcome.code == Some(3);
                (!is_absent).then(|| outcome.succeeds())?
            }
            (Self::Python(child), _) => {
                child.stdin.as_mut().unwrap().write_all((line + "\n").as_bytes()).await.unwrap();
                let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
                in_time("Python replies", lines.next_line()).await.unwrap().expect("no exception")
            }
        };
        text.trim().parse().ok()
    }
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

    pub(super) async fn exercise(&self, mut caller: Caller, is_done: &Cell<bool>) {
        let tick = || self.clock.replace(self.clock.get() + 1);
        let mut is_last = false;
        while !is_last {
            is_last = is_done.get();
            for (turn, (key, calls)) in self.calls.iter().cycle().take(6).enumerate() {
                let call = tick();
                let written = (turn % 2 == 0).then_some(call);
                let read = caller.call(key, written).await;
                let action = written.map_or(Action::Read(read), Action::Write);
                calls.borrow_mut().push(Call { action, call, ret: Some(tick()) });
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
