//! A client's write, and its outcome.

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

use super::{
    Extent, KeyLimit, WRITE,
    typed::{Mutation, RejectedMutation},
};
use crate::{
    bounded::Shortfall,
    catalog::Namespace,
    codec::{Codec, DecodeError, Reader, Writer, fields, variants},
    hlc::HybridTime,
    id::{Actor, Dot, NamespaceId, RegionId, RequestId},
    members::Member,
    policy::Refusal,
    record::{Content, Record, Rule},
    request::RequestKey,
    stamp::Stamp,
    vector::VersionVector,
};

/// Checks and operations, executed atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub namespace: NamespaceId,
    /// The namespace's rule, which never changes.
    pub rule: Rule,
    /// The region that executes the write.
    pub actor: Actor,
    /// Assigned by the leader.
    pub time: HybridTime,
    /// Identifies repetitions of the write.
    pub request: Option<RequestId>,
    /// Conditions that must all hold.
    pub checks: Vec<Check>,
    /// Writes of whole values, in order.
    pub operations: Vec<Operation>,
    /// Operations on typed values, executed in order after `operations`.
    pub mutations: Vec<Mutation>,
    pub extent: Extent,
    /// Absent if it would have only default values.
    pub stamp: Option<Box<Stamp>>,
    /// The time of an erasure of its keys that is ahead of the leader's clock. The new values get later times. Needs
    /// [`crate::level::ERASED_LOGS`].
    pub erased_until: Option<HybridTime>,
}

/// A condition on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    pub key: Bytes,
    pub condition: Condition,
}

/// A condition on a key at the time of the write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// No live value.
    Absent,
    /// At least one live value.
    Present,
    /// Exactly one live value, created by the write with this dot.
    DotEquals(Dot),
    /// Exactly one live value, with these bytes.
    DataEquals(Bytes),
    /// This context has seen all writes and deletions of the key.
    ContextCurrent(VersionVector),
    /// Always holds, and limits the write's deletion of the key under `lww` to the value that its
    /// context has seen.
    OnlySeen,
    /// As `ContextCurrent`, and no value has expired after this time ([`Record::last_expiry`]). Needs
    /// release level 3.
    Unchanged(VersionVector, HybridTime),
    /// As `ContextCurrent`, for the register at this path of a map.
    FieldCurrent(VersionVector, Vec<Bytes>),
    /// On the keys that begin with the check's key.
    KeysAtMost(Box<KeyLimit>),
}

/// One write to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub key: Bytes,
    pub content: Content,
    /// The operation replaces exactly the siblings that this context has seen; `None` replaces all.
    pub context: Option<VersionVector>,
}

/// The outcome of a write that was executed, now or by an earlier attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// One result for each operation, then one for each mutation.
    Written(Vec<WriteResult>),
    /// Nothing was written, because these checks failed.
    ChecksFailed(Vec<FailedCheck>),
    /// Nothing was written, because a typed value does not accept a mutation.
    MutationRejected(RejectedMutation),
}

/// The reason a write was not executed. No result is stored for the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The request's id was used for a different write.
    RequestReused,
    /// A context has seen events that this region has not applied. The write can be repeated when
    /// the frontier covers `needed`.
    ContextAhead { needed: VersionVector, frontier: VersionVector },
    /// This region does not accept writes, or not in that incarnation.
    NotActive(Member),
    /// The namespace's policy does not allow the write here.
    Refused(Refusal),
    /// The write can be repeated when another region has given rights to this one.
    LacksRights(Shortfall),
    /// The value is too large for one change. A part of it was deleted, and a repetition continues.
    Unfinished,
    /// A key belongs to another shard, and the request was not executed before the split.
    ForeignKey,
    /// The region may have lost the record of a key ([`crate::integrity::Loss`]).
    RecordsLost,
}

/// The effect of one operation of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteResult {
    pub dot: Dot,
    pub time: HybridTime,
    /// The key's context after the write.
    pub context: VersionVector,
    /// Whether concurrent values remain, or were resolved by the rule.
    pub conflict: bool,
    /// The sum of a counter after an addition.
    pub sum: Option<i64>,
}

/// A check that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedCheck {
    /// Index into the write's checks.
    pub check: usize,
    /// The key's present record, if any.
    pub actual: Option<Record>,
}

/// Marks an extent before the rule. No rule has this byte.
const EXTENDED: u8 = 0xff;
/// Marks a stamp directly before the rule.
const STAMPED: u8 = 0xfe;
/// Marks the time of an erasure, before the stamp.
const AFTER_ERASURE: u8 = 0xfd;

impl Codec for Write {
    const BYTES_MIN: usize = 8;

    fn encode(&self, writer: &mut Writer) {
        self.encode_as(self.actor, self.time, writer);
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (namespace, is_extended) = (Codec::decode(reader)?, reader.skip_if(EXTENDED));
        let extent = if is_extended { Extent::decode(reader)? } else { Extent::Normal };
        if is_extended && extent == Extent::Normal {
            return Err(reader.invalid(0));
        }
        let erased_until =
            reader.skip_if(AFTER_ERASURE).then(|| Codec::decode(reader)).transpose()?;
        let stamp = reader.skip_if(STAMPED).then(|| Codec::decode(reader)).transpose()?;
        let ((rule, actor), (time, request)) = Codec::decode(reader)?;
        let (checks, (operations, mutations)) = Codec::decode(reader)?;
        Ok(Self {
            namespace,
            rule,
            actor,
            time,
            request,
            checks,
            operations,
            mutations,
            extent,
            stamp,
            erased_until,
        })
    }
}

fields!(Check { key, condition });
variants!(Condition {
    0 = Absent,
    1 = Present,
    2 = DotEquals(dot),
    3 = DataEquals(data),
    4 = ContextCurrent(context),
    12 = OnlySeen,
    13 = Unchanged(context, expired),
    14 = FieldCurrent(context, path),
    15 = KeysAtMost(limit),
});
fields!(Operation { key, content, context });
fields!(WriteResult { dot, time, conflict, context, sum });

impl Condition {
    /// The context that must be current, if any.
    pub const fn context(&self) -> Option<&VersionVector> {
        match self {
            Self::ContextCurrent(it) | Self::Unchanged(it, _) | Self::FieldCurrent(it, _) => {
                Some(it)
            }
            Self::Absent
            | Self::Present
            | Self::DotEquals(_)
            | Self::DataEquals(_)
            | Self::OnlySeen
            | Self::KeysAtMost(_) => None,
        }
    }

    pub fn range(&self) -> Option<&KeyLimit> {
        if let Self::KeysAtMost(limit) = self { Some(limit) } else { None }
    }

    /// Whether the condition holds for `record` at `now`. Duplicates are one value.
    pub fn holds(&self, record: Option<&Record>, now: HybridTime) -> bool {
        let mut live = record.into_iter().flat_map(|record| record.live_at(now));
        let (first, second) = (live.next(), live.next());
        match self {
            Self::OnlySeen => true,
            // One record cannot tell.
            Self::KeysAtMost(_) => false,
            Self::Absent => first.is_none(),
            Self::Present => first.is_some(),
            Self::DotEquals(dot) => {
                // If readers see only one value, all live ones are duplicates of it.
                second.is_none() && record.is_some_and(|record| record.is_live_by(*dot, now))
            }
            Self::DataEquals(data) => {
                second.is_none() && first.is_some_and(|(_, held)| held == data)
            }
            Self::Unchanged(_, seen) if record.is_some_and(|it| *seen < it.last_expiry(now)) => {
                false
            }
            Self::ContextCurrent(context)
            | Self::Unchanged(context, _)
            | Self::FieldCurrent(context, _) => match record {
                Some(record) => record.is_current(context),
                // The value that was seen may have been deleted, and its tombstone collected.
                None => context.is_empty(),
            },
        }
    }

    /// Whether the condition holds for a typed value. Only its presence can be checked.
    pub const fn holds_for_typed(&self, is_present: bool) -> bool {
        match self {
            Self::OnlySeen => true,
            Self::Absent => !is_present,
            Self::Present => is_present,
            Self::DotEquals(_)
            | Self::DataEquals(_)
            | Self::ContextCurrent(_)
            | Self::Unchanged(..)
            | Self::FieldCurrent(..)
            | Self::KeysAtMost(_) => false,
        }
    }
}

impl Write {
    /// An empty write. The shard's leader sets the actor and the time.
    pub const fn new(namespace: &Namespace) -> Self {
        Self {
            namespace: namespace.id,
            rule: namespace.rule,
            actor: Actor { region: RegionId(0), incarnation: 0 },
            time: HybridTime::ZERO,
            request: None,
            checks: Vec::new(),
            operations: Vec::new(),
            mutations: Vec::new(),
            extent: Extent::Normal,
            stamp: None,
            erased_until: None,
        }
    }

    /// The users' keys that it checks or writes.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.written_keys().chain(self.checks.iter().map(|it| &it.key)).map(|key| &key[..])
    }

    /// The ranges that it checks.
    pub fn ranges(&self) -> impl Iterator<Item = &KeyLimit> {
        self.checks.iter().filter_map(|check| check.condition.range())
    }

    /// The key of each operation and mutation, in the order of their results.
    pub fn written_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.operations.iter().map(|it| &it.key).chain(self.mutations.iter().map(|it| &it.key))
    }

    /// Whether it only merges with typed values. If it changes nothing, as a lower maximum does, its results have the
    /// events of an earlier write.
    pub fn merges(&self) -> bool {
        self.rule.is_typed() && self.checks.is_empty()
    }

    /// Identifies the request and its content, if it has an id.
    pub fn request_key(&self) -> Option<RequestKey> {
        self.request.map(|id| RequestKey { id, fingerprint: self.fingerprint() })
    }

    /// A hash of the namespace, the checks and the operations. Excludes times and expiry, because a
    /// client may compute them again when it repeats the request.
    pub fn fingerprint(&self) -> u64 {
        let mut hash = Xxh3Default::new();
        hash.update(&self.namespace.0.to_le_bytes());
        let mut part = |tag: u8, bytes: &[u8]| {
            hash.update(&[tag]);
            hash.update(&(bytes.len() as u64).to_le_bytes());
            hash.update(bytes);
        };
        for Check { key, condition } in &self.checks {
            // The leader adds it, so it is no part of the request.
            if *condition != Condition::OnlySeen {
                part(0, key);
            }
            match condition {
                Condition::OnlySeen => {}
                Condition::Absent => part(1, &[]),
                Condition::Present => part(2, &[]),
                Condition::DotEquals(dot) => part(3, &encoded(dot)),
                Condition::DataEquals(data) => part(4, data),
                Condition::KeysAtMost(limit) => part(9, &encoded(limit)),
                Condition::ContextCurrent(context)
                | Condition::Unchanged(context, _)
                | Condition::FieldCurrent(context, _) => part(8, &context.to_bytes()),
            }
        }
        for operation in &self.operations {
            part(5, &operation.key);
            match &operation.content {
                Content::Value { data, .. } => part(7, data),
                Content::Tombstone
                | Content::Expired { .. }
                | Content::Root { .. }
                | Content::Restated { .. }
                | Content::Removed
                | Content::Count { .. }
                | Content::CounterDeadline { .. }
                | Content::CounterTombstone { .. } => part(6, &[]),
            }
        }
        for mutation in &self.mutations {
            part(
                8,
                &encoded(&Mutation {
                    action: mutation.action.as_requested(),
                    context: None,
                    expire: None,
                    ..mutation.clone()
                }),
            );
        }
        hash.digest()
    }

    /// The encoding of this write as a [`Command`](super::Command), with another actor and time.
    pub fn to_command_bytes(&self, actor: Actor, time: HybridTime) -> Bytes {
        Writer::exact(|writer| {
            writer.u8(WRITE);
            self.encode_as(actor, time, writer);
        })
    }

    fn encode_as(&self, actor: Actor, time: HybridTime, writer: &mut Writer) {
        let Self {
            namespace,
            rule,
            actor: _,
            time: _,
            request,
            checks,
            operations,
            mutations,
            extent,
            stamp,
            erased_until,
        } = self;
        namespace.encode(writer);
        if *extent != Extent::Normal {
            writer.u8(EXTENDED);
            extent.encode(writer);
        }
        if let Some(time) = erased_until {
            writer.u8(AFTER_ERASURE);
            time.encode(writer);
        }
        if let Some(stamp) = stamp {
            writer.u8(STAMPED);
            stamp.encode(writer);
        }
        rule.encode(writer);
        actor.encode(writer);
        time.encode(writer);
        request.encode(writer);
        checks.encode(writer);
        operations.encode(writer);
        mutations.encode(writer);
    }

    /// Whether the encoding can be decoded, with any actor and time. Only sequence numbers can be
    /// invalid.
    pub fn is_decodable(&self) -> bool {
        let context = |it: &Option<VersionVector>| it.iter().all(VersionVector::is_decodable);
        let check = |it: &Check| match &it.condition {
            Condition::DotEquals(dot) => dot.is_decodable(),
            other => other.context().is_none_or(VersionVector::is_decodable),
        };
        self.checks.iter().all(check)
            && self.operations.iter().all(|it| it.content.is_decodable() && context(&it.context))
            && self.mutations.iter().all(|it| context(&it.context))
    }
}

fn encoded(value: &impl Codec) -> Bytes {
    Writer::exact(|writer| value.encode(writer))
}
