//! The two steps with which an erasure begins, each on the leader of a shard.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tombolo_edge::{
    ask::{Question, decode, encode},
    gateway::Gateway,
    hosts::Route,
    status::catalog_error_status,
};
use tombolo_shard::{Shard, catalog::wait_end};
use tonic::Status;

/// A shard answers after this time, so that the caller can show its progress.
const DELETE_TIME_MAX: Duration = Duration::from_secs(5);

/// Deletes a range of users' keys.
#[derive(Clone, prost::Message)]
pub struct DeleteToErase {
    #[prost(uint32, tag = "1")]
    pub(super) namespace: u32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) start: Bytes,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(super) end: Option<Bytes>,
}

#[derive(Clone, prost::Message)]
pub struct Deleted {
    #[prost(uint64, tag = "1")]
    pub(super) keys: u64,
    #[prost(bool, tag = "2")]
    pub(super) is_complete: bool,
    /// The leader's hybrid time after the deletion.
    #[prost(fixed64, tag = "3")]
    pub(super) time: u64,
}

impl Question for DeleteToErase {
    const NAME: &'static str = "delete-to-erase";
    const ROUTE: Route = Route::Leader;
    type Answer = Deleted;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        shard: &Shard,
        deadline: Instant,
    ) -> Result<Deleted, Status> {
        gateway.routing.require_leader(shard)?;
        let namespace = gateway.namespace_of_number(self.namespace, deadline).await?;
        gateway.require_held(shard, namespace.id, deadline).await?;
        let (keys, until) =
            ((&self.start[..], self.end.as_deref()), wait_end(DELETE_TIME_MAX, deadline));
        let deleted = shard.delete_to_erase(&namespace, keys, (until, deadline)).await;
        let (keys, is_complete) = deleted.map_err(|error| gateway.status(error))?;
        let time = shard.next_timestamp(deadline).await.map_err(|error| gateway.status(error))?;
        Ok(Deleted { keys, is_complete, time: time.to_bits() })
    }
}

/// Writes an erasure to the catalog. The answer is its entry.
#[derive(Clone, prost::Message)]
pub struct RecordErasure {
    /// Its namespace, selection and time.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) erasure: Bytes,
    #[prost(uint32, optional, tag = "2")]
    pub(super) place: Option<u32>,
}

impl Question for RecordErasure {
    const NAME: &'static str = "record-erasure";
    const INCLUDES_CATALOG: bool = true;
    const ROUTE: Route = Route::Leader;
    type Answer = Bytes;
    type Context = Gateway;

    async fn answer(
        &self,
        gateway: &Gateway,
        _: &Shard,
        deadline: Instant,
    ) -> Result<Bytes, Status> {
        let (namespace, erasure) = decode(&self.erasure)?;
        let place = self.place.and_then(|place| place.try_into().ok());
        let recorded = gateway.catalog().record_erasure(namespace, erasure, place, deadline).await;
        Ok(encode(&recorded.map_err(|error| catalog_error_status(gateway.topology(), error))?))
    }
}
