//! Reads documents, always whole.

use bytes::Bytes;
use tombolo_core::{
    HybridTime, NamespaceId, Record, Rule, VersionVector,
    document::{self, Nodes},
    element::{self, Element},
    token::SessionToken,
};
use tombolo_edge::{
    convert::{encode_data, encode_without_value, timestamp},
    memory::{ReadMemory, record_bytes},
};
use tombolo_proto::v1 as pb;
use tombolo_shard::{Shard, ShardError};
use tombolo_storage::{PinnedRecords, ScanRange, StorageError};
use tonic::Status;

use crate::values::{Scope, Values, typed::ElementQuery};

/// The most that one read of the store returns.
const PAGE_NODES: usize = 4096;
const PAGE_BYTES: usize = 4 << 20;

/// Reads documents of one shard from one snapshot. Also returns its frontier.
pub(crate) async fn read_nodes(
    shard: &Shard,
    namespace: NamespaceId,
    keys: Vec<Bytes>,
) -> Result<(Vec<Nodes>, VersionVector), ShardError> {
    read_counted(shard, namespace, keys, ReadMemory::default()).await
}

async fn read_counted(
    shard: &Shard,
    namespace: NamespaceId,
    keys: Vec<Bytes>,
    memory: ReadMemory,
) -> Result<(Vec<Nodes>, VersionVector), ShardError> {
    let now = shard.clock().now();
    let read = shard.read(move |store| {
        let snapshot = store.pin_records(namespace)?;
        let documents = keys.iter().map(|key| read_one(&snapshot, key, now));
        Ok((memory.collect(documents)?, snapshot.frontier().clone()))
    });
    let read = read.await?;
    shard.policies().check_still_held(namespace).map(|()| read)
}

/// Also returns the size of the records.
fn read_one(
    snapshot: &PinnedRecords<'_>,
    key: &[u8],
    now: HybridTime,
) -> Result<(Nodes, usize), StorageError> {
    let prefix = element::prefix(key, &[]);
    let end = element::prefix_end(&prefix).map(Bytes::from);
    let mut range = ScanRange { start: prefix.into(), end, reverse: false };
    let (mut nodes, mut bytes) = (Nodes::default(), 0);
    loop {
        let page = snapshot.scan(&range, PAGE_NODES, PAGE_BYTES)?;
        for (key, record) in &page.records {
            nodes.add(key, record);
            bytes += key.len() + record_bytes(record);
        }
        match page.next {
            Some(next) => range.start = next,
            None => return Ok((nodes.at_time(now), bytes)),
        }
    }
}

impl Scope<'_> {
    /// A document as one version, with the dot of its latest write; `None` if it is absent.
    pub(crate) fn document_version(&self, nodes: &Nodes, keys_only: bool) -> Option<pb::Version> {
        let (time, dot) = nodes.latest()?;
        let value = (!keys_only).then(|| encode_data(nodes.document().to_text()));
        let expire_time = nodes.deadline().map(timestamp);
        Some(pb::Version { value, expire_time, ..encode_without_value(self.topology, dot, time) })
    }

    /// Encodes a document that was read at `frontier`.
    pub(crate) fn encode_document(
        &self,
        key: Bytes,
        nodes: &Nodes,
        frontier: &VersionVector,
        keys_only: bool,
    ) -> pb::KeyResult {
        let versions = self.document_version(nodes, keys_only).into_iter().collect();
        let context = self.encode_context(&key, &nodes.context(frontier));
        pb::KeyResult { key, versions, context, ..Default::default() }
    }
}

impl Values {
    /// The response to a Get, without its revision.
    pub(crate) async fn get_document(
        &self,
        place: (&Shard, NamespaceId),
        message: &pb::GetRequest,
        mut session: SessionToken,
        memory: ReadMemory,
    ) -> Result<pb::GetResponse, Status> {
        ElementQuery::check_untyped(Rule::Json, message)?;
        let keys = vec![message.key.clone()];
        let read = self.read_documents(place, keys, message.keys_only, &mut session, memory);
        let pb::KeyResult { versions, context, .. } = read.await?.pop().unwrap_or_default();
        let session_token = self.gateway.session_token(session);
        Ok(pb::GetResponse { versions, context, session_token, ..Default::default() })
    }

    /// Reads documents of one shard from one snapshot, and adds that to the session.
    pub(crate) async fn read_documents(
        &self,
        (shard, namespace): (&Shard, NamespaceId),
        keys: Vec<Bytes>,
        keys_only: bool,
        session: &mut SessionToken,
        memory: ReadMemory,
    ) -> Result<Vec<pb::KeyResult>, Status> {
        let read = read_counted(shard, namespace, keys.clone(), memory).await;
        let (documents, frontier) = read.map_err(|error| self.gateway.status(error))?;
        session.observe(namespace, shard.id(), &frontier);
        let scope = Scope::new(&self.gateway, namespace);
        let encode = |(key, nodes)| scope.encode_document(key, nodes, &frontier, keys_only);
        Ok(keys.into_iter().zip(&documents).map(encode).collect())
    }

    /// Adds the present documents to the failed checks of a commit.
    pub(crate) async fn with_checked_documents(
        &self,
        (shard, namespace): (&Shard, NamespaceId),
        keys: Vec<Bytes>,
        mut response: pb::CommitResponse,
    ) -> Result<pb::CommitResponse, Status> {
        let mut session = self.gateway.session(&response.session_token)?;
        let found = self
            .read_documents((shard, namespace), keys, false, &mut session, ReadMemory::default())
            .await?;
        for (failed, found) in response.failed_checks.iter_mut().zip(found) {
            (failed.versions, failed.context) = (found.versions, found.context);
        }
        response.session_token = self.gateway.session_token(session);
        Ok(response)
    }

    /// The present value of the field whose record has this key, and the context of its document.
    pub(crate) async fn read_field(
        &self,
        (shard, namespace): (&Shard, NamespaceId),
        record_key: &Bytes,
    ) -> Result<(Vec<pb::Version>, Bytes), Status> {
        let Some(Element { key, path, .. }) = Element::from_key(record_key) else {
            return Ok((Vec::new(), Bytes::new()));
        };
        // In this order, the context is not newer than the dot.
        let read = read_nodes(shard, namespace, vec![key.clone()]).await;
        let (mut documents, frontier) = read.map_err(|error| self.gateway.status(error))?;
        let record = shard.record(namespace, record_key).await;
        let record: Record =
            record.map_err(|error| self.gateway.status(error))?.unwrap_or_default();
        let nodes = documents.pop().unwrap_or_default();
        let field = nodes.document().at(&path);
        let shown = document::shown(&record).filter(|_| !field.is_absent());
        let version = shown.map(|(held, _)| pb::Version {
            value: Some(encode_data(field.to_text())),
            ..encode_without_value(self.gateway.topology(), held.dot, held.time)
        });
        let context =
            Scope::new(&self.gateway, namespace).encode_context(&key, &nodes.context(&frontier));
        Ok((version.into_iter().collect(), context))
    }
}
