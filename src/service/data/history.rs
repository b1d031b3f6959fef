//! `HistoryService`: explains who wrote a key, when, and why a write won.
//!
//! Like the lists of conflicts, it responds from a replica even if the shard has no leader.
//!
//! Not here: the search ([`tombolo_storage::history`]).

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use tombolo_core::{
    Content, Dot, HybridTime, Rule, ShardId,
    access::Verb,
    element::Element,
    key::check_key,
    level,
    stamp::{Purpose, Stamp},
};
use tombolo_edge::{
    convert::{
        decode_page_size, decode_text_token, encode_dot, encode_rule, encode_text_token,
        encode_version, encode_without_value, hash_parts, timestamp,
    },
    gateway::{CallOptions, Gateway},
    hosts::Route,
    memory::reserved_response,
    status::key_error_status,
};
use tombolo_proto::v1::{
    self as pb,
    history_service_server::{HistoryService, HistoryServiceServer},
};
use tombolo_shard::{Shard, ShardError, catalog::Topology};
use tombolo_storage::history::{Fate, Position, Query, READ_BYTES_MAX, Write};
use tombolo_tasks::blocking;
use tonic::{Request, Response, Status};

use crate::{
    conflict::encode_cause,
    values::{
        documents::is_implied,
        ledger::{encode_review, refresh_shard},
    },
    watch::encode_element,
};

const VALUE_BYTES_DEFAULT: usize = 4 << 10;
const VALUE_BYTES_MAX: usize = 1 << 20;

/// Implements `HistoryService`.
#[derive(Clone)]
pub struct HistoryApi {
    gateway: Arc<Gateway>,
}

impl HistoryApi {
    /// A service for the shards of `gateway`.
    pub fn service(gateway: Arc<Gateway>) -> HistoryServiceServer<Self> {
        HistoryServiceServer::new(Self { gateway })
    }
}

#[tombolo_proto::handlers]
impl HistoryService for HistoryApi {
    async fn get_history(
        &self,
        request: Request<pb::GetHistoryRequest>,
    ) -> Result<Response<pb::GetHistoryResponse>, Status> {
        let (call, message) = (&self.gateway.call_options(&request), request.get_ref());
        let attempt = |id, shard| self.history_in((id, shard), message, call);
        self.gateway.routing.on_shard_of(&message.key, call, attempt).await
    }
}

impl HistoryApi {
    async fn history_in(
        &self,
        (shard, replica): (ShardId, Option<Shard>),
        message: &pb::GetHistoryRequest,
        call: &CallOptions,
    ) -> Result<Response<pb::GetHistoryResponse>, Status> {
        let gateway = &*self.gateway;
        let pb::GetHistoryRequest { namespace, key, page_size, page_token, value_bytes_max } =
            message.clone();
        check_key(&key).map_err(key_error_status)?;
        let limit = decode_page_size(page_size)?;
        let namespace = gateway.namespace(&namespace, &[Verb::Read], call).await?;
        let (id, rule) = (namespace.id, namespace.rule);
        let target = (shard, Route::LeaderFirst);
        let Some(shard) = replica else {
            gateway.require_granted(id, namespace.check_key(Verb::Read, &key), call).await?;
            let (reply, memory) = gateway.routing.read_from_host(target, call, message).await?;
            return Ok(reserved_response(reply, memory));
        };
        gateway.require_held(&shard, id, call.deadline).await?;
        namespace.check_key(Verb::Read, &key)?;
        let hash = hash_parts([&b"history"[..], &id.0.to_be_bytes(), &key]).finalize();
        let decode = |position: &Bytes| Position::from_bytes(position.clone()).ok();
        let position = decode_text_token(gateway.token_key(), hash, &page_token, decode)?;
        let unreachable = refresh_shard(gateway, &shard, id, call.deadline).await;
        gateway.routing.check_user_data(&shard)?;
        // The wait may have been long.
        let renewed = gateway.renew(&namespace)?;
        renewed.check_key(Verb::Read, &key)?;
        let may_write = renewed.allows(Verb::Write, &key);

        let value_bytes_max = match value_bytes_max as usize {
            0 => VALUE_BYTES_DEFAULT,
            bytes => bytes.min(VALUE_BYTES_MAX),
        };
        let query = Query {
            namespace: id,
            rule,
            key,
            position,
            limit,
            value_bytes_max,
            read_bytes_max: READ_BYTES_MAX,
            now: shard.clock().now(),
        };
        let shard = shard.clone();
        let search = move || {
            // An incomplete replica would show a wrong history, not just an outdated one.
            let check = || shard.check_not_rebuilding().and_then(|()| shard.check_seeded());
            check()?;
            let page = shard.store().history(&query)?;
            check()?;
            shard.policies().check_still_held(id)?;
            shard.check_open()?;
            Ok::<_, ShardError>(page)
        };
        let page = blocking(search).await.map_err(|error| gateway.status(error))?;

        let topology = gateway.topology();
        let token = |next: Position| {
            let is_understood = level::SIXTH <= topology.written_level();
            let next = if is_understood { next } else { next.without_expiry() };
            encode_text_token(gateway.token_key(), hash, &next.to_bytes())
        };
        let writes = if rule == Rule::Json { without_implied(page.writes) } else { page.writes };
        let encode = |write: Write| {
            let is_past = matches!(write.fate, Fate::Overwritten | Fate::Gone)
                || write.sibling.content.is_deletion();
            let is_withheld = write.has_expired || (is_past && !may_write);
            let encoded = encode_write(topology, rule, write);
            if is_withheld { withhold(encoded) } else { encoded }
        };
        Ok(Response::new(pb::GetHistoryResponse {
            writes: writes.into_iter().map(encode).collect(),
            next_page_token: page.next.map(token).unwrap_or_default(),
            complete: page.complete_since.is_none(),
            complete_since: page.complete_since.map(timestamp),
            rule: encode_rule(rule),
            region: topology.local_name(),
            unreachable: unreachable.into_iter().collect(),
        }))
    }
}

/// Omits the writes of a document's objects that those of their members imply.
fn without_implied(mut writes: Vec<Write>) -> Vec<Write> {
    let path_of = |it: &Write| Some((it.sibling.dot, Element::from_key(&it.key)?.path));
    let paths: BTreeMap<_, _> = writes.iter().filter_map(path_of).collect();
    writes.retain(|write| {
        let dot = write.sibling.dot;
        let before = Dot { seq: dot.seq.saturating_sub(1), ..dot };
        match (paths.get(&dot), write.sibling.content.live_at(HybridTime::ZERO), paths.get(&before))
        {
            (Some(path), Some(value), Some(previous)) => !is_implied(path, value, previous),
            _ => true,
        }
    });
    writes
}

fn encode_write(topology: &Topology, rule: Rule, write: Write) -> pb::HistoryWrite {
    let Write { key, sibling, value_bytes, supersedes, overwritten_by, fate, stamp, .. } = write;
    let (kind, value_truncated) = match &sibling.content {
        Content::Value { data, .. }
        | Content::Root { data, .. }
        | Content::Restated { data, .. } => (pb::HistoryKind::Put, data.len() < value_bytes),
        Content::CounterDeadline { .. } | Content::Count { .. } => (pb::HistoryKind::Put, false),
        Content::CounterTombstone { is_expiry: true, .. } | Content::Expired { .. } => {
            (pb::HistoryKind::Expire, false)
        }
        Content::Tombstone | Content::Removed | Content::CounterTombstone { .. } => {
            (pb::HistoryKind::Delete, false)
        }
    };
    let version = encode_version(topology, &sibling)
        .unwrap_or_else(|| encode_without_value(topology, sibling.dot, sibling.time));
    let mut write = pb::HistoryWrite {
        dot: version.dot,
        origin_region: version.origin_region,
        write_time: version.write_time,
        hybrid_time: version.hybrid_time,
        kind: kind.into(),
        value: version.value,
        value_bytes: value_bytes as u64,
        value_truncated,
        expire_time: version.expire_time,
        supersedes: supersedes.into_iter().map(encode_dot).collect(),
        overwritten_by: overwritten_by.map(|(dot, time)| encode_reference(topology, dot, time)),
        element: encode_element(topology, rule, &key, &sibling.content),
        stamp: stamp.map(encode_stamp),
        ..Default::default()
    };
    let state = match fate {
        Fate::Current => pb::HistoryState::Current,
        Fate::Overwritten => pb::HistoryState::Overwritten,
        Fate::Gone => pb::HistoryState::Gone,
        Fate::Lost(id, head) => {
            write.lost_to = Some(encode_reference(topology, head.winner, head.winner_time));
            write.cause = encode_cause(head.cause).into();
            write.conflict_id = id.to_string();
            write.review = head.review.map(encode_review);
            pb::HistoryState::Lost
        }
    };
    pb::HistoryWrite { state: state.into(), ..write }
}

/// Leaves out the data of a write. Even a removal from a set names its entry.
fn withhold(mut write: pb::HistoryWrite) -> pb::HistoryWrite {
    write.value_withheld = write.kind() == pb::HistoryKind::Put;
    if let Some(element) = &mut write.element {
        write.value_withheld |= !element.member.is_empty();
        element.member.clear();
        element.share_total = 0;
    }
    pb::HistoryWrite { value: None, value_truncated: false, ..write }
}

fn encode_stamp(Stamp { made, user, client, purpose, .. }: Stamp) -> pb::Stamp {
    pb::Stamp {
        time: Some(timestamp(made)),
        user: String::from_utf8_lossy(&user).into_owned(),
        client,
        by_region: purpose == Purpose::Upkeep,
        plan: if let Purpose::Undo(plan) | Purpose::Redo(plan) = purpose { plan } else { 0 },
    }
}

fn encode_reference(topology: &Topology, dot: Dot, time: HybridTime) -> pb::HistoryReference {
    let pb::Version { dot, origin_region, write_time, hybrid_time, .. } =
        encode_without_value(topology, dot, time);
    pb::HistoryReference { dot, origin_region, write_time, hybrid_time }
}
