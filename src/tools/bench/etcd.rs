//! Calls to etcd.
//!
//! By default, all connections go to the leader, as with `--target-leader` of etcd's own benchmark.
//! A follower would forward puts and contact the leader for linearizable reads, whereas calls to
//! Tombolo go directly to the leader of the key's shard.
//!
//! Puts are durable, and gets and scans are linearizable (`serializable` is false).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tombolo_net::{ChannelSecurity, address_of};
use tonic::transport::Channel;

use crate::args::{BenchArgs, EtcdMembers};
use crate::etcd_proto::kv_client::KvClient;
use crate::etcd_proto::maintenance_client::MaintenanceClient;
use crate::etcd_proto::{PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest};
use crate::target::{CHANNEL, Failure, Target, TargetClient, open, with_deadline};
use crate::workload::{Pairs, ScanRange, Workload};

/// The default of etcd's `--max-txn-ops`.
const BATCH_KEYS_MAX: u64 = 128;
/// Well below the default of etcd's `--max-request-bytes`.
const BATCH_BYTES_MAX: u64 = 512 << 10;
const PRELOAD_CLIENTS: usize = 16;
/// Attempts per key.
const PRELOAD_ATTEMPTS: u32 = 20;
/// Grows with each attempt.
const PRELOAD_PAUSE: Duration = Duration::from_millis(10);

pub(crate) struct Etcd {
    channels: Vec<Channel>,
}

pub(crate) struct EtcdClient {
    kv: KvClient<Channel>,
}

/// Connects to the leader, or to all members.
pub(crate) async fn connect(args: &BenchArgs) -> anyhow::Result<Etcd> {
    let count = args.connection_count();
    let security = args.security()?;
    let members = match args.etcd_members {
        EtcdMembers::Leader => vec![find_leader(&args.endpoints, &security).await?],
        EtcdMembers::All => args.endpoints.iter().map(String::as_str).collect(),
    };
    let mut channels = Vec::with_capacity(count);
    for address in members.iter().cycle().take(count) {
        channels.append(&mut open(address, 1, &security).await?);
    }
    Ok(Etcd { channels })
}

async fn find_leader<'a>(
    endpoints: &'a [String],
    security: &ChannelSecurity,
) -> anyhow::Result<&'a str> {
    for address in endpoints {
        let channel = CHANNEL.open(address_of(address), security)?;
        let status = MaintenanceClient::new(channel).status(StatusRequest {}).await;
        let status = status.with_context(|| format!("cannot query {address}"))?.into_inner();
        if status.header.is_some_and(|it| it.member_id != 0 && it.member_id == status.leader) {
            return Ok(address);
        }
    }
    bail!("none of {} is the leader of the etcd cluster; specify all members", endpoints.join(", "))
}

/// Stores every key once, in transactions, except those of an earlier run.
pub(crate) async fn preload(etcd: &Etcd, args: &BenchArgs) -> anyhow::Result<()> {
    let batch_keys = batch_keys(args.value_bytes);
    let next = Arc::new(AtomicU64::new(args.stored_keys.min(args.keys)));
    let mut clients = JoinSet::new();
    for number in 0..PRELOAD_CLIENTS {
        let (mut client, next) = (etcd.client(number), Arc::clone(&next));
        let workload = Workload::of(args);
        clients.spawn(async move {
            loop {
                let first = next.fetch_add(batch_keys, Ordering::Relaxed);
                if workload.keys <= first {
                    return anyhow::Ok(());
                }
                let numbers = first..workload.keys.min(first + batch_keys);
                let batch: Vec<_> = numbers.map(|number| workload.preload(number)).collect();
                client.store(&batch).await?;
            }
        });
    }
    while let Some(result) = clients.join_next().await {
        result??;
    }
    Ok(())
}

fn batch_keys(value_bytes: u32) -> u64 {
    (BATCH_BYTES_MAX / u64::from(value_bytes.max(1))).clamp(1, BATCH_KEYS_MAX)
}

impl EtcdClient {
    async fn put_all(
        &mut self,
        pairs: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) -> Result<(), Failure> {
        let put =
            |(key, value)| RequestOp { request_put: Some(PutRequest { key, value, lease: 0 }) };
        let success = pairs.into_iter().map(put).collect();
        self.kv.txn(with_deadline(TxnRequest { success })).await?;
        Ok(())
    }

    /// Stores keys in one transaction. If that fails, as with lower limits than etcd's defaults,
    /// stores them one by one.
    async fn store(&mut self, batch: &[(Bytes, Bytes)]) -> anyhow::Result<()> {
        if self.put_all(batch.to_vec()).await.is_ok() {
            return Ok(());
        }
        for (key, value) in batch {
            let mut attempt = 0;
            while let Err(failure) = self.put(key.clone(), value.clone()).await {
                attempt += 1;
                if attempt == PRELOAD_ATTEMPTS {
                    bail!("{} (after {attempt} attempts)", failure.0);
                }
                sleep(PRELOAD_PAUSE * attempt).await;
            }
        }
        Ok(())
    }
}

impl Target for Etcd {
    type Client = EtcdClient;

    fn client(&self, number: usize) -> EtcdClient {
        let channel = self.channels[number % self.channels.len()].clone();
        EtcdClient { kv: KvClient::new(channel).max_decoding_message_size(usize::MAX) }
    }

    fn connections(&self) -> usize {
        self.channels.len()
    }
}

impl TargetClient for EtcdClient {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.kv.put(with_deadline(PutRequest { key, value, lease: 0 })).await?;
        Ok(())
    }

    async fn get(&mut self, key: Bytes) -> Result<(), Failure> {
        let request = RangeRequest { key, ..RangeRequest::default() };
        let reply = self.kv.range(with_deadline(request)).await?.into_inner();
        if reply.kvs.is_empty() { Err(Failure::absent()) } else { Ok(()) }
    }

    async fn scan(&mut self, range: ScanRange) -> Result<usize, Failure> {
        let (key, range_end, limit) = (range.start, range.end, range.limit.cast_signed());
        let request = RangeRequest { key, range_end, limit, serializable: false };
        Ok(self.kv.range(with_deadline(request)).await?.into_inner().kvs.len())
    }

    async fn commit(&mut self, pairs: Pairs) -> Result<(), Failure> {
        self.put_all(pairs).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_is_limited_in_keys_and_in_bytes() {
        assert_eq!([0, 256, 64 << 10, 1 << 20].map(batch_keys), [128, 128, 8, 1]);
    }
}
