//! Queries: scans in the order of a secondary index.
//!
//! The shards return the records behind a range of entries, and the scan merges them by these entries. Each hit is checked against
//! the versions that the caller would get, because entries ignore expiry, and a key may have several.

use std::ops::Bound;

use bytes::Bytes;
use futures::Stream;
use prost::Message as _;
use tombolo_core::{
    Rule,
    access::Verb,
    catalog::Namespace,
    document::Nodes,
    index::{Definition, Entry, Filter, Gap, Part, Scalar, Selection},
    level,
    token::TokenKey,
};
use tombolo_edge::{
    convert::{decode_page_token, key_after},
    gateway::{CallOptions, Gateway},
    reason::Reason,
    status::quoted,
};
use tombolo_proto::v1::{
    self as pb,
    index_value::Kind,
    query_request::{Lower, Upper},
};
use tombolo_shard::end_of_prefix;
use tombolo_storage::{ScanRange, looks_omitted};
use tonic::Status;

use super::Scan;
use crate::kv::KvApi;

/// What a query adds to its scan.
pub(in crate::kv) struct Query {
    name: String,
    selection: Selection,
    pub(super) part: Part,
    /// The entry of `after`.
    after: Option<Bytes>,
    pub(super) allows_gaps: bool,
    /// Hosts of release 0.6 would also omit the values that decide whether a key matches.
    pub(super) may_omit_values: bool,
    /// Of the parameters, for page tokens.
    pub(super) hash: u32,
    /// The entry of the last key that was returned.
    last: Bytes,
}

impl KvApi {
    pub(in crate::kv) async fn open_query(
        &self,
        message: pb::QueryRequest,
        call: &CallOptions,
    ) -> Result<impl Stream<Item = Result<pb::ScanResponse, Status>> + Send + use<>, Status> {
        let namespace = self.gateway.namespace(&message.namespace, &[Verb::Read], call).await?;
        let definition = find(&self.gateway, &namespace, &message.index, call).await?;
        let topology = self.gateway.topology();
        let level = topology.levels.of(topology.region);
        let query = Query::new(&definition, &message, level).map_err(|problem| {
            Reason::RequestInvalid.status(format!("index `{}`: {problem}", message.index), &[])
        })?;
        let scan = pb::ScanRequest {
            namespace: message.namespace,
            // The scan waits for these keys, and needs the grant for them.
            prefix: query.selection.key_prefix.clone(),
            limit: message.limit,
            page_token: message.page_token,
            consistency: message.consistency,
            reverse: message.reverse,
            keys_only: message.keys_only,
            count_only: message.count_only,
            session_token: message.session_token,
            ..Default::default()
        };
        self.open_scan(scan, Some(Box::new(query)), call).await
    }
}

async fn find(
    gateway: &Gateway,
    namespace: &Namespace,
    name: &str,
    call: &CallOptions,
) -> Result<Definition, Status> {
    let listed = || {
        let listed = gateway.topology().policies.of(namespace.id)?;
        listed.policy.version.settings.indexes.get(name).cloned()
    };
    if listed().is_none() {
        gateway.refresh_catalog(call.deadline).await?;
    }
    listed().ok_or_else(|| {
        let text =
            format!("namespace `{}` has no index {}", namespace.name, quoted(name.as_bytes()));
        Reason::IndexNotFound.status(text, &[("namespace", namespace.name.clone())])
    })
}

fn scalar(value: &pb::IndexValue) -> Result<Scalar<'_>, String> {
    match value
        .kind
        .as_ref()
        .ok_or("a value needs one of `text`, `number`, `boolean` and `null`")?
    {
        Kind::Text(text) => Ok(Scalar::Text(text.as_bytes().into())),
        Kind::Number(text) => Ok(Scalar::Number(text.as_bytes())),
        Kind::Boolean(is_true) => Ok(Scalar::Boolean(*is_true)),
        Kind::Null(true) => Ok(Scalar::Null),
        Kind::Null(false) => Err("`null` can only be true".to_owned()),
    }
}

fn scalars(values: &[pb::IndexValue]) -> Result<Vec<Scalar<'_>>, String> {
    values.iter().map(scalar).collect()
}

impl Query {
    fn new(
        definition: &Definition,
        message: &pb::QueryRequest,
        level: u32,
    ) -> Result<Self, String> {
        let selection = definition.select(&Filter {
            tag: message.tag.clone(),
            equal: scalars(&message.equal)?,
            lower: match &message.lower {
                Some(Lower::AtLeast(value)) => Bound::Included(scalar(value)?),
                Some(Lower::GreaterThan(value)) => Bound::Excluded(scalar(value)?),
                None => Bound::Unbounded,
            },
            upper: match &message.upper {
                Some(Upper::AtMost(value)) => Bound::Included(scalar(value)?),
                Some(Upper::LessThan(value)) => Bound::Excluded(scalar(value)?),
                None => Bound::Unbounded,
            },
            text_prefix: message.text_prefix.as_ref().map(String::as_bytes),
        })?;
        let after = message
            .after
            .as_ref()
            .map(|after| selection.entry_of(&scalars(&after.values)?, &after.key));
        let (id, mut hasher) = (definition.id(), crc32fast::Hasher::new());
        let pb::QueryRequest { namespace, reverse, .. } = message;
        let (start_key, end_key) = (selection.entries.start.clone(), selection.entries.end.clone());
        let range = pb::ScanRequest {
            namespace: namespace.clone(),
            start_key,
            end_key,
            reverse: *reverse,
            ..Default::default()
        };
        hasher.update(&id.to_be_bytes());
        hasher.update(&range.encode_to_vec());
        Ok(Self {
            name: message.index.clone(),
            part: selection.part(),
            after: after.transpose()?,
            allows_gaps: message.allow_incomplete,
            may_omit_values: level::OUTLINES <= level,
            hash: hasher.finalize(),
            last: Bytes::new(),
            selection,
        })
    }

    /// The entries that are yet to be read; `None` if there are none.
    pub(super) fn range(
        &self,
        key: &TokenKey,
        request: &pb::ScanRequest,
    ) -> Result<Option<ScanRange>, Status> {
        let (mut entries, reverse) = (self.selection.entries.clone(), request.reverse);
        let token = (!request.page_token.is_empty())
            .then(|| decode_page_token(key, self.hash, &request.page_token));
        for bound in token
            .transpose()?
            .into_iter()
            .chain(self.after.as_ref().map(|after| beyond(after, reverse)))
        {
            match reverse {
                true => entries.end = entries.end.min(bound),
                false => entries.start = entries.start.max(bound),
            }
        }
        Ok((!entries.is_empty()).then_some(ScanRange {
            start: entries.start,
            end: Some(entries.end),
            reverse,
        }))
    }

    /// The bound of the entries that remain after the last returned key.
    pub(super) fn continuation(&self, reverse: bool) -> Bytes {
        beyond(&self.last, reverse)
    }

    /// Fails if the query must be complete, and a shard's entries may not be.
    pub(super) fn check(&self, gap: Option<&Gap>) -> Result<(), Status> {
        let name = &self.name;
        let (reason, text) = match gap.filter(|_| !self.allows_gaps) {
            None => return Ok(()),
            Some(Gap::Building) => (
                Reason::IndexNotReady,
                format!(
                    "this region is still building index `{name}`; `tombolo ctl index list` shows the progress"
                ),
            ),
            Some(Gap::Repairing) => (
                Reason::IndexNotReady,
                format!("this region is still adding repaired values to index `{name}`"),
            ),
            Some(Gap::Oversized(key)) => (
                Reason::IndexIncomplete,
                format!(
                    "index `{name}` lacks the key {}, which has a field that is too large; shorten or delete its value",
                    quoted(key)
                ),
            ),
        };
        Err(reason.status(text, &[("index", name.clone())]))
    }
}

/// The start of the entries after one or, in reverse, their end.
fn beyond(entry: &Bytes, reverse: bool) -> Bytes {
    if reverse { entry.clone() } else { end_of_prefix(entry).unwrap_or_else(|| key_after(entry)) }
}

impl Scan {
    /// The key of the next entry. It has no versions if the query does not return it there.
    pub(super) async fn next_hit(&mut self) -> Result<Option<pb::KeyResult>, Status> {
        self.fill().await?;
        let Some(shard) = self.first_shard() else { return Ok(None) };
        let unreadable =
            || Reason::Internal.status("a shard has returned an unreadable entry of an index", &[]);
        let Entry { key, key_start, end } =
            Entry::at_start_of(&shard.page[0].0).ok_or_else(unreadable)?;
        let (entry, frontier) = (shard.page[0].0.slice(..end), shard.frontier.clone());
        let count =
            shard.page.iter().take_while(|(position, _)| position.starts_with(&entry)).count();
        let records = Vec::from_iter(shard.page.drain(..count));
        let scope = self.scope();
        let mut result = if self.namespace.rule == Rule::Json {
            let mut nodes = Nodes::default();
            records.iter().for_each(|(position, record)| nodes.add(&position[key_start..], record));
            scope.encode_document(key, &nodes.at_time(scope.now), &frontier, false)
        } else {
            let record = records.first().map(|(_, record)| record);
            scope.encode_key_result(&self.namespace, key, record, false)
        };
        let values = result.versions.iter().filter_map(|version| {
            match version.value.as_ref()?.kind.as_ref()? {
                pb::value::Kind::Data(data) => Some(&data[..]),
                _ => None,
            }
        });
        let is_omitted = self.page_sizes.omits_values
            && matches!(&records[..], [(_, record)] if looks_omitted(record));
        let is_match = |query: &&mut Box<Query>| {
            is_omitted || query.selection.first_match(&result.key, values).as_ref() == Some(&entry)
        };
        match self.query.as_mut().filter(is_match) {
            Some(query) => query.last = entry,
            None => result.versions.clear(),
        }
        if self.request.keys_only {
            result.versions.iter_mut().for_each(|version| version.value = None);
        }
        Ok(Some(result))
    }
}
