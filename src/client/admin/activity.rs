//! What the region is busy with, and what has happened in it.

use tombolo_proto::v1::{self, activity_service_client::ActivityServiceClient};

use super::{Admin, call_any};
use crate::error::Result;
use crate::retry::Safety;

impl Admin {
    /// Returns request rates and latencies, the resources of each node, and the busiest shards.
    ///
    /// # Errors
    /// As any read.
    pub async fn load(&self, request: v1::GetLoadRequest) -> Result<v1::GetLoadResponse> {
        call_any!(self, Safety::Idempotent, ActivityServiceClient, get_load, request)
    }

    /// Lists the most requested keys that the caller may read. A `limit` of 0 means 20.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub async fn list_hot_keys(
        &self,
        namespace: Option<&str>,
        limit: u32,
    ) -> Result<v1::ListHotKeysResponse> {
        let request =
            v1::ListHotKeysRequest { namespace: namespace.unwrap_or_default().to_owned(), limit };
        call_any!(self, Safety::Idempotent, ActivityServiceClient, list_hot_keys, request)
    }

    /// Lists the latest slow requests with their stages. A `limit` of 0 means 100.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub async fn list_slow_requests(
        &self,
        namespace: Option<&str>,
        limit: u32,
    ) -> Result<v1::ListSlowRequestsResponse> {
        let namespace = namespace.unwrap_or_default().to_owned();
        let request = v1::ListSlowRequestsRequest { namespace, limit };
        call_any!(self, Safety::Idempotent, ActivityServiceClient, list_slow_requests, request)
    }

    /// Lists the latest elections, moves, repairs, policy changes and other events.
    ///
    /// # Errors
    /// If a kind is unknown, and as [`load`](Self::load).
    pub async fn list_events(
        &self,
        request: v1::ListEventsRequest,
    ) -> Result<v1::ListEventsResponse> {
        call_any!(self, Safety::Idempotent, ActivityServiceClient, list_events, request)
    }

    /// Lists the background tasks of each node, with their last pass and last error.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub async fn list_tasks(&self) -> Result<v1::ListTasksResponse> {
        let request = v1::ListTasksRequest {};
        call_any!(self, Safety::Idempotent, ActivityServiceClient, list_tasks, request)
    }
}
