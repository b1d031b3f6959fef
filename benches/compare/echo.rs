//! A server that replies to puts at once and stores nothing. It shows what the gRPC stack allows: no
//! database on top of it can be faster.
//!
//! `tombolo bench --target tombolo` takes it for a cluster with one node and one shard.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::net::TcpListener;
use tombolo_net::{Callers, Listener, Security};
use tombolo_proto::v1;
use tombolo_proto::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use tombolo_proto::v1::kv_service_server::SERVICE_NAME;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

/// Serves until the process ends.
///
/// # Errors
/// If the address is not free.
pub(crate) async fn serve(address: SocketAddr) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address).await?;
    let listener = Listener::new(listener, &Security::plaintext(), Callers::Anyone);
    let cluster = ClusterServiceServer::new(Cluster { address: address.to_string().into() });
    let server = tombolo_net::server().add_service(cluster).add_service(Puts);
    Ok(server.serve_with_incoming(listener.into_stream()).await?)
}

/// `KvService`, in which every call is a put.
#[derive(Clone, Debug)]
struct Puts;

impl NamedService for Puts {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for Puts {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            let mut grpc = Grpc::new(ProstCodec::default());
            Ok(grpc.unary(Reply, request).await)
        })
    }
}

struct Reply;

impl UnaryService<v1::PutRequest> for Reply {
    type Response = v1::PutResponse;
    type Future = std::future::Ready<Result<Response<v1::PutResponse>, Status>>;

    /// Replies with a message of the usual size.
    fn call(&mut self, _: Request<v1::PutRequest>) -> Self::Future {
        std::future::ready(Ok(Response::new(v1::PutResponse {
            context: Bytes::from_static(&[7; 16]),
            session_token: Bytes::from_static(&[7; 40]),
            dot: Some(v1::Dot { region: 1, incarnation: 1, seq: 1 }),
            hybrid_time: 1,
            ..v1::PutResponse::default()
        })))
    }
}

/// Describes this server as a cluster.
#[derive(Debug)]
struct Cluster {
    address: Arc<str>,
}

#[tonic::async_trait]
impl ClusterService for Cluster {
    async fn get_cluster(
        &self,
        _: Request<v1::GetClusterRequest>,
    ) -> Result<Response<v1::GetClusterResponse>, Status> {
        let client_address = self.address.to_string();
        Ok(Response::new(v1::GetClusterResponse {
            shard_count: 1,
            nodes: vec![v1::Node { node_id: 1, client_address, ..v1::Node::default() }],
            leaders: vec![v1::ShardLeader { shard: 0, leader_node_id: 1, term: 1 }],
            ..v1::GetClusterResponse::default()
        }))
    }

    async fn compact(
        &self,
        _: Request<v1::CompactRequest>,
    ) -> Result<Response<v1::CompactResponse>, Status> {
        Err(Status::unimplemented("this server stores nothing on disk"))
    }

    async fn reload_master_key(
        &self,
        _: Request<v1::ReloadMasterKeyRequest>,
    ) -> Result<Response<v1::ReloadMasterKeyResponse>, Status> {
        Err(Status::unimplemented("this server stores nothing on disk"))
    }

    async fn renew_data_keys(
        &self,
        _: Request<v1::RenewDataKeysRequest>,
    ) -> Result<Response<v1::RenewDataKeysResponse>, Status> {
        Err(Status::unimplemented("this server stores nothing on disk"))
    }

    async fn finish_upgrade(
        &self,
        _: Request<v1::FinishUpgradeRequest>,
    ) -> Result<Response<v1::FinishUpgradeResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        Err(Status::unimplemented("this server only echoes"))
    }

    async fn get_placement(
        &self,
        _: Request<v1::GetPlacementRequest>,
    ) -> Result<Response<v1::GetPlacementResponse>, Status> {
        Err(Status::unimplemented("this server only echoes"))
    }

    async fn update_placement(
        &self,
        _: Request<v1::UpdatePlacementRequest>,
    ) -> Result<Response<v1::UpdatePlacementResponse>, Status> {
        Err(Status::unimplemented("this server only echoes"))
    }

    async fn move_replica(
        &self,
        _: Request<v1::MoveReplicaRequest>,
    ) -> Result<Response<v1::MoveReplicaResponse>, Status> {
        Err(Status::unimplemented("this server only echoes"))
    }

    async fn cancel_removal(
        &self,
        _: Request<v1::CancelRemovalRequest>,
    ) -> Result<Response<v1::CancelRemovalResponse>, Status> {
        Err(Status::unimplemented("this server has no placement"))
    }

    async fn cancel_move(
        &self,
        _: Request<v1::CancelMoveRequest>,
    ) -> Result<Response<v1::CancelMoveResponse>, Status> {
        Err(Status::unimplemented("this server has no placement"))
    }

    async fn recover_shards(
        &self,
        _: Request<v1::RecoverShardsRequest>,
    ) -> Result<Response<v1::RecoverShardsResponse>, Status> {
        Err(Status::unimplemented("this server has no placement"))
    }

    async fn cancel_split(
        &self,
        _: Request<v1::CancelSplitRequest>,
    ) -> Result<Response<v1::CancelSplitResponse>, Status> {
        Err(Status::unimplemented("this server only echoes"))
    }

    async fn split_shards(
        &self,
        _: Request<v1::SplitShardsRequest>,
    ) -> Result<Response<v1::SplitShardsResponse>, Status> {
        Err(Status::unimplemented("this server only echoes"))
    }

    async fn drain_node(
        &self,
        _: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeResponse>, Status> {
        Err(Status::unimplemented("this server only echoes"))
    }

    async fn remove_node(
        &self,
        _: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        Err(Status::unimplemented("this server only echoes"))
    }

    async fn list_shards(
        &self,
        _: Request<v1::ListShardsRequest>,
    ) -> Result<Response<v1::ListShardsResponse>, Status> {
        Err(Status::unimplemented("this server only echoes"))
    }
}
