//! Comparisons of `versus` that have a name: what a feature costs.

use crate::comparison::CLIENTS;
use crate::run::{Load, Target};
use crate::servers::Cluster;
use crate::session::Session;
use crate::versus::{self, Side};

/// Most gets of [`UNCACHED_KEYS`] read a file, and puts cause flushes and compactions within seconds.
const SMALL_BUFFERS: [&str; 4] = [
    "storage.block_cache_bytes=4MiB",
    "storage.record_cache_bytes=0",
    "storage.memtable_bytes=16MiB",
    "storage.flush_interval=1s",
];
const UNCACHED_KEYS: u64 = 200_000;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Preset {
    Security,
    Encryption,
    Http,
}

impl Preset {
    /// Runs all rounds, and returns the tables.
    ///
    /// # Errors
    /// As [`versus::measure`], or if the feature has had no effect.
    pub(crate) async fn measure(self, session: &mut Session) -> anyhow::Result<String> {
        let puts = [Target::Tombolo, Target::Library].map(|it| session.puts(it, CLIENTS));
        match self {
            Self::Security => {
                let cluster = Cluster { secure: true, ..Cluster::REGION };
                let tls = Side { cluster, ..Side::named("TLS, as an administrator") };
                let token = Side {
                    cluster,
                    load: |load| Load { has_token: true, ..load },
                    ..Side::named("TLS, with a token and grants")
                };
                versus::measure(session, &[Side::named("plaintext"), tls, token], &puts).await
            }
            Self::Encryption => encryption(session, puts).await,
            Self::Http => {
                let grpc = Side::named("three nodes");
                let http = Side { load: |it| Load { target: Target::Http, ..it }, ..grpc.clone() };
                versus::measure(session, &[grpc, http], &[puts[0].gets(), puts[0]]).await
            }
        }
    }
}

/// Measures a default region, and then one node in which the files' share of the work is largest.
async fn encryption(session: &mut Session, [grpc, library]: [Load; 2]) -> anyhow::Result<String> {
    let sides = with_and_without_key(session, &Side::named("three nodes"));
    let cached = versus::measure(session, &sides, &[library.gets(), grpc, library]).await?;
    // Their failures are reported.
    session.runs.clear();

    let small = Side {
        changes: SMALL_BUFFERS.map(str::to_owned).into(),
        cluster: Cluster::SINGLE_NODE,
        counts_flushes: true,
        ..Side::named("one node with small buffers")
    };
    let keys = if session.options.is_quick { grpc.keys } else { UNCACHED_KEYS };
    let loads = [grpc.gets(), library.gets(), library].map(|load| Load { keys, ..load });
    let sides = with_and_without_key(session, &small);
    Ok(cached + &versus::measure(session, &sides, &loads).await?)
}

/// The baseline comes first, if there is one.
fn with_and_without_key(session: &Session, common: &Side) -> Vec<Side> {
    let side = |name: &str| Side {
        name: format!("{}, {name}", common.name),
        is_concurrent: true,
        ..common.clone()
    };
    let (mut baseline, mut encrypted) = (side("baseline"), side("encrypted"));
    baseline.changes.push("baseline".to_owned());
    encrypted.cluster.encrypts_files = true;
    let baseline = session.environment.baseline.is_some().then_some(baseline);
    baseline.into_iter().chain([side("no key"), encrypted]).collect()
}
