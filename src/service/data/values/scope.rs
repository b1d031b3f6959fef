//! Decodes and encodes the keys, plain values and checks of one namespace.
//!
//! Not here: typed values (`typed`) and documents (`documents`).

use std::cmp::Reverse;

use bytes::Bytes;
use tombolo_core::{
    Content, HybridTime, NamespaceId, Record, Rule, ShardId, VersionVector,
    catalog::Namespace,
    command::{Check, Condition, KeyLimit, Operation},
    key::{KEY_BYTES_MAX, check_key},
    key_hash::hash_tag,
    record::Sibling,
    token::{TokenKey, decode_context, decode_read_context, encode_read_context},
    witness::Witnesses,
};
use tombolo_edge::{
    convert::{decode_dot, encode_dot, encode_version, key_range, timestamp},
    gateway::{Gateway, Histories},
    reason::Reason,
    status::{key_error_status, quoted, token_error_status},
};
use tombolo_proto::v1 as pb;
use tombolo_shard::catalog::Topology;
use tonic::Status;

use super::typed::type_mismatch;

/// The parameters for converting the messages of one request.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) gateway: &'a Gateway,
    /// For the witnesses of contexts in the shards that other nodes have served.
    pub(crate) reported: Option<&'a Histories>,
    pub(crate) topology: &'a Topology,
    pub(crate) token_key: &'a TokenKey,
    pub(crate) namespace: NamespaceId,
    pub(crate) now: HybridTime,
    pub(crate) value_bytes_max: usize,
}

impl<'a> Scope<'a> {
    pub(crate) fn new(gateway: &'a Gateway, namespace: NamespaceId) -> Self {
        Self::at(gateway, namespace, gateway.shards().clock().now())
    }

    pub(crate) fn at(gateway: &'a Gateway, namespace: NamespaceId, now: HybridTime) -> Self {
        Self {
            gateway,
            reported: None,
            topology: gateway.topology(),
            token_key: gateway.token_key(),
            namespace,
            now,
            value_bytes_max: gateway.limits().max_value_bytes,
        }
    }

    pub(crate) fn decode_key(&self, key: &Bytes) -> Result<Bytes, Status> {
        check_key(key).map_err(key_error_status)?;
        Ok(key.clone())
    }

    pub(crate) fn decode_put(
        &self,
        rule: Rule,
        key: &Bytes,
        value: Option<&pb::Value>,
        expire: Option<HybridTime>,
        context: &Bytes,
    ) -> Result<Operation, Status> {
        if rule.is_typed() {
            return Err(type_mismatch(rule, &[], "put"));
        }
        let data = self.decode_value(rule, value)?;
        self.decode_operation(key, Content::Value { data, expire }, context)
    }

    /// The bytes of a put.
    pub(crate) fn decode_value(
        &self,
        rule: Rule,
        value: Option<&pb::Value>,
    ) -> Result<Bytes, Status> {
        use pb::value::Kind;
        match value.and_then(|value| value.kind.as_ref()) {
            Some(Kind::Data(data)) => self.decode_data(data),
            Some(Kind::Counter(_) | Kind::Set(_) | Kind::Map(_) | Kind::Flag(_)) => {
                let text = "a put accepts only `data`; use Mutate for typed values";
                let metadata = [("operation", "put".to_owned()), ("rule", rule.name().to_owned())];
                Err(Reason::TypeMismatch.status(text, &metadata))
            }
            None => Err(Reason::RequestInvalid
                .status("the value is missing; use Delete to remove a key", &[])),
        }
    }

    /// Checks the size of a value.
    pub(crate) fn decode_data(&self, data: &Bytes) -> Result<Bytes, Status> {
        if data.len() <= self.value_bytes_max {
            return Ok(data.clone());
        }
        Err(Reason::ValueTooLarge.status(
            format!("the value has {} bytes; the limit is {}", data.len(), self.value_bytes_max),
            &[("max_bytes", self.value_bytes_max.to_string())],
        ))
    }

    /// Decodes the context of a key; `None` if it is empty.
    pub(crate) fn decode_context(
        &self,
        key: &[u8],
        context: &Bytes,
    ) -> Result<Option<VersionVector>, Status> {
        if context.is_empty() {
            return Ok(None);
        }
        let decoded = decode_context(self.token_key, self.namespace, key, context);
        decoded.map(Some).map_err(|error| token_error_status(Reason::ContextInvalid, &error))
    }

    /// Decodes a required context. Empty ones are refused: the client forgot to read the key.
    pub(crate) fn require_context(
        &self,
        key: &[u8],
        context: &Bytes,
    ) -> Result<VersionVector, Status> {
        self.decode_context(key, context)?.ok_or_else(|| {
            let text = "the context is missing; read the key first, even if it is absent";
            Reason::ContextInvalid.status(text, &[])
        })
    }

    pub(crate) fn decode_operation(
        &self,
        key: &Bytes,
        content: Content,
        context: &Bytes,
    ) -> Result<Operation, Status> {
        let key = self.decode_key(key)?;
        let context = self.decode_context(&key, context)?;
        Ok(Operation { key, content, context })
    }

    pub(crate) fn decode_check(&self, rule: Rule, check: &pb::Check) -> Result<Check, Status> {
        use pb::check::Condition as PbCondition;
        if rule == Rule::Json {
            return self.decode_document_check(check);
        }
        let condition = match &check.condition {
            None => return Err(Reason::RequestInvalid.status("a check has no condition", &[])),
            Some(PbCondition::Absent(pb::Absent {})) => Condition::Absent,
            Some(PbCondition::Present(pb::Present {})) => Condition::Present,
            Some(_) if rule.is_typed() => return Err(type_mismatch(rule, &[], "checking values")),
            Some(PbCondition::DotEquals(dot) | PbCondition::ReplacesInPlace(dot)) => {
                Condition::DotEquals(decode_dot(*dot)?)
            }
            Some(PbCondition::DataEquals(data)) => Condition::DataEquals(data.clone()),
            Some(PbCondition::ContextCurrent(context)) => {
                self.decode_unchanged(&check.key, context)?
            }
            Some(PbCondition::KeysAtMost(limit)) => self.decode_key_limit(&check.key, limit)?,
        };
        Ok(Check { key: self.decode_key(&check.key)?, condition })
    }

    pub(crate) fn decode_key_limit(
        &self,
        prefix: &Bytes,
        pb::KeysAtMost { count, start_key, end_key }: &pb::KeysAtMost,
    ) -> Result<Condition, Status> {
        if hash_tag(prefix).len() == prefix.len() {
            let text = format!(
                "the prefix {} has no hash tag; a commit can check only the keys of one tag, such as those of `{{room7}}/`",
                quoted(prefix)
            );
            return Err(Reason::RequestInvalid.status(text, &[]));
        }
        // A prefix with `}` has an end.
        let (start, end) = key_range(prefix, start_key, &Bytes::new())?;
        // The first bound behind the longest key has one more byte.
        let given = end_key.slice(..end_key.len().min(KEY_BYTES_MAX + 1));
        let end = end.into_iter().chain(Some(given).filter(|it| !it.is_empty())).min();
        let limit = KeyLimit { start, end: end.unwrap_or_default(), count: *count };
        Ok(Condition::KeysAtMost(Box::new(limit)))
    }

    fn decode_unchanged(&self, key: &[u8], token: &Bytes) -> Result<Condition, Status> {
        match decode_read_context(self.token_key, self.namespace, key, token) {
            Ok((context, expired, _)) => Ok(Condition::Unchanged(context, expired)),
            Err(_) => self.require_context(key, token).map(Condition::ContextCurrent),
        }
    }

    pub(crate) fn encode_context(&self, key: &[u8], context: &VersionVector) -> Bytes {
        self.encode_read_context(key, context, HybridTime::ZERO)
    }

    fn encode_read_context(
        &self,
        key: &[u8],
        context: &VersionVector,
        expired: HybridTime,
    ) -> Bytes {
        let shard = self.topology.shard_of(key);
        let witnesses = self.gateway.witnesses(self.namespace, shard, self.reported, |history| {
            history.witnesses(context.iter())
        });
        encode_read_context(self.token_key, self.namespace, key, context, expired, &witnesses)
    }

    /// The witnesses of a context, with the shard that must confirm them. `None` if it has none, or is invalid.
    pub(crate) fn witnesses_of(&self, key: &[u8], context: &Bytes) -> Option<(ShardId, Witnesses)> {
        if context.is_empty() {
            return None;
        }
        let (.., witnesses) =
            decode_read_context(self.token_key, self.namespace, key, context).ok()?;
        (!witnesses.is_empty()).then(|| (self.topology.tree().last_shard_of(key), witnesses))
    }

    /// The versions that readers see, and the context. An absent key has a context, too: a write
    /// with it replaces nothing.
    pub(crate) fn encode_versions(
        &self,
        key: &[u8],
        record: Option<&Record>,
        keys_only: bool,
    ) -> (Vec<pb::Version>, Bytes) {
        let live = record.into_iter().flat_map(|record| record.live_at(self.now));
        let mut versions = Vec::with_capacity(record.map_or(0, |record| record.siblings().len()));
        versions.extend(live.filter_map(|(sibling, _)| encode_version(self.topology, sibling)));
        if keys_only {
            versions.iter_mut().for_each(|version| version.value = None);
        }
        // The times do not show that a late write ranks below those of the new home.
        let has_epochs =
            |it: &&Record| it.siblings().windows(2).any(|it| it[0].epoch != it[1].epoch);
        if let Some(record) = record.filter(has_epochs) {
            sort_by_rank(&mut versions, record);
        }
        let empty = VersionVector::new();
        let context = record.map_or(&empty, Record::context);
        let expired = record.map_or(HybridTime::ZERO, |record| record.last_expiry(self.now));
        (versions, self.encode_read_context(key, context, expired))
    }

    /// Encodes a key of an untyped namespace. If an open conflict has a review deadline, the first
    /// version is the one that wins when the deadline passes.
    pub(crate) fn encode_key_result(
        &self,
        namespace: &Namespace,
        key: Bytes,
        record: Option<&Record>,
        keys_only: bool,
    ) -> pb::KeyResult {
        let (mut versions, context) = self.encode_versions(&key, record, keys_only);
        let open_conflict = record.filter(|_| versions.len() > 1);
        let settles_at = open_conflict.and_then(|it| namespace.settles_at(it.latest_time()));
        if let Some(record) = open_conflict.filter(|_| settles_at.is_some()) {
            sort_by_rank(&mut versions, record);
        }
        let settle_time = settles_at.map(timestamp);
        pb::KeyResult { key, versions, context, settle_time, ..Default::default() }
    }
}

/// Sorts the versions of a record, beginning with the one that wins against all others.
fn sort_by_rank(versions: &mut [pb::Version], record: &Record) {
    versions.sort_by_cached_key(|version| {
        let sibling = record.siblings().iter().find(|it| version.dot == Some(encode_dot(it.dot)));
        Reverse(sibling.map(Sibling::order))
    });
}
