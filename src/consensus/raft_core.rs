//! The Raft core of a replica: an instance of openraft, and what it takes to start another one.
//!
//! openraft reads the members of a group from the data only when it starts. A replica that has lost
//! its data therefore gets a second core when the data is back ([`crate::rebuild`]).

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use openraft::Raft;
use tokio::sync::watch;

use crate::log_store::{LogStore, until_synced};
use crate::network::client::GroupNetwork;
use crate::state_machine::StateMachine;
use crate::types::TypeConfig;

pub(crate) type RaftCore = Raft<TypeConfig, StateMachine>;

/// Everything that a core is made of.
pub(crate) struct Parts {
    pub(crate) node: u64,
    pub(crate) config: Arc<openraft::Config>,
    pub(crate) network: GroupNetwork,
    pub(crate) log: LogStore,
    pub(crate) machine: StateMachine,
}

impl Parts {
    /// Loads and starts a core, which starts no elections yet.
    async fn start(&self, in_use: &watch::Sender<()>) -> io::Result<RaftCore> {
        self.machine.set_loaded(false);
        let (network, log, machine) =
            (self.network.clone(), self.log.clone(), self.machine.for_core(in_use));
        let raft = Raft::build(self.node, self.config.clone(), network, log, machine);
        let raft = raft.await.map_err(io::Error::other)?;
        self.machine.set_loaded(true);
        raft.runtime_config().elect(false);
        raft.run();
        Ok(raft)
    }
}

/// The cores of one replica. At most one is running.
pub(crate) struct Cores {
    parts: Parts,
    first: RaftCore,
    second: OnceLock<RaftCore>,
    /// Locked while the first core is being replaced.
    replacing: tokio::sync::Mutex<()>,
    is_shut_down: AtomicBool,
    /// Has a receiver for each state machine that openraft still has.
    in_use: watch::Sender<()>,
}

impl Cores {
    pub(crate) async fn start(parts: Parts) -> io::Result<Self> {
        let in_use = watch::Sender::new(());
        let first = parts.start(&in_use).await?;
        let (second, replacing) = (OnceLock::new(), tokio::sync::Mutex::default());
        Ok(Self { parts, first, second, replacing, is_shut_down: AtomicBool::new(false), in_use })
    }

    /// Returns the latest core. During a replacement it is stopped, and calls to it fail.
    pub(crate) fn current(&self) -> &RaftCore {
        self.second.get().unwrap_or(&self.first)
    }

    pub(crate) fn machine(&self) -> &StateMachine {
        &self.parts.machine
    }

    /// Stops the first core, calls `stopped`, and starts a second one from the log and the data.
    /// Not cancel safe.
    pub(crate) async fn replace(&self, stopped: impl FnOnce()) -> io::Result<()> {
        let _replacing = self.replacing.lock().await;
        if self.is_shut_down() || self.second.get().is_some() {
            return Err(io::Error::other("the Raft core cannot be replaced any more"));
        }
        self.first.shutdown().await.map_err(io::Error::other)?;
        stopped();
        // openraft takes everything that it finds in the log as durable.
        until_synced(&self.parts.network.log).await?;
        let second = self.parts.start(&self.in_use).await?;
        self.second.get_or_init(|| second);
        Ok(())
    }

    /// Whether another core has taken the place of one that has stopped.
    pub(crate) async fn was_replaced(&self, stopped: &RaftCore) -> bool {
        let _replacing = self.replacing.lock().await;
        !std::ptr::eq(self.current(), stopped)
    }

    /// Stops the running core for good. Idempotent.
    pub(crate) async fn shut_down(&self) -> io::Result<()> {
        self.is_shut_down.store(true, Ordering::Release);
        let _replacing = self.replacing.lock().await;
        self.current().shutdown().await.map_err(io::Error::other)
    }

    /// Waits until nothing is applied any more. openraft's worker outlives its core by the work that
    /// it has queued.
    pub(crate) async fn wait_for_worker(&self) {
        self.in_use.closed().await;
    }

    pub(crate) fn is_shut_down(&self) -> bool {
        self.is_shut_down.load(Ordering::Acquire)
    }
}
