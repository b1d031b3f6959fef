//! Typed values: decodes operations, and reads elements page by page, so that the memory for a large
//! set or map is limited.
//!
//! Not here: the effect of operations, and the values that readers see ([`tombolo_core::typed`]);
//! scans over keys (`crate::kv`), which assemble values with the same functions.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost_types::Timestamp;
use tombolo_core::{
    Content, Dot, HybridTime, Record, Rule, VersionVector,
    command::WriteResult,
    element::{self, Element, Kind, Part},
    token::TokenKey,
    typed::{
        Action, Assembly, Deadlines, Mutation, MutationError, RejectedMutation, Value, permits,
    },
};
use tombolo_edge::{
    convert::{
        decode_page_token, encode_dot, encode_without_value, hash_parts, key_after, timestamp,
    },
    reason::Reason,
    status::quoted,
};
use tombolo_proto::v1 as pb;
use tombolo_storage::{PinnedRecords, ScanRange, StorageError};
use tonic::Status;

use super::{Scope, retention::decode_deadline};

/// Most operations of one request. Each element of a set counts as one.
pub(crate) const MUTATIONS_MAX: usize = 1024;
/// Elements that a read returns by default.
pub(crate) const ELEMENTS_DEFAULT: usize = 1000;
/// Most elements of one response.
const ELEMENTS_MAX: usize = 10_000;
/// Approximate limit on the bytes of one response.
const ELEMENTS_BYTES_MAX: usize = 1 << 20;
/// The same limit with `all_elements`.
const ALL_ELEMENTS_BYTES_MAX: usize = 64 << 20;
/// The limit on elements that stands for `all_elements`.
const ALL_ELEMENTS: usize = usize::MAX;
/// Records that a read fetches at a time after expired elements.
const RECORDS_AFTER_EXPIRED: usize = 1024;
/// Most elements of a set that one read may name.
const NAMED_ELEMENTS_MAX: usize = 128;

impl Scope<'_> {
    /// Decodes typed operations on a key.
    pub(crate) fn decode_mutations(
        &self,
        rule: Rule,
        key: &Bytes,
        operations: &[pb::Operation],
        context: &Bytes,
    ) -> Result<Vec<Mutation>, Status> {
        let key = self.decode_key(key)?;
        let context = self.decode_context(&key, context)?;
        let mut mutations = Vec::new();
        for operation in operations {
            let path = decode_path(&operation.field_path)?;
            for action in self.decode_actions(operation.action.as_ref())? {
                if !permits(rule, &path, &action) {
                    return Err(type_mismatch(rule, &path, action.name()));
                }
                let expire = decode_deadline(rule, &action, operation.expiration, self.now)?;
                let (key, path, context) = (key.clone(), path.clone(), context.clone());
                mutations.push(Mutation { key, path, action, context, expire });
            }
        }
        match mutations.len() {
            0 => Err(Reason::RequestInvalid.status("the request has no operations", &[])),
            1..=MUTATIONS_MAX => Ok(mutations),
            count => Err(Reason::BatchTooLarge.status(
                format!("{count} operations (one per set element); the limit is {MUTATIONS_MAX}"),
                &[("max", MUTATIONS_MAX.to_string())],
            )),
        }
    }

    fn decode_actions(
        &self,
        action: Option<&pb::operation::Action>,
    ) -> Result<Vec<Action>, Status> {
        use pb::operation::Action as PbAction;
        let per_member = |set: &pb::SetValue, action: fn(Bytes) -> Action| {
            if !set.expire_times.is_empty() {
                let text =
                    "`expire_times` is only for responses; give the operation an `expire_time`";
                return Err(Reason::RequestInvalid.status(text, &[]));
            }
            let decode = |member: &Bytes| {
                element::check_member(member).map_err(invalid)?;
                Ok(action(member.clone()))
            };
            set.elements.iter().map(decode).collect::<Result<Vec<_>, Status>>()
        };
        Ok(match action {
            Some(PbAction::CounterAdd(amount)) => vec![Action::Add(*amount)],
            Some(PbAction::CounterTouch(pb::Touch {})) => vec![Action::Touch],
            Some(PbAction::SetAdd(set)) => per_member(set, Action::Insert)?,
            Some(PbAction::SetRemove(set)) => per_member(set, Action::Remove)?,
            Some(PbAction::Assign(data)) => vec![Action::Assign(self.decode_data(data)?)],
            Some(PbAction::Enable(true)) => vec![Action::Enable],
            Some(PbAction::Enable(false)) => vec![Action::Disable],
            Some(PbAction::Maximum(data)) => vec![Action::Maximum(self.decode_data(data)?)],
            Some(PbAction::Minimum(data)) => vec![Action::Minimum(self.decode_data(data)?)],
            Some(PbAction::MergePatch(text)) => vec![self.decode_patch(text)?],
            Some(PbAction::Delete(pb::Remove {})) => vec![Action::Clear],
            None => return Err(Reason::RequestInvalid.status("an operation has no action", &[])),
        })
    }

    /// The mutation that deletes a typed key.
    pub(crate) fn decode_deletion(&self, key: &Bytes, context: &Bytes) -> Result<Mutation, Status> {
        let key = self.decode_key(key)?;
        let context = self.decode_context(&key, context)?;
        Ok(Mutation { key, path: Vec::new(), action: Action::Clear, context, expire: None })
    }

    /// Encodes a typed value: one version for each of its values, all with the dot and time of the
    /// latest write.
    pub(crate) fn encode_typed_versions(
        &self,
        latest: Option<(HybridTime, Dot)>,
        (values, deadlines): (Vec<Value>, Deadlines),
        keys_only: bool,
    ) -> Vec<pb::Version> {
        let Some((time, dot)) = latest else { return Vec::new() };
        let version = |value| pb::Version {
            expire_time: expire_time(&value, &[], &deadlines),
            value: (!keys_only).then(|| encode_value_at(value, &[], &deadlines)),
            ..encode_without_value(self.topology, dot, time)
        };
        values.into_iter().map(version).collect()
    }

    /// Encodes a key of a typed namespace for a BatchGet or a scan.
    pub(crate) fn encode_typed_result(
        &self,
        rule: Rule,
        key: Bytes,
        mut assembly: Assembly,
        context: &VersionVector,
        keys_only: bool,
    ) -> pb::KeyResult {
        let (latest, deadlines) = (assembly.latest(), assembly.take_deadlines());
        let values = (values_of(rule, assembly), deadlines);
        let versions = self.encode_typed_versions(latest, values, keys_only);
        let context = self.encode_context(&key, context);
        pb::KeyResult { key, versions, context, ..Default::default() }
    }
}

/// The values of a key with these elements. An empty map is a value, too.
pub(crate) fn values_of(rule: Rule, assembly: Assembly) -> Vec<Value> {
    if assembly.is_empty() {
        return Vec::new();
    }
    let mut values = assembly.finish();
    if values.is_empty() && rule == Rule::Map {
        values.push(Value::Map(Vec::new()));
    }
    values
}

/// Refuses a counter whose sum exceeds 64 bits, so that a read of one key returns no wrong number.
pub(crate) fn check_overflow(key: &[u8], values: &[Value]) -> Result<(), Status> {
    let overflow = values.iter().find_map(|value| match value {
        Value::Counter(sum) => i64::try_from(*sum).is_err().then_some(sum),
        Value::Set(_) | Value::Flag(_) | Value::Data(_) | Value::Map(_) => None,
        Value::Max(_) | Value::Min(_) => None,
    });
    match overflow {
        None => Ok(()),
        Some(sum) => Err(Reason::CounterOverflow.status(
            format!("after concurrent additions, the counter's sum {sum} exceeds 64 bits"),
            &[
                ("sum", sum.to_string()),
                ("key", key[..key.len().min(64)].escape_ascii().to_string()),
            ],
        )),
    }
}

pub(crate) fn decode_path(path: &[String]) -> Result<Vec<Bytes>, Status> {
    let path: Vec<Bytes> = path.iter().cloned().map(Bytes::from).collect();
    element::check_path(&path).map_err(invalid)?;
    Ok(path)
}

fn invalid(error: element::ElementError) -> Status {
    Reason::RequestInvalid.status(error.to_string(), &[])
}

fn encode_value(value: Value) -> pb::Value {
    encode_value_at(value, &[], &Deadlines::default())
}

/// When a counter, flag or register at this path is gone.
fn expire_time(value: &Value, path: &[Bytes], deadlines: &Deadlines) -> Option<Timestamp> {
    let kind = match value {
        Value::Counter(_) => Kind::Counter,
        Value::Flag(_) => Kind::Flag,
        Value::Data(_) => Kind::Register,
        _ => return None,
    };
    deadlines.of_value(path, kind).map(timestamp)
}

fn encode_set(elements: Vec<Bytes>, path: &[Bytes], deadlines: &Deadlines) -> pb::SetValue {
    let expire_times = deadlines.of_members(path).map_or_else(Vec::new, |expiring| {
        let time =
            |member: &Bytes| expiring.get(member).copied().map(timestamp).unwrap_or_default();
        elements.iter().map(time).collect()
    });
    pb::SetValue { elements, expire_times }
}

fn encode_value_at(value: Value, path: &[Bytes], deadlines: &Deadlines) -> pb::Value {
    use pb::value::Kind as PbKind;
    let mut saturated = false;
    let kind = match value {
        Value::Counter(sum) => {
            let closest = i64::try_from(sum).unwrap_or(if sum < 0 { i64::MIN } else { i64::MAX });
            saturated = i128::from(closest) != sum;
            PbKind::Counter(closest)
        }
        Value::Set(elements) => PbKind::Set(encode_set(elements, path, deadlines)),
        Value::Flag(flag) => PbKind::Flag(flag),
        Value::Data(data) | Value::Max(data) | Value::Min(data) => PbKind::Data(data),
        Value::Map(fields) => {
            let field = |(name, value): (Bytes, Value)| {
                let path = [path, std::slice::from_ref(&name)].concat();
                let name = String::from_utf8_lossy(&name).into_owned();
                let data_type = match value {
                    Value::Data(_) => pb::DataType::Register,
                    Value::Max(_) => pb::DataType::Max,
                    Value::Min(_) => pb::DataType::Min,
                    _ => pb::DataType::Unspecified,
                };
                pb::MapField {
                    name,
                    expire_time: expire_time(&value, &path, deadlines),
                    value: Some(encode_value_at(value, &path, deadlines)),
                    data_type: data_type.into(),
                }
            };
            PbKind::Map(pb::MapValue { fields: fields.into_iter().map(field).collect() })
        }
    };
    pb::Value { kind: Some(kind), saturated }
}

/// The elements of a key that a read requests.
pub(crate) struct ElementQuery {
    key: Bytes,
    path: Vec<Bytes>,
    limit: usize,
    /// The record where a page starts; empty for the first page.
    start: Bytes,
    /// Only these elements of a set; empty for all.
    members: Vec<Bytes>,
}

impl ElementQuery {
    /// All elements, up to the limit of one response.
    pub(crate) fn all(key: Bytes) -> Self {
        let (path, start, members) = (Vec::new(), Bytes::new(), Vec::new());
        Self { key, path, limit: ELEMENTS_DEFAULT, start, members }
    }

    /// Refuses requests for elements in an untyped namespace.
    pub(crate) fn check_untyped(rule: Rule, message: &pb::GetRequest) -> Result<(), Status> {
        let has_query = !message.field_path.is_empty()
            || !message.only_elements.is_empty()
            || !message.element_token.is_empty();
        if has_query { Err(type_mismatch(rule, &[], "reading elements")) } else { Ok(()) }
    }

    /// The elements that a Get requests.
    pub(crate) fn decode(
        token_key: &TokenKey,
        rule: Rule,
        message: &pb::GetRequest,
    ) -> Result<Self, Status> {
        let path = decode_path(&message.field_path)?;
        let members = message.only_elements.clone();
        if !path.is_empty() && rule != Rule::Map {
            return Err(type_mismatch(rule, &path, "field_path"));
        }
        if !members.is_empty() && !matches!(rule, Rule::Set | Rule::Map) {
            return Err(type_mismatch(rule, &path, "only_elements"));
        }
        if members.len() > NAMED_ELEMENTS_MAX {
            let text = format!("only_elements has more than {NAMED_ELEMENTS_MAX} elements");
            let limit = NAMED_ELEMENTS_MAX.to_string();
            return Err(Reason::BatchTooLarge.status(text, &[("max", limit)]));
        }
        let limit = match usize::try_from(message.element_limit) {
            _ if message.all_elements && !message.keys_only => ALL_ELEMENTS,
            Ok(0) => ELEMENTS_DEFAULT,
            Ok(limit) => limit.min(ELEMENTS_MAX),
            Err(_) => ELEMENTS_MAX,
        };
        let start = if members.is_empty() && !message.element_token.is_empty() {
            decode_page_token(token_key, hash_of(message), &message.element_token)?
        } else {
            Bytes::new()
        };
        Ok(Self { key: message.key.clone(), path, limit, start, members })
    }
}

/// A hash of the request's parameters, which its page tokens contain.
pub(crate) fn hash_of(message: &pb::GetRequest) -> u32 {
    let path = message.field_path.iter().map(String::as_bytes);
    hash_parts([message.namespace.as_bytes(), &message.key].into_iter().chain(path)).finalize()
}

/// A part of a typed value.
#[derive(Default)]
pub(crate) struct Page {
    pub(crate) assembly: Assembly,
    /// The first record of the next page; `None` on the last one.
    pub(crate) next: Option<Bytes>,
    /// Approximate size in a response.
    pub(crate) bytes: usize,
}

/// The elements of one response, up to a limit and [`ELEMENTS_BYTES_MAX`].
#[derive(Default)]
pub(crate) struct BoundedAssembly {
    pub(crate) assembly: Assembly,
    limit: usize,
    elements: usize,
    bytes: usize,
    /// The path of the last element, if that was a share of a counter.
    counter: Option<Vec<Bytes>>,
}

impl BoundedAssembly {
    /// An empty value that is `depth` field names deep in a map.
    pub(crate) fn new(depth: usize, limit: usize) -> Self {
        Self { assembly: Assembly::at_depth(depth), limit, ..Self::default() }
    }

    /// Leaves out the elements that have expired at `now`.
    pub(crate) fn at_time(self, now: HybridTime) -> Self {
        Self { assembly: self.assembly.at_time(now), ..self }
    }

    fn into_page(self, next: Option<Bytes>) -> Page {
        Page { assembly: self.assembly, next, bytes: self.bytes }
    }

    /// Adds the next element, and returns whether there was room. All shares of a counter are added
    /// or none, even above the limit, because readers see only their sum.
    pub(crate) fn add(&mut self, element: Element, record: &Record) -> bool {
        if !self.assembly.shows(record) {
            return true;
        }
        let is_share = element.part.kind() == Kind::Counter;
        let is_same_counter = is_share && self.counter.as_ref() == Some(&element.path);
        let bytes_max =
            if self.limit == ALL_ELEMENTS { ALL_ELEMENTS_BYTES_MAX } else { ELEMENTS_BYTES_MAX };
        let is_full = self.limit <= self.elements || bytes_max <= self.bytes;
        if is_full && !is_same_counter {
            return false;
        }
        self.assembly.add(&element, record);
        self.elements += 1;
        self.bytes += bytes_of(&element, record);
        self.counter = is_share.then_some(element.path);
        true
    }
}

/// Approximate size of an element in a response.
fn bytes_of(element: &Element, record: &Record) -> usize {
    let member = match &element.part {
        Part::Member(member) => member.len(),
        Part::Share(_) | Part::Whole(_) => 0,
    };
    let path = element.path.iter().map(|name| name.len() + 16);
    let content = |content: &Content| content.data().map_or(32, |data| data.len() + 16);
    let siblings = record.siblings().iter().map(|sibling| content(&sibling.content));
    member + path.sum::<usize>() + siblings.sum::<usize>()
}

/// Reads the requested elements of a key from a snapshot. Blocks on the disk.
pub(crate) fn read(
    snapshot: &PinnedRecords<'_>,
    query: &ElementQuery,
    now: HybridTime,
) -> Result<Page, StorageError> {
    if query.members.is_empty() {
        read_page(snapshot, query, now)
    } else {
        read_members(snapshot, query, now)
    }
}

/// Reads the named elements of a set.
fn read_members(
    snapshot: &PinnedRecords<'_>,
    query: &ElementQuery,
    now: HybridTime,
) -> Result<Page, StorageError> {
    let mut assembly = Assembly::at_depth(query.path.len()).at_time(now);
    let members: BTreeSet<&Bytes> = query.members.iter().collect();
    let bytes = members.iter().map(|member| member.len()).sum();
    for member in members {
        let part = Part::Member(member.clone());
        let element = Element { key: query.key.clone(), path: query.path.clone(), part };
        let start = element.to_key();
        let range = ScanRange { end: Some(key_after(&start)), start, reverse: false };
        for (_, record) in snapshot.scan(&range, 1, ELEMENTS_BYTES_MAX)?.records {
            assembly.add(&element, &record);
        }
    }
    Ok(Page { assembly, next: None, bytes })
}

/// Reads elements from the start of the page up to its limit.
fn read_page(
    snapshot: &PinnedRecords<'_>,
    query: &ElementQuery,
    now: HybridTime,
) -> Result<Page, StorageError> {
    let prefix = element::prefix(&query.key, &query.path);
    let end = element::prefix_end(&prefix).map(Bytes::from);
    let start = query.start.clone().max(prefix.into());
    let mut range = ScanRange { start, end, reverse: false };
    let mut value = BoundedAssembly::new(query.path.len(), query.limit).at_time(now);
    let mut records_max = query.limit.min(ELEMENTS_MAX) + 1;
    loop {
        let page = snapshot.scan(&range, records_max, ELEMENTS_BYTES_MAX)?;
        if page.records.iter().any(|(_, record)| !value.assembly.shows(record)) {
            records_max = records_max.max(RECORDS_AFTER_EXPIRED);
        }
        for (record_key, record) in &page.records {
            let Some(element) = Element::from_key(record_key) else { continue };
            if !value.add(element, record) {
                return Ok(value.into_page(Some(record_key.clone())));
            }
        }
        match page.next {
            Some(next) => range.start = next,
            None => return Ok(value.into_page(None)),
        }
    }
}

/// The response to a mutation, without session token and revision.
pub(crate) fn encode_mutate_response(
    scope: &Scope<'_>,
    key: &[u8],
    operations: &[pb::Operation],
    results: &[WriteResult],
) -> pb::MutateResponse {
    let mut remaining = results;
    let encode = |operation| {
        let count = mutation_count(operation).min(remaining.len());
        let (results, rest) = remaining.split_at(count);
        remaining = rest;
        let last = results.last();
        pb::OperationResult {
            dot: last.map(|it| encode_dot(it.dot)),
            sum: last.and_then(|it| it.sum),
            conflict: results.iter().any(|it| it.conflict),
        }
    };
    let operation_results = operations.iter().map(encode).collect();
    let last = results.last();
    let sum = results.iter().rev().find_map(|result| result.sum);
    pb::MutateResponse {
        value: sum.map(|sum| encode_value(Value::Counter(sum.into()))),
        context: last.map(|it| scope.encode_context(key, &it.context)).unwrap_or_default(),
        session_token: Bytes::new(),
        dot: last.map(|it| encode_dot(it.dot)),
        revision: None,
        results: operation_results,
        write_time: last.map(|it| timestamp(it.time)),
        hybrid_time: last.map_or(0, |it| it.time.to_bits()),
    }
}

/// The number of mutations that an operation consists of.
fn mutation_count(operation: &pb::Operation) -> usize {
    match &operation.action {
        Some(pb::operation::Action::SetAdd(set) | pb::operation::Action::SetRemove(set)) => {
            set.elements.len()
        }
        Some(_) => 1,
        None => 0,
    }
}

/// The status of an operation that the namespace's rule does not allow.
pub(crate) fn type_mismatch(rule: Rule, path: &[Bytes], operation: &str) -> Status {
    let name = rule.name();
    let text = match (rule, path) {
        (Rule::Map, []) => format!("`{operation}` does not apply to a map, only to its fields"),
        (Rule::Json, _) => format!(
            "`{operation}` does not apply to documents of rule `json` or to their fields; get, put or \
             delete the document, or send a merge patch"
        ),
        (_, [_, ..]) if rule != Rule::Map => {
            format!("values of rule `{name}` have no fields; omit the field_path")
        }
        (Rule::Bounded, _) if operation == Action::Clear.name() => {
            "a bounded counter cannot be deleted unless it is empty, because other regions may be \
             spending its rights; subtract its sum first"
                .to_owned()
        }
        _ => format!("`{operation}` is not supported in namespaces of rule `{name}`"),
    };
    let metadata = [("rule", name.to_owned()), ("operation", operation.to_owned())];
    Reason::TypeMismatch.status(text, &metadata)
}

/// The status of a mutation that the state machine refused.
pub(crate) fn refusal_status(
    rule: Rule,
    mutations: &[Mutation],
    refused: RejectedMutation,
) -> Status {
    let Some(mutation) = mutations.get(refused.mutation) else {
        return Reason::Internal.status("the refused mutation is not part of the request", &[]);
    };
    let operation = mutation.action.name();
    let with_path = |text: String| {
        let path: Vec<_> = mutation.path.iter().map(|name| quoted(name)).collect();
        if path.is_empty() { text } else { format!("{text} at {}", path.join("/")) }
    };
    let mut metadata = vec![
        ("operation", operation.to_owned()),
        ("operation_index", refused.mutation.to_string()),
    ];
    match refused.error {
        MutationError::NotAllowedByRule => type_mismatch(rule, &mutation.path, operation),
        MutationError::Overflow => Reason::CounterOverflow
            .status(with_path("the sum would exceed 64 bits".to_owned()), &metadata),
        MutationError::OtherKind(kind) => {
            let existing = kind.map_or("map", Kind::name);
            metadata.push(("held", existing.to_owned()));
            let text = with_path(format!("`{operation}` does not apply to the {existing}"));
            Reason::TypeMismatch.status(format!("{text}; delete it first"), &metadata)
        }
        MutationError::Document(refusal) => super::documents::refusal_status(refusal),
        MutationError::Absent => Reason::TypeMismatch
            .status(with_path("there is no counter to touch".to_owned()), &metadata),
        MutationError::Incomparable => {
            let text =
                with_path(format!("`{operation}` cannot compare this value with the stored one"));
            let remedy = "use only whole numbers without a sign, or values of one length";
            Reason::RequestInvalid
                .status(format!("{text}, because only one is a whole number, or because of a sign or a fraction; {remedy}"), &metadata)
        }
        MutationError::Insufficient => Reason::CounterInsufficient
            .status("the subtraction would take the bounded counter below zero", &metadata),
        MutationError::TooManyElements => {
            let text = with_path("too many elements for one atomic write would change".to_owned());
            let remedy = "a request that only deletes has no limit";
            Reason::TooManyElements.status(format!("{text}; {remedy}"), &metadata)
        }
    }
}

#[cfg(test)]
mod tests {
    use tombolo_core::{
        Actor, RegionId,
        record::{Count, Delta, Eviction, Sibling},
    };

    use super::*;

    fn record(content: Content) -> Record {
        let dot = Dot { actor: Actor { region: RegionId(1), incarnation: 1 }, seq: 1 };
        let sibling = Sibling {
            epoch: tombolo_core::policy::Epoch::ZERO,
            dot,
            time: HybridTime::ZERO,
            request: None,
            content,
        };
        let (key, supersedes, evicted) = (Bytes::new(), Vec::new(), Eviction::default());
        let delta = Delta { key, sibling, supersedes, evicted };
        let mut record = Record::default();
        record.apply(&delta, &VersionVector::new(), Rule::Map);
        record
    }

    fn element(name: &'static str, part: Part) -> Element {
        Element { key: "k".into(), path: vec![name.into()], part }
    }

    fn share(name: &'static str, region: u16) -> Element {
        element(name, Part::Share(Actor { region: RegionId(region), incarnation: 1 }))
    }

    #[test]
    fn the_element_limit_never_splits_a_counter() {
        let counted = record(Content::Count {
            count: Count { since: 1, total: 5 },
            reversals: Vec::new(),
            expire: None,
        });
        let mut value = BoundedAssembly::new(0, 2);
        for element in [share("a", 1), share("a", 2), share("a", 3)] {
            assert!(value.add(element, &counted));
        }
        assert!(!value.add(share("b", 1), &counted), "another counter");
        let sums = vec![("a".into(), Value::Counter(15))];
        assert_eq!(values_of(Rule::Map, value.assembly), [Value::Map(sums)]);
    }

    #[test]
    fn a_page_is_bounded_by_bytes_but_has_at_least_one_element() {
        let large = record(Content::value(vec![0; ELEMENTS_BYTES_MAX]));
        let mut value = BoundedAssembly::new(0, 100);
        assert!(value.add(element("a", Part::Whole(Kind::Register)), &large));
        assert!(!value.add(element("b", Part::Whole(Kind::Register)), &large));
    }

    #[test]
    fn a_sum_beyond_64_bits_is_saturated_in_a_map_and_refused_by_itself() {
        let beyond = i128::from(i64::MAX) + 1;
        for (sum, encoded, saturated) in [
            (7, 7, false),
            (i128::from(i64::MIN), i64::MIN, false),
            (beyond, i64::MAX, true),
            (-beyond - 1, i64::MIN, true),
        ] {
            let fields = Value::Map(vec![("f".into(), Value::Counter(sum))]);
            assert!(check_overflow(b"k", &[fields]).is_ok());
            assert_eq!(check_overflow(b"k", &[Value::Counter(sum)]).is_err(), saturated);
            let kind = Some(pb::value::Kind::Counter(encoded));
            assert_eq!(encode_value(Value::Counter(sum)), pb::Value { kind, saturated });
        }
    }
}
