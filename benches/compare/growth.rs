//! How throughput, memory and CPU time change with the size of a cluster, of its data and of the load.
//!
//! Each series changes one parameter. Those of clients and values include etcd.

use clap::ValueEnum;

use crate::run::{Load, Operation, Run, Target};
use crate::session::Session;

pub(crate) const FEW_KEYS: u64 = 10_000;
pub(crate) const MANY_KEYS: u64 = 10_000_000;

const CLIENTS: u32 = 64;
/// Limits the data of a run with large values.
const DATA_BYTES_MAX: u64 = 64 << 20;
/// From this size of a value, puts by all clients can take longer than a second.
const LARGE_VALUE_BYTES: u32 = 1 << 20;
const LARGE_VALUE_SECONDS: u32 = 8;

/// A parameter that grows. In the order in which the series are measured and shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Series {
    /// 1 to 1,024 clients
    Clients,
    /// Values of 16 bytes to 1 MiB
    Values,
    /// 1 to 256 shards
    Shards,
    /// 1 to 5 regions
    Regions,
    /// 10,000 to 10 million keys
    Keys,
}

impl Series {
    /// The name on the command line, of the part in the results, and of files.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Values => "values",
            Self::Shards => "shards",
            Self::Regions => "regions",
            Self::Keys => "keys",
        }
    }

    /// The parameter of a run.
    pub(crate) fn parameter(self, run: &Run) -> u64 {
        match self {
            Self::Clients => run.clients.into(),
            Self::Values => run.value_bytes.into(),
            Self::Shards => run.shards.into(),
            Self::Regions => run.regions as u64,
            Self::Keys => run.keys,
        }
    }

    /// A short form of a parameter.
    pub(crate) fn label(self, parameter: u64) -> String {
        let units = match self {
            Self::Values => [(1 << 20, " MiB"), (1 << 10, " KiB"), (1, " B")],
            _ => [(1_000_000, "M"), (1000, "k"), (1, "")],
        };
        let unit =
            units.into_iter().find(|(size, _)| parameter.is_multiple_of(*size)).unwrap_or(units[2]);
        format!("{}{}", parameter / unit.0, unit.1)
    }

    /// Measures the series, and records the results in `session`. `keys_max` limits the number of keys.
    ///
    /// # Errors
    /// If servers do not start, or no operation of a measurement succeeds.
    pub(crate) async fn measure(self, session: &mut Session, keys_max: u64) -> anyhow::Result<()> {
        match self {
            Self::Clients | Self::Values => self.compare(session).await,
            Self::Shards => {
                for shards in session.options.choose(&[1, 4, 16, 64, 256]) {
                    self.measure_cluster(session, Some(shards), 1).await?;
                }
                Ok(())
            }
            Self::Regions => {
                let shards = session.options.shards;
                for regions in session.options.choose(&[1, 2, 3, 4, 5]) {
                    self.measure_cluster(session, shards, regions).await?;
                }
                Ok(())
            }
            Self::Keys => self.measure_keys(session, keys_max).await,
        }
    }

    /// Measures Tombolo and etcd with several clients or sizes of values.
    async fn compare(self, session: &mut Session) -> anyhow::Result<()> {
        let tombolo = session.environment.start_tombolo(session.options.shards, 1).await?;
        let etcd = session.environment.start_etcd().await?;
        let parameters = match self {
            Self::Clients => session.options.choose(&[1, 4, 16, 64, 256, 1024]),
            _ => session.options.choose(&[16, 256, 4096, 65_536, 1_048_576]),
        };
        for parameter in parameters {
            for op in [Operation::Put, Operation::Get] {
                for round in 1..=session.options.rounds {
                    for target in [Target::Tombolo, Target::Library, Target::Etcd] {
                        let mut load = session.puts(target, CLIENTS);
                        match self {
                            Self::Clients => load.clients = parameter,
                            _ => load.value_bytes = parameter,
                        }
                        load.op = op;
                        load.keys = load.keys.min(DATA_BYTES_MAX / u64::from(load.value_bytes));
                        if load.value_bytes >= LARGE_VALUE_BYTES {
                            load.seconds = load.seconds.max(LARGE_VALUE_SECONDS);
                        }
                        let servers = if target == Target::Etcd { &etcd } else { &tombolo };
                        session.measure(servers, self.name(), round, load).await?;
                    }
                }
            }
        }
        tombolo.stop().await?;
        etcd.stop().await
    }

    /// Measures puts and gets in a new cluster.
    async fn measure_cluster(
        self,
        session: &mut Session,
        shards: Option<u16>,
        regions: usize,
    ) -> anyhow::Result<()> {
        let servers = session.environment.start_tombolo(shards, regions).await?;
        for round in 1..=session.options.rounds {
            for op in [Operation::Put, Operation::Get] {
                let load = session.puts(Target::Tombolo, CLIENTS);
                session.measure(&servers, self.name(), round, Load { op, ..load }).await?;
            }
        }
        servers.stop().await
    }

    /// Measures one cluster whose data grows.
    async fn measure_keys(self, session: &mut Session, keys_max: u64) -> anyhow::Result<()> {
        let grown = session.environment.start_tombolo(session.options.shards, 1).await?;
        let sizes = (0..).map(|power| FEW_KEYS * 10u64.pow(power));
        let mut load = session.puts(Target::Tombolo, CLIENTS);
        for keys in sizes.take_while(|&keys| keys <= keys_max) {
            load.keys = keys;
            session.store_keys(&grown, load).await?;
            for round in 1..=session.options.rounds {
                for op in [Operation::Get, Operation::Put] {
                    session.measure(&grown, self.name(), round, Load { op, ..load }).await?;
                }
            }
        }
        grown.stop().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_of_parameters_are_short() {
        let keys = [1, 1024, 10_000, 100_000, 10_000_000].map(|it| Series::Keys.label(it));
        assert_eq!(keys, ["1", "1024", "10k", "100k", "10M"]);
        let values = [16, 4096, 1 << 20].map(|it| Series::Values.label(it));
        assert_eq!(values, ["16 B", "4 KiB", "1 MiB"]);
    }
}
