//! `ErasureService`.
//!
//! An erasure takes a time between all earlier and all later writes of this region. It then deletes its keys here,
//! whatever their times are. Only this step knows the key. The entry in the catalog follows.
//!
//! Not here: the steps that follow in every region ([`tombolo_core::erasure`]).

pub mod questions;
mod status;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tombolo_core::{
    Actor, Dot, HybridTime, NamespaceId, RegionId,
    access::Verb,
    catalog::Namespace,
    erasure::{COPY_LABEL, KeyErasure, Selection, copies_of},
    key::check_key,
    key_hash::hash_of_key,
    split::RangeShards,
};
use tombolo_edge::{
    ask::{self, ask_leaves, ask_shard},
    audit::note_namespace,
    convert::{decode_page_size, decode_text_token, encode_text_token, key_after, key_range},
    gateway::{CallOptions, Gateway},
    reason::Reason,
    status::{key_error_status, namespace_not_found, quoted},
};
use tombolo_proto::v1::{
    self as pb,
    erase_request::Selection as Wanted,
    erasure_service_server::{ErasureService, ErasureServiceServer},
};
use tombolo_storage::ScanRange;
use tombolo_tasks::blocking;
use tonic::{Request, Response, Status};

use self::questions::{DeleteToErase, RecordErasure};

/// Limit on the wait for the slowest leader's clock.
const CLOCK_WAIT_MAX: Duration = Duration::from_secs(1);

/// The keys of one namespace that a caller may erase.
struct Target {
    namespace: NamespaceId,
    selection: Selection,
    start: Bytes,
    end: Option<Bytes>,
}

/// Implements `ErasureService`.
pub struct ErasureApi {
    gateway: Arc<Gateway>,
}

impl ErasureApi {
    pub fn service(gateway: Arc<Gateway>) -> ErasureServiceServer<Self> {
        ErasureServiceServer::new(Self { gateway })
    }

    /// A namespace of the up-to-date catalog.
    async fn namespace(&self, name: &str, call: &CallOptions) -> Result<Arc<Namespace>, Status> {
        note_namespace(name);
        self.gateway.refresh_catalog(call.deadline).await?;
        let namespace = self.gateway.shards().catalog().current().named(name).cloned();
        namespace.ok_or_else(|| namespace_not_found(name))
    }

    /// The names of the copies that restores have made of a namespace.
    fn copies_of(&self, original: NamespaceId) -> Vec<String> {
        let namespaces = self.gateway.shards().catalog().current();
        let describe = |namespace: &Arc<Namespace>| {
            let listed = self.gateway.topology().policies.of(namespace.id);
            let label = listed
                .and_then(|listed| listed.policy.version.settings.labels.get(COPY_LABEL).cloned());
            (namespace.id.0, label, namespace.name.clone())
        };
        copies_of(original.0, namespaces.iter().map(describe).collect())
    }

    /// Checks all that an erasure needs, and changes nothing.
    async fn target(
        &self,
        name: &str,
        wanted: Option<Wanted>,
        call: &CallOptions,
    ) -> Result<Target, Status> {
        let gateway = &*self.gateway;
        let namespace = gateway.namespace(name, &[Verb::Write], call).await?;
        let (selection, start, end) = decode_selection(namespace.id, wanted)?;
        let granted = namespace.check_range(Verb::Write, &start, end.as_deref());
        gateway.require_granted(namespace.id, granted, call).await?;
        gateway.require_all_held(namespace.id, &RangeShards::default(), call.deadline).await?;
        Ok(Target { namespace: namespace.id, selection, start, end })
    }

    /// Returns the number of deleted keys, and the erasure if they were all.
    async fn begin(
        &self,
        target: Target,
        call: &CallOptions,
    ) -> Result<(u64, Option<pb::Erasure>), Status> {
        let gateway = &*self.gateway;
        let (deleted_keys, time) = match target.selection {
            Selection::Expired => (0, Some(gateway.shards().clock().now())),
            _ => self.delete(&target, call).await?,
        };
        let Some(time) = time else { return Ok((deleted_keys, None)) };
        let hash = match target.selection {
            Selection::Key(_) => Some(hash_of_key(&target.start)),
            _ => RangeShards::of(&target.start, target.end.as_deref()).hash(),
        };
        let question = RecordErasure {
            erasure: ask::encode(&(target.namespace, (target.selection, time))),
            place: hash.map(|hash| KeyErasure::place_of(hash).into()),
        };
        let recorded =
            ask_shard(gateway, gateway.topology().catalog_shard(), &question, call.deadline);
        Ok((deleted_keys, Some(status::encode_new(&ask::decode(&recorded.await?)?))))
    }

    /// Deletes a range of keys. Returns their number, and the erasure's time if they were all.
    async fn delete(
        &self,
        Target { namespace, start, end, .. }: &Target,
        call: &CallOptions,
    ) -> Result<(u64, Option<HybridTime>), Status> {
        let gateway = &*self.gateway;
        let shards = RangeShards::of(start, end.as_deref());
        let delete_until = async |end: Option<Bytes>| {
            let question = DeleteToErase { namespace: namespace.0, start: start.clone(), end };
            let leaves = shards.leaves(&gateway.topology().splits.map());
            ask_leaves(gateway, leaves, &question, call.deadline).await.all()
        };
        // The time precedes the deletions, so a region that has only seen those knows an upper bound of it.
        let clocks = delete_until(Some(start.clone())).await?;
        let times = || clocks.values().map(|answer| HybridTime::from_bits(answer.time));
        let (earliest, latest) =
            (times().min().unwrap_or_default(), times().max().unwrap_or_default());
        // Afterwards, every leader gives its writes later times.
        let spread = Duration::from_millis(latest.physical_ms() - earliest.physical_ms() + 1);
        tokio::time::sleep(spread.min(CLOCK_WAIT_MAX)).await;
        let answers = delete_until(end.clone()).await?;
        let count = answers.values().map(|answer| answer.keys).sum();
        Ok((count, answers.values().all(|answer| answer.is_complete).then_some(latest)))
    }

    /// At most `limit` erasures from a key of the catalog on, and the key with which the next page begins.
    async fn read(
        &self,
        (namespace, start): (NamespaceId, Bytes),
        limit: usize,
    ) -> Result<(Vec<KeyErasure>, Option<Bytes>), Status> {
        let catalog = self.gateway.shards().catalog_shard().clone();
        let range =
            ScanRange { start, end: Some(KeyErasure::catalog_keys(namespace).end), reverse: false };
        let page = blocking(move || catalog.scan(NamespaceId::CATALOG, &range, limit, usize::MAX));
        let page = page.await.map_err(|error| self.gateway.status(error))?;
        let values = page.records.iter().flat_map(|(_, record)| record.live_at(HybridTime::ZERO));
        let erasures: Result<_, _> =
            values.map(|(_, data)| KeyErasure::from_bytes(data.clone())).collect();
        let unreadable =
            |error| Reason::Internal.status(format!("an erasure cannot be read: {error}"), &[]);
        Ok((erasures.map_err(unreadable)?, page.next))
    }
}

#[tombolo_proto::handlers]
impl ErasureService for ErasureApi {
    async fn erase(
        &self,
        request: Request<pb::EraseRequest>,
    ) -> Result<Response<pb::EraseResponse>, Status> {
        let call = &self.gateway.call_options(&request);
        let pb::EraseRequest { namespace, selection } = request.into_inner();
        let original = self.target(&namespace, selection.clone(), call).await?;
        self.gateway.refresh_catalog(call.deadline).await?;
        let mut copies = Vec::new();
        for name in self.copies_of(original.namespace) {
            let target = self.target(&name, selection.clone(), call).await.map_err(|status| {
                let text = format!(
                    "the keys must also be erased in `{name}`, a restored copy of `{namespace}`: {}",
                    status.message()
                );
                let details = Bytes::copy_from_slice(status.details());
                Status::with_details_and_metadata(status.code(), text, details, status.metadata().clone())
            });
            copies.push((name, target?));
        }
        note_namespace(&namespace);
        let mut response = pb::EraseResponse::default();
        // The original comes last, because the caller repeats the request until it has an erasure.
        for (name, target) in copies {
            let (deleted_keys, erasure) = self.begin(target, call).await?;
            response.deleted_keys += deleted_keys;
            let Some(erasure) = erasure else { return Ok(Response::new(response)) };
            response.copies.push(pb::ErasureInCopy { namespace: name, erasure: Some(erasure) });
        }
        let (deleted_keys, erasure) = self.begin(original, call).await?;
        response.deleted_keys += deleted_keys;
        Ok(Response::new(pb::EraseResponse { erasure, ..response }))
    }

    async fn get_erasure(
        &self,
        request: Request<pb::GetErasureRequest>,
    ) -> Result<Response<pb::GetErasureResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let (id, namespace) =
            (decode_id(&message.id)?, self.namespace(&message.namespace, call).await?);
        let (mut found, _) =
            self.read((namespace.id, KeyErasure::catalog_key(namespace.id, id)), 1).await?;
        let Some(erasure) = found.pop().filter(|erasure| erasure.id == id) else {
            let text =
                format!("this region knows no erasure {id} in namespace `{}`", namespace.name);
            return Err(Reason::ErasureNotFound.status(text, &[]));
        };
        Ok(Response::new(status::Regions::of(self.gateway.shards(), namespace.id).status(&erasure)))
    }

    async fn list_erasures(
        &self,
        request: Request<pb::ListErasuresRequest>,
    ) -> Result<Response<pb::ListErasuresResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let namespace = match message.namespace.strip_prefix('#').and_then(|it| it.parse().ok()) {
            Some(id) => {
                self.gateway.refresh_catalog(call.deadline).await.map(|()| NamespaceId(id))?
            }
            None => self.namespace(&message.namespace, call).await?.id,
        };
        // A region that is still copying the catalog would list too few.
        let catalog = self.gateway.shards().catalog_shard();
        catalog.check_seeded().map_err(|error| self.gateway.status(error))?;
        let (key, page_size) = (self.gateway.token_key(), decode_page_size(message.page_size)?);
        let start =
            decode_text_token(key, namespace.0, &message.page_token, |it| Some(it.clone()))?;
        let start = start.unwrap_or_default().max(KeyErasure::catalog_keys(namespace).start);
        let (erasures, next) = self.read((namespace, start), page_size).await?;
        let regions = status::Regions::of(self.gateway.shards(), namespace);
        let encode = |erasure| regions.encode_erasure(erasure);
        Ok(Response::new(pb::ListErasuresResponse {
            erasures: erasures.iter().map(encode).collect(),
            next_page_token: next
                .map(|it| encode_text_token(key, namespace.0, &it))
                .unwrap_or_default(),
            namespace_id: namespace.0,
        }))
    }
}

/// With the first key that it selects, and the end of its keys.
fn decode_selection(
    namespace: NamespaceId,
    wanted: Option<Wanted>,
) -> Result<(Selection, Bytes, Option<Bytes>), Status> {
    let invalid = |text| Err(Reason::RequestInvalid.status(text, &[]));
    match wanted {
        Some(Wanted::Key(key)) => {
            check_key(&key).map_err(key_error_status)?;
            Ok((Selection::key(namespace, &key), key.clone(), Some(key_after(&key))))
        }
        Some(Wanted::Prefix(prefix)) if prefix.is_empty() => {
            invalid("the prefix is empty; to erase all keys, delete the namespace")
        }
        Some(Wanted::Prefix(prefix)) => {
            let (start, end) = key_range(&prefix, &Bytes::new(), &Bytes::new())?;
            Ok((Selection::prefix(namespace, &prefix), start, end))
        }
        Some(Wanted::Expired(true)) => Ok((Selection::Expired, Bytes::new(), None)),
        Some(Wanted::Expired(false)) | None => {
            invalid("the request has no key, prefix or `expired`")
        }
    }
}

fn decode_id(text: &str) -> Result<Dot, Status> {
    let parse = || {
        let ((region, incarnation), seq) =
            text.split_once(':').and_then(|(actor, seq)| Some((actor.split_once('.')?, seq)))?;
        let actor = Actor {
            region: RegionId(region.parse().ok()?),
            incarnation: incarnation.parse().ok()?,
        };
        Some(Dot { actor, seq: seq.parse().ok()? })
    };
    parse().ok_or_else(|| {
        let text =
            format!("{} is not the id of an erasure, such as 1.1:7", quoted(text.as_bytes()));
        Reason::RequestInvalid.status(text, &[])
    })
}
