//! Reads the data directories of stopped nodes, and the copies that nodes keep when their region
//! starts over, for `tombolo dump --data-dir`.
//!
//! The output equals that of a region with the same data. What is damaged or incomplete is still
//! read, because it may be the last copy, but has [gaps](StoredNamespace::gaps). A directory without some shards is read only if the caller names the others.

mod parts;

use std::{collections::VecDeque, iter, ops::Range, path::Path, time::SystemTime};

use bytes::Bytes;
use tombolo_core::{
    Content, HybridTime, NamespaceId, Record, Rule, ShardId,
    catalog::Namespace,
    document::Nodes,
    element::{self, Element, Kind},
    split::{Position, owns},
    typed::{Assembly, Value},
};
use tombolo_encryption::Keyring;
use tombolo_shard::{catalog::Namespaces, end_of_prefix};
use tombolo_storage::{ReadOnlyStore, ScanRange, ShardStore, StorageError, Store};
use tombolo_stored::{Entries, Entry, ReadError, StoredNamespace};

use self::parts::{Part, select};

/// Limits of a page that is read from one shard.
const PAGE_KEYS: usize = 512;
const PAGE_BYTES: usize = 256 << 10;

/// Opens a namespace in the `wanted` shards; in all if there are none.
pub fn open(
    dir: &Path,
    keyring: Option<Keyring>,
    name: &str,
    wanted: &[ShardId],
) -> Result<Box<dyn StoredNamespace>, ReadError> {
    let store =
        Store::open_read_only_with(dir, keyring).map_err(|error| storage_failure(&error))?;
    let shards = store.shards().map_err(|error| storage_failure(&error))?;
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now_ms = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
    let now = HybridTime::new(now_ms, 0).unwrap_or(HybridTime::MAX);
    let namespaces = namespaces(&shards, now)?;
    let Some(namespace) = namespaces.named(name) else {
        let names: Vec<&str> = namespaces.iter().map(|namespace| namespace.name.as_str()).collect();
        let (dir, names) = (dir.display(), names.join(", "));
        return Err(ReadError::NoNamespace(format!(
            "{dir}: no namespace `{name}`; it has {names}"
        )));
    };
    let (namespace, rule) = (namespace.id, namespace.rule);
    let owner = store.owner().map_err(|error| storage_failure(&error))?;
    let (shards, incomplete) = select(shards, wanted, owner.as_deref())
        .map_err(|problem| ReadError::LacksShards(format!("{}: {problem}", dir.display())))?;
    let gap = |shard| format!("shard {shard} may lack writes: the node was not its host");
    let mut gaps = Vec::from_iter(incomplete.into_iter().map(gap));
    if crate::directory::was_left_running(dir) {
        gaps.push(
            "the node was not stopped cleanly, so its last writes may be only in its Raft log"
                .into(),
        );
    }
    let mut sources = Vec::from_iter(shards.iter().map(|it| &it.source));
    sources.dedup_by_key(|it| it.id());
    for shard in sources {
        let damage = damage_in(shard, namespace).map_err(|error| storage_failure(&error))?;
        gaps.extend(damage.map(|it| format!("shard {} is damaged: {it}", shard.id())));
    }
    Ok(Box::new(OfflineNamespace { namespace, rule, now, shards, gaps, store }))
}

/// Reads all records of a namespace.
fn damage_in(shard: &ShardStore, namespace: NamespaceId) -> Result<Option<String>, StorageError> {
    if shard.incomplete_namespaces().contains(&namespace) {
        return Ok(Some("its region had lost records".to_owned()));
    }
    // The dump itself fails at a damaged file, after the records before it.
    let differing = match shard.scrub(namespace) {
        Err(error) if error.is_corruption() => return Ok(Some(error.to_string())),
        report => report?.differing.len(),
    };
    let mismatch = (differing > 0)
        .then(|| format!("records are missing or changed in {differing} leaves of its tree"));
    Ok(mismatch.or_else(|| Some(shard.finding()?.text)))
}

fn storage_failure(error: &StorageError) -> ReadError {
    ReadError::Unreadable(match error {
        StorageError::Locked { dir } => format!(
            "{}: a running node uses it; read from its region (--endpoint), or stop the node",
            dir.display()
        ),
        error => error.to_string(),
    })
}

/// All namespaces. The catalog is in one of the shards.
fn namespaces(shards: &[ShardStore], now: HybridTime) -> Result<Namespaces, ReadError> {
    let Range { start, end } = Namespace::catalog_keys();
    let range = ScanRange { start, end: Some(end), reverse: false };
    let mut found = Vec::new();
    for shard in shards {
        for record in Records::new(shard.clone(), NamespaceId::CATALOG, range.clone()) {
            let (_, record) = record?;
            for (_, data) in record.live_at(now) {
                let namespace = Namespace::from_bytes(data.clone());
                found.push(namespace.map_err(|error| ReadError::Unreadable(error.to_string()))?);
            }
        }
    }
    Ok(Namespaces::new(found))
}

/// A namespace of an open store.
struct OfflineNamespace {
    namespace: NamespaceId,
    rule: Rule,
    now: HybridTime,
    shards: Vec<Part>,
    gaps: Vec<String>,
    /// Keeps the store locked, so that no node can open it.
    store: ReadOnlyStore,
}

impl StoredNamespace for OfflineNamespace {
    fn gaps(&self) -> &[String] {
        &self.gaps
    }

    fn entries(self: Box<Self>, prefix: Bytes, start: Bytes) -> Entries {
        let Self { namespace, rule, now, shards, store, .. } = *self;
        let is_typed = rule.is_typed();
        let bound = |key: Bytes| if is_typed { element::lower_bound(&key).into() } else { key };
        let end = end_of_prefix(&prefix).map(bound);
        let range = ScanRange { start: bound(start.max(prefix)), end, reverse: false };
        let records_of = |Part { source, position }| {
            Records { rule, position, ..Records::new(source, namespace, range.clone()) }.peekable()
        };
        let mut shards: Vec<_> = shards.into_iter().map(records_of).collect();
        let merged = iter::from_fn(move || {
            let _lock = &store;
            // A failure gets the empty key, which sorts first, so that it is returned at once.
            let next_key = |records: &mut iter::Peekable<Records>| match records.peek()? {
                Ok((key, _)) => Some(key.clone()),
                Err(_) => Some(Bytes::new()),
            };
            let candidates = shards.iter_mut().filter_map(|it| Some((next_key(it)?, it)));
            candidates.min_by(|left, right| left.0.cmp(&right.0))?.1.next()
        });
        if rule == Rule::Json {
            let mut records = merged.peekable();
            return Box::new(iter::from_fn(move || next_document(&mut records, now).transpose()));
        }
        if is_typed {
            let mut records = merged.peekable();
            return Box::new(iter::from_fn(move || next_element(&mut records, now).transpose()));
        }
        let live = move |record: Result<_, _>| record.map(|(key, it)| values(key, &it, now));
        Box::new(merged.map(live))
    }
}

/// The live values by time, then by dot, as `dump` orders those of a running region.
fn values(key: Bytes, record: &Record, now: HybridTime) -> Entry {
    let mut live: Vec<_> = record.live_at(now).collect();
    live.sort_by_key(|(sibling, _)| sibling.order());
    let expires_at = |content: &Content| content.expire().map(HybridTime::system_time);
    let values = live.into_iter().map(|(it, value)| (value.clone(), expires_at(&it.content)));
    Entry::Values { key, values: values.collect() }
}

/// The next document, from all its records.
fn next_document(
    records: &mut iter::Peekable<impl Iterator<Item = Result<(Bytes, Record), ReadError>>>,
    now: HybridTime,
) -> Result<Option<Entry>, ReadError> {
    let Some((first, record)) = records.next().transpose()? else { return Ok(None) };
    let (key, mut nodes) = (element::user_key(Rule::Json, &first), Nodes::default().at_time(now));
    nodes.add(&first, &record);
    let prefix = element::prefix(&key, &[]);
    // After a failure, the document would be incomplete.
    let is_node = |next: &Result<(Bytes, Record), ReadError>| {
        next.as_ref().ok().is_none_or(|(key, _)| key.starts_with(&prefix))
    };
    while let Some((key, record)) = records.next_if(is_node).transpose()? {
        nodes.add(&key, &record);
    }
    let value = nodes
        .latest()
        .map(|_| (nodes.document().to_text(), nodes.deadline().map(HybridTime::system_time)));
    Ok(Some(Entry::Values { key, values: value.into_iter().collect() }))
}

/// The next element that readers see. All shares of a counter are one.
fn next_element(
    records: &mut iter::Peekable<impl Iterator<Item = Result<(Bytes, Record), ReadError>>>,
    now: HybridTime,
) -> Result<Option<Entry>, ReadError> {
    let decode = |key: &Bytes| {
        let damaged = || ReadError::Unreadable("a record is not that of a typed value".to_owned());
        Element::from_key(key).ok_or_else(damaged)
    };
    while let Some((key, record)) = records.next().transpose()? {
        let element = decode(&key)?;
        let mut assembly = Assembly::at_depth(element.path.len()).at_time(now);
        assembly.add(&element, &record);
        let kind = element.part.kind();
        if kind == Kind::Counter {
            let shares = element::kind_prefix(&element.key, &element.path, kind);
            // After a failure, the sum would be incomplete.
            let is_share = |next: &Result<(Bytes, Record), ReadError>| {
                next.as_ref().ok().is_none_or(|(key, _)| key.starts_with(&shares))
            };
            while let Some((key, record)) = records.next_if(is_share).transpose()? {
                assembly.add(&decode(&key)?, &record);
            }
        }
        let expires_at =
            assembly.take_deadlines().of_part(&element.part).map(HybridTime::system_time);
        let Element { key, path, .. } = element;
        let field = path.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
        let value = match assembly.finish().pop() {
            Some(Value::Counter(sum)) => {
                return Ok(Some(Entry::Counter { key, field, sum, expires_at }));
            }
            Some(Value::Set(mut members)) => members.pop().unwrap_or_default(),
            Some(Value::Flag(on)) => on.to_string().into(),
            Some(Value::Data(data) | Value::Max(data) | Value::Min(data)) => data,
            Some(Value::Map(_)) | None => continue,
        };
        return Ok(Some(Entry::Element { key, field, kind, value, expires_at }));
    }
    Ok(None)
}

/// Iterates over a range of one shard's records, page by page.
struct Records {
    shard: ShardStore,
    namespace: NamespaceId,
    /// Selects the keys of a descendant, by `rule`.
    position: Option<Position>,
    rule: Rule,
    /// The range that has not been read yet.
    unread: Option<ScanRange>,
    page: VecDeque<(Bytes, Record)>,
}

impl Records {
    fn new(shard: ShardStore, namespace: NamespaceId, range: ScanRange) -> Self {
        Self {
            shard,
            namespace,
            position: None,
            rule: Rule::Lww,
            unread: Some(range),
            page: VecDeque::new(),
        }
    }
}

impl Iterator for Records {
    type Item = Result<(Bytes, Record), ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.page.is_empty() {
            let range = self.unread.take()?;
            let pinned = self.shard.pin_records(self.namespace);
            match pinned.and_then(|it| it.scan(&range, PAGE_KEYS, PAGE_BYTES)) {
                Ok(page) => {
                    self.page = page.records.into();
                    self.page.retain(|(key, _)| owns(self.position, self.rule, key));
                    self.unread = page.next.map(|start| ScanRange { start, ..range });
                }
                Err(error) => return Some(Err(storage_failure(&error))),
            }
        }
        self.page.pop_front().map(Ok)
    }
}
