//! Sends puts from this process, over connections that stay open, for `open_loop`.
//!
//! As in the load generator, a gRPC call goes to the leader, and tells the server its deadline.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use tombolo_bench::etcd_proto as etcd;
use tombolo_bench::etcd_proto::kv_client::KvClient;
use tombolo_bench::etcd_proto::maintenance_client::MaintenanceClient;
use tombolo_client::{Client, Keyspace};
use tombolo_core::key_hash::shard_of_key;
use tombolo_net::{ChannelConfig, ChannelSecurity, address_of};
use tombolo_proto::v1;
use tombolo_proto::v1::kv_service_client::KvServiceClient;
use tonic::transport::Channel;
use tonic::{Code, Request};

use crate::calls::{self, NAMESPACE};
use crate::run::Target;
use crate::servers::Servers;

/// That of the load generator.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// The load generator's 16, less one so that three leaders get equally many.
const CONNECTIONS: usize = 15;

#[derive(Debug)]
pub(crate) enum Sender {
    Library(Keyspace),
    /// With the connections to each shard's leader. After a change of leaders, nodes forward the calls.
    Calls(Client, Vec<Vec<Channel>>),
    Etcd(Vec<Channel>),
}

impl Sender {
    /// # Errors
    /// If a leader is unknown, or cannot be reached.
    pub(crate) async fn connect(servers: &Servers, target: Target) -> anyhow::Result<Self> {
        if target == Target::Etcd {
            return Ok(Self::Etcd(to_leader_of_etcd(&servers.endpoints).await?));
        }
        let client = calls::connect(servers.endpoints.clone()).await?;
        if target == Target::Library {
            return Ok(Self::Library(client.namespace(NAMESPACE)));
        }
        let cluster = client.cluster().await?;
        let mut shards = vec![Vec::new(); cluster.shard_count as usize];
        for node in &cluster.nodes {
            let channels = open(&node.client_address, CONNECTIONS / cluster.nodes.len()).await?;
            for led in cluster.leaders.iter().filter(|it| it.leader_node_id == node.node_id) {
                if let Some(shard) = shards.get_mut(led.shard as usize) {
                    shard.clone_from(&channels);
                }
            }
        }
        ensure!(shards.iter().all(|it| !it.is_empty()), "a shard has no leader");
        Ok(Self::Calls(client, shards))
    }

    /// # Errors
    /// The code of a put that has failed.
    pub(crate) async fn put(&self, key: Bytes, value: Bytes) -> Result<(), Code> {
        let any = |channels: &[Channel]| channels[rand::random_range(0..channels.len())].clone();
        match self {
            Self::Library(keys) => {
                keys.put(key, value).deadline(TIMEOUT).await.map(drop).map_err(|it| it.code())
            }
            Self::Calls(client, shards) => {
                let shard = shard_of_key(&key, u16::try_from(shards.len()).unwrap_or(u16::MAX));
                let kind = Some(v1::value::Kind::Data(value));
                let request = with_deadline(v1::PutRequest {
                    namespace: NAMESPACE.to_owned(),
                    key,
                    value: Some(v1::Value { kind, ..Default::default() }),
                    request_id: Some(client.next_request_id()),
                    ..Default::default()
                });
                let mut leader = KvServiceClient::new(any(&shards[usize::from(shard.0)]));
                leader.put(request).await.map(drop).map_err(|it| it.code())
            }
            Self::Etcd(channels) => {
                let request = with_deadline(etcd::PutRequest { key, value, lease: 0 });
                KvClient::new(any(channels)).put(request).await.map(drop).map_err(|it| it.code())
            }
        }
    }
}

fn with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

async fn to_leader_of_etcd(members: &[String]) -> anyhow::Result<Vec<Channel>> {
    for member in members {
        let channels = open(member, CONNECTIONS).await?;
        let mut maintenance = MaintenanceClient::new(channels[0].clone());
        let status = maintenance.status(etcd::StatusRequest {}).await?.into_inner();
        if status.header.is_some_and(|it| it.member_id == status.leader) {
            return Ok(channels);
        }
    }
    bail!("etcd has no leader")
}

async fn open(address: &str, count: usize) -> anyhow::Result<Vec<Channel>> {
    // etcd closes connections that send pings while idle.
    let config = ChannelConfig { keep_alive_interval: None, ..ChannelConfig::default() };
    let mut channels = Vec::new();
    for _ in 0..count {
        let channel = config.connect(address_of(address), &ChannelSecurity::default()).await;
        channels.push(channel.with_context(|| format!("cannot connect to {address}"))?);
    }
    Ok(channels)
}
