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
    Released(Released),
}

impl Caller {
    /// Writes a number, or else reads. Returns what it has read.
    async fn call(&mut self, key: &str, number: Option<u64>) -> Option<u64> {
        let text = match (self, number.map(|it| format!("{it:0BLOB_BYTES$}"))) {
            (Self::Library(keys), Some(value)) => {
                keys.put(key, value).await.map(|_| String::new()).unwrap()
            }
            (Self::Library(keys), None) => {
                String::from_utf8(keys.get(key).await.unwrap().value()?.to_vec()).unwrap()
            }
            (Self::Released(client), Some(value)) => {
                client.run("default", &format!("put {key} {value}")).await
            }
            (Self::Released(client), None) => client.run("default", &format!("get {key}")).await,
        };
        text.trim().parse().ok()
    }
}

/// A client of an earlier release.
pub(super) enum Released {
    /// A program, and the address of a node.
    Program(OsString, String),
    Python(Box<Child>),
}

impl Released {
    /// Executes a command of the program. Returns its output, which is empty for an absent key.
    pub(super) async fn run(&mut self, namespace: &str, line: &str) -> String {
        match self {
            Self::Program(program, address) => {
                let command = Invocation::of(&*program).words(line).args(["-n", namespace]);
                let outcome = command.words("-o raw").at(address).await;
                let is_absent = outcome.code == Some(3) && line.starts_with("get ");
                if is_absent { String::new() } else { outcome.succeeds() }
            }
            Self::Python(child) => {
                let line = format!("{namespace} {line}\n");
                child.stdin.as_mut().unwrap().write_all(line.as_bytes()).await.unwrap();
                let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
                in_time("Python replies", lines.next_line()).await.unwrap().expect("no exception")
            }
        }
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
