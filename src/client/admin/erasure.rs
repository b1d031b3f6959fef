//! Erasure of keys from all files of all regions.

use std::time::{SystemTime, UNIX_EPOCH};

use tombolo_core::{
    HybridTime, NamespaceId,
    erasure::{ErasureSet, Selection},
};
use tombolo_proto::v1::{self, erasure_service_client::ErasureServiceClient};

use super::{Admin, PAGE_SIZE, call_any};
use crate::client::Plan;
use crate::error::{Error, Result};
use crate::retry::Safety;

/// One erasure. It has only a hash of its key or prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Erasure {
    pub id: String,
    /// What was written until then is erased. It has whole milliseconds, and includes the last one.
    pub time: SystemTime,
    pub kind: v1::ErasureKind,
    /// Whether every region has finished, except fenced and removed ones.
    pub finished: bool,
    /// Whether a region has kept a later write that it made before the erasure had reached it.
    pub written_again: bool,
    namespace: NamespaceId,
    selection: Selection,
}

impl Erasure {
    /// Whether it has erased this key. An erasure of expired values covers no key.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.selection.covers(self.namespace, key)
    }
}

/// All erasures of a namespace.
#[derive(Clone, Debug)]
pub struct Erasures {
    list: Vec<Erasure>,
    set: ErasureSet,
}

impl Erasures {
    /// The oldest first.
    pub fn list(&self) -> &[Erasure] {
        &self.list
    }

    /// The time of the last erasure that covers a key. It takes a few hashes, however many erasures there are.
    pub fn erased_until(&self, key: &[u8]) -> Option<SystemTime> {
        self.set.erased_until(key).map(HybridTime::system_time)
    }

    #[doc(hidden)]
    pub fn into_set(self) -> ErasureSet {
        self.set
    }

    fn add(&mut self, erasure: v1::Erasure) -> Result<()> {
        let (kind, namespace) = (erasure.kind(), self.set.namespace());
        let v1::Erasure { id, erase_time, hash, prefix_bytes, finished, written_again, .. } =
            erasure;
        let selection = match kind {
            v1::ErasureKind::Key => Selection::Key(hash),
            v1::ErasureKind::Prefix => Selection::Prefix(prefix_bytes as usize, hash),
            v1::ErasureKind::Expired => Selection::Expired,
            v1::ErasureKind::Unspecified => {
                return Err(Error::protocol(
                    "an erasure is of a kind that this version does not know",
                ));
            }
        };
        let time = erase_time.and_then(|time| {
            let age = SystemTime::try_from(time).ok()?.duration_since(UNIX_EPOCH).ok()?;
            HybridTime::new(age.as_millis().try_into().ok()?, 0)
        });
        let time = time.ok_or_else(|| Error::protocol("an erasure has no valid time"))?;
        self.set.add(selection.clone(), time);
        self.list.push(Erasure {
            id,
            time: time.system_time(),
            kind,
            finished,
            written_again,
            namespace,
            selection,
        });
        Ok(())
    }
}

impl Admin {
    /// Deletes keys in the contacted region, and has all regions erase their values, also in the namespace's restored
    /// copies. If the reply has no erasure, the keys were too many for one call: call again.
    ///
    /// # Errors
    /// As any write. Safe to repeat.
    pub async fn erase(
        &self,
        namespace: impl Into<String>,
        selection: v1::erase_request::Selection,
    ) -> Result<v1::EraseResponse> {
        let request = v1::EraseRequest { namespace: namespace.into(), selection: Some(selection) };
        let plan = Plan { may_wait: true, ..self.plan(Safety::Idempotent) };
        let call = self.client.call(plan, request, |node, request| async move {
            ErasureServiceClient::new(node.channel).erase(request).await
        });
        call.await
    }

    /// Returns how far each region is with an erasure.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any read.
    pub async fn erasure_status(
        &self,
        namespace: impl Into<String>,
        id: impl Into<String>,
    ) -> Result<v1::GetErasureResponse> {
        let request = v1::GetErasureRequest { namespace: namespace.into(), id: id.into() };
        call_any!(self, Safety::Idempotent, ErasureServiceClient, get_erasure, request)
    }

    /// Returns all erasures of a namespace that the contacted region has heard of, including finished ones. The
    /// namespace is a name, or `#` and the id of one that may be deleted.
    ///
    /// # Errors
    /// [`Error::NotFound`], or as any read.
    pub async fn erasures(&self, namespace: impl Into<String>) -> Result<Erasures> {
        let (namespace, mut page_token) = (namespace.into(), String::new());
        let mut all = Erasures { list: Vec::new(), set: ErasureSet::new(NamespaceId::DEFAULT) };
        loop {
            let is_first = page_token.is_empty();
            let request = v1::ListErasuresRequest {
                namespace: namespace.clone(),
                page_size: PAGE_SIZE,
                page_token,
            };
            let page =
                call_any!(self, Safety::Idempotent, ErasureServiceClient, list_erasures, request)?;
            if is_first {
                all.set = ErasureSet::new(NamespaceId(page.namespace_id));
            }
            page.erasures.into_iter().try_for_each(|erasure| all.add(erasure))?;
            page_token = page.next_page_token;
            if page_token.is_empty() {
                all.list.sort_by_key(|erasure| erasure.time);
                return Ok(all);
            }
        }
    }
}
