//! Counts keys: exactly by a scan, or per namespace from what the nodes keep in memory.

use crate::admin::{Admin, call_any};
use crate::error::Result;
use crate::retry::Safety;
use crate::scan::Scan;
use futures::{StreamExt, TryStreamExt, stream};
use tombolo_proto::v1::{self, namespace_service_client::NamespaceServiceClient};

/// The server's limit for one call.
const NAMES_MAX: usize = 64;
const CALLS_MAX: usize = 8;

impl Scan {
    /// Counts the keys that the scan returns. A node reads them, but not their values. For a
    /// whole namespace, [`Admin::namespace_sizes`] is much cheaper.
    ///
    /// ```no_run
    /// # async fn example(keys: tombolo_client::Keyspace) -> tombolo_client::Result<()> {
    /// println!("{} carts", keys.scan().prefix("cart:").count().await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As any read.
    pub async fn count(self) -> Result<u64> {
        self.keys_only().sum_counts().await
    }
}

impl Admin {
    /// Returns the number of keys and bytes that namespaces have in this region. Omits those that do
    /// not exist or of which the caller may not read all keys.
    ///
    /// # Errors
    /// As any read.
    pub async fn namespace_sizes<I>(&self, names: I) -> Result<Vec<v1::NamespaceSize>>
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        let names: Vec<String> = names.into_iter().map(Into::into).collect();
        let batches: Vec<_> = names.chunks(NAMES_MAX).map(<[String]>::to_vec).collect();
        let calls = stream::iter(batches).map(|names| self.sizes_of(names));
        calls.buffered(CALLS_MAX).try_concat().await
    }

    async fn sizes_of(&self, names: Vec<String>) -> Result<Vec<v1::NamespaceSize>> {
        let (safety, request) = (Safety::Idempotent, v1::ListNamespaceSizesRequest { names });
        Ok(call_any!(self, safety, NamespaceServiceClient, list_namespace_sizes, request)?.sizes)
    }
}
