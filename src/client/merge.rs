//! The results of merge functions in reads.

use crate::error::{Error, Result};
use crate::types::GetResult;
use bytes::Bytes;
use tombolo_proto::v1;

/// What the namespace's merge function makes of the concurrent versions of a key.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Merged {
    Value(Bytes),
    /// The function deletes the key.
    Deleted,
    /// The conflict stays open. Only with the reason `Unavailable` can another read of the same versions
    /// have a result.
    Failed(v1::MergeError),
}

/// The result of [`Get::merged`](crate::Get::merged).
///
/// ```no_run
/// # async fn example(client: tombolo_client::Client) -> tombolo_client::Result<()> {
/// let carts = client.namespace("carts");
/// let cart = carts.get("ada").merged().await?;
/// match cart.value() {
///     Some(value) => println!("the cart is {value:?}"),
///     None if cart.is_unresolved() => println!("choose among {:?}", cart.read.versions),
///     None => println!("there is no cart"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct MergedResult {
    /// The versions as they are stored. A write with this context replaces all of them.
    pub read: GetResult,
    /// `None` unless the key has several versions and the namespace has a merge function.
    pub merged: Option<Merged>,
    /// Whether only another region may write the key, and may have a newer value.
    pub(crate) is_outside_home: bool,
}

impl MergedResult {
    pub(crate) fn new(
        read: GetResult,
        merged: Option<v1::Merged>,
        error: Option<v1::MergeError>,
        is_outside_home: bool,
    ) -> Result<Self> {
        let merged = match merged.map(|it| (it.deleted, it.value.and_then(|value| value.kind))) {
            None => error.map(Merged::Failed),
            Some((true, _)) => Some(Merged::Deleted),
            Some((false, Some(v1::value::Kind::Data(data)))) => Some(Merged::Value(data)),
            Some((false, _)) => return Err(Error::protocol("a merged value without data")),
        };
        Ok(Self { read, merged, is_outside_home })
    }

    /// The key's only value, or the merged one. `None` if the key is absent, the function deletes it, or
    /// the conflict [is unresolved](Self::is_unresolved).
    pub fn value(&self) -> Option<&Bytes> {
        match &self.merged {
            Some(Merged::Value(value)) => Some(value),
            _ => self.read.try_value().ok().flatten(),
        }
    }

    /// Whether the key has several versions, and no function has merged them.
    pub fn is_unresolved(&self) -> bool {
        self.read.in_conflict() && matches!(self.merged, None | Some(Merged::Failed(_)))
    }
}

impl From<GetResult> for MergedResult {
    fn from(read: GetResult) -> Self {
        Self { read, merged: None, is_outside_home: false }
    }
}
