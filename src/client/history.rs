//! The history of one key.

use std::{cmp::Reverse, future::IntoFuture};

use bytes::Bytes;
use futures::future::BoxFuture;
use tombolo_proto::v1::{self, history_service_client::HistoryServiceClient};

use crate::client::Plan;
use crate::error::Result;
use crate::keyspace::Keyspace;
use crate::regions::{Purpose, Trip};
use crate::router::Target;
use crate::types::IntoBytes;

/// The server's limit for one page.
const PAGE_SIZE_MAX: usize = 1000;

/// A request for the history of a key. Awaiting it reads pages up to the limit, and joins them into one
/// reply. Its `next_page_token` is empty unless the limit has ended it.
#[derive(Clone, Debug)]
#[must_use = "it does nothing until it is awaited"]
pub struct History {
    keys: Keyspace,
    key: Bytes,
    limit: usize,
    value_bytes_max: u32,
    page_token: String,
}

impl Keyspace {
    /// Lists the writes of a key that the contacted region's change log and ledger still have, newest
    /// first, each with what has become of it. It fails like any read.
    ///
    /// ```no_run
    /// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
    /// let history = client.namespace("carts").history("ada").limit(20).await?;
    /// for write in &history.writes {
    ///     println!("{:?} in {}: {:?}", write.kind(), write.origin_region, write.state());
    /// }
    /// if let Some(since) = history.complete_since {
    ///     println!("writes up to {since} may be missing");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn history(&self, key: impl IntoBytes) -> History {
        let (keys, key) = (self.clone(), key.into_bytes());
        History { keys, key, limit: 100, value_bytes_max: 0, page_token: String::new() }
    }
}

impl History {
    /// The most writes; 100 by default. The key's current values are listed even if they are more.
    pub fn limit(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    /// Cuts longer values to this length; 4 KiB by default, at most 1 MiB.
    pub fn value_bytes_max(self, value_bytes_max: u32) -> Self {
        Self { value_bytes_max, ..self }
    }

    /// Continues after the reply with this `next_page_token`.
    pub fn after(self, page_token: impl Into<String>) -> Self {
        Self { page_token: page_token.into(), ..self }
    }

    async fn read(self) -> Result<v1::GetHistoryResponse> {
        let (mut writes, mut page_token) = (Vec::new(), self.page_token.clone());
        let mut unreachable = Vec::new();
        loop {
            let mut page = self.page(self.limit - writes.len(), page_token).await?;
            writes.append(&mut page.writes);
            if unreachable.is_empty() {
                unreachable.append(&mut page.unreachable);
            }
            if page.next_page_token.is_empty() || self.limit <= writes.len() {
                writes.sort_by_key(|write| Reverse(write.hybrid_time));
                return Ok(v1::GetHistoryResponse { writes, unreachable, ..page });
            }
            page_token = page.next_page_token;
        }
    }

    async fn page(&self, size: usize, page_token: String) -> Result<v1::GetHistoryResponse> {
        let (client, namespace) = (&self.keys.client, self.keys.name());
        let request = v1::GetHistoryRequest {
            namespace: namespace.to_owned(),
            key: self.key.clone(),
            page_size: i32::try_from(size.clamp(1, PAGE_SIZE_MAX)).unwrap_or(0),
            page_token,
            value_bytes_max: self.value_bytes_max,
        };
        let (deadline, bytes_max) = (client.deadline(None), client.inner.config.max_reply_bytes);
        let purpose = || Purpose::Latest(self.key.clone());
        let trip = Trip::new(client, &namespace.into(), deadline, purpose);
        let target = Target::HostOf(vec![self.key.clone()]);
        // The contacted node waits for the leader of the shard before it replies.
        let plan = Plan { may_wait: true, ..Plan::idempotent(target, deadline) };
        let call = client.call_on(trip, plan, request, |node, request| async move {
            let service = HistoryServiceClient::new(node.channel);
            service.max_decoding_message_size(bytes_max).get_history(request).await
        });
        call.await
    }
}

impl IntoFuture for History {
    type Output = Result<v1::GetHistoryResponse>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.read())
    }
}
