//! The amount of data and memory with which `join` and `split` run.

use clap::Args;

use crate::comparison::CLIENTS;
use crate::run::{Load, Target};
use crate::servers::{Cluster, Servers};
use crate::session::Session;
use crate::variant::{SHARED_DISK, Variant};

const QUICK_KEYS: u64 = 20_000;
const SMALL_KEYS_MAX: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct SizeArgs {
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(10..=1_000_000_000))]
    keys: u64,
    /// Size of each value
    #[arg(long, value_name = "BYTES", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    value_bytes: u32,
    /// Memory budget of each node
    #[arg(long, value_name = "MIB", default_value_t = 1024)]
    memory: u64,
}

impl SizeArgs {
    /// Starts a cluster with the memory budget.
    ///
    /// # Errors
    /// If a node does not start.
    pub(crate) async fn start(
        self,
        session: &Session,
        cluster: Cluster,
    ) -> anyhow::Result<Servers> {
        let budget = format!("memory_bytes={}MiB", self.memory);
        Variant::parse(&[&*budget, SHARED_DISK], &session.environment)?
            .start(&session.environment, cluster)
            .await
    }

    /// Whether jobs on this data take seconds instead of minutes.
    pub(crate) const fn is_small(self) -> bool {
        self.keys <= SMALL_KEYS_MAX
    }

    /// Puts to all keys.
    pub(crate) fn load(self, session: &Session) -> Load {
        let keys = if session.options.is_quick { self.keys.min(QUICK_KEYS) } else { self.keys };
        let puts = session.puts(Target::Library, CLIENTS);
        Load { keys, value_bytes: self.value_bytes, warmup: 0, ..puts }
    }
}
