//! `DeletePrefix`: deletes the keys with a prefix in steps, which alternate between finding a page of keys and deleting it.
//!
//! The page token carries the found keys. So any node can take the next step, and a step that is repeated after a lost reply
//! reports the same keys. The node that the client has called uses ordinary scans and commits, to which policies and grants apply.
//!
//! Invariant: only writes that the first step has seen are deleted. Under `lww`, a deletion would win against a value that it
//! has not seen, so it checks the dot, and takes the place of the value. Under the other rules, it has a context.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tombolo_core::{
    Rule, VersionVector,
    access::Verb,
    key::BATCH_OPERATIONS_MAX,
    token::{SessionToken, encode_page},
};
use tombolo_edge::{
    access::Allowed,
    convert::{decode_dot, decode_page_token, hash_parts},
    gateway::CallOptions,
    memory::admit_write,
    reason::Reason,
};
use tombolo_proto::v1::{self as pb, check::Condition, commit_request::Purpose, write::Action};
use tonic::Status;

use super::KvApi;
use crate::values::Scope;

const PAGE_KEYS_MAX: usize = 1024;
/// Of the found keys in a page token.
const PAGE_BYTES_MAX: usize = 96 << 10;
const COMMITS_MAX: usize = 16;

#[derive(Message)]
struct DeletionToken {
    /// The session token of the first step.
    #[prost(bytes = "bytes", tag = "1")]
    start: Bytes,
    /// An authenticated [`FoundPage`].
    #[prost(bytes = "bytes", tag = "2")]
    page: Bytes,
}

#[derive(Message)]
struct FoundPage {
    /// Those to delete next. Without any, the next step finds more.
    #[prost(message, repeated, tag = "1")]
    keys: Vec<FoundKey>,
    /// The last key that has been found.
    #[prost(bytes = "bytes", tag = "2")]
    after: Bytes,
    #[prost(bool, tag = "3")]
    is_last: bool,
}

#[derive(Message)]
struct FoundKey {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    /// Those of the versions to delete. Empty if the key was written after the first step, and stays as it is.
    #[prost(message, repeated, tag = "2")]
    dots: Vec<pb::Dot>,
}

/// One call of a deletion.
struct DeletionStep<'a> {
    api: &'a KvApi,
    request: &'a pb::DeletePrefixRequest,
    call: CallOptions,
    namespace: Allowed,
    /// What the first step has seen; `None` in that step.
    start: Option<SessionToken>,
    session: Mutex<SessionToken>,
    /// With these request ids, this node can send a commit again after an election.
    client: u64,
    commits: AtomicU64,
}

impl KvApi {
    pub(super) async fn take_deletion_step(
        &self,
        request: &pb::DeletePrefixRequest,
        call: CallOptions,
    ) -> Result<pb::DeletePrefixResponse, Status> {
        let gateway = &self.gateway;
        if request.prefix.is_empty() != request.all {
            let text = "give either a `prefix` that is not empty, or `all` to delete all keys";
            return Err(Reason::RequestInvalid.status(text, &[]));
        }
        let namespace = gateway.namespace(&request.namespace, &[Verb::Read], &call).await?;
        gateway.require_held_here(namespace.id, &call).await?;
        if namespace.rule == Rule::Bounded {
            let text = "bounded counters cannot be deleted by prefix; delete the empty ones by their keys, or delete the namespace";
            return Err(Reason::TypeMismatch.status(text, &[("rule", "bounded".to_owned())]));
        }
        let id = namespace.id.0.to_le_bytes();
        let hash = hash_parts([&id[..], &request.prefix, &[request.dry_run.into()]]).finalize();
        let invalid = |_| Reason::PageTokenInvalid.status("the page token is malformed", &[]);
        let mut token = DeletionToken::decode(request.page_token.clone()).map_err(invalid)?;
        let is_first = request.page_token.is_empty();
        let mut page = match is_first {
            true => FoundPage { after: request.after_key.clone(), ..Default::default() },
            false => FoundPage::decode(decode_page_token(gateway.token_key(), hash, &token.page)?)
                .map_err(invalid)?,
        };
        let step = DeletionStep {
            api: self,
            request,
            call: CallOptions { no_forward: false, ..call },
            namespace,
            start: (!is_first).then(|| gateway.session(&token.start)).transpose()?,
            session: Mutex::new(gateway.session(&request.session_token)?),
            client: rand::random::<u64>().max(1),
            commits: AtomicU64::new(1),
        };
        let mut finished = Vec::new();
        if page.keys.is_empty() {
            page = step.find(page.after).await?;
        } else {
            finished = step.delete(&page.keys).await?;
        }
        if request.dry_run {
            finished = page.keys.iter().map(|found| found.dots.is_empty()).collect();
        }

        let session_token = gateway.session_token(step.session.into_inner());
        if is_first {
            token.start = session_token.clone();
        }
        let mut response = pb::DeletePrefixResponse { session_token, ..Default::default() };
        for (FoundKey { key, .. }, is_kept) in page.keys.drain(..finished.len()).zip(finished) {
            let (count, keys) = match is_kept {
                true => (&mut response.kept, &mut response.kept_keys),
                false => (&mut response.deleted, &mut response.deleted_keys),
            };
            *count += 1;
            keys.extend(request.list_keys.then(|| key.clone()));
            response.last_key = key;
        }
        if !(page.is_last && page.keys.is_empty()) {
            response.next_key =
                page.keys.first().map(|found| found.key.clone()).unwrap_or_default();
            token.page = encode_page(gateway.token_key(), hash, &page.encode_to_vec());
            response.page_token = token.encode_to_vec().into();
        }
        Ok(response)
    }
}

impl DeletionStep<'_> {
    /// Finds the next keys. They have one home, because a client may have to take them there.
    async fn find(&self, after: Bytes) -> Result<FoundPage, Status> {
        let gateway = &self.api.gateway;
        // After a failover, this region may still lack keys that the first step has seen.
        let mut session = self.session.lock().clone();
        self.start.iter().for_each(|start| session.join(start));
        let scan = pb::ScanRequest {
            namespace: self.request.namespace.clone(),
            prefix: self.request.prefix.clone(),
            // Inclusive, because the successor of the longest key is too long for a bound.
            start_key: after.clone(),
            limit: PAGE_KEYS_MAX as u64 + 2,
            keys_only: true,
            session_token: gateway.session_token(session),
            ..Default::default()
        };
        let policy = gateway.topology().policies.of(self.namespace.id);
        let home = |key: &[u8]| policy.as_ref()?.policy.writers.homes.of(key);
        let mut room = PAGE_BYTES_MAX.min(gateway.limits().request_bytes_max() / 4);
        let mut page = FoundPage { after, ..Default::default() };
        let mut responses = pin!(Box::pin(self.api.open_scan(scan, None, &self.call)).await?);
        let too_slow = |_| Reason::Deadline.status("the scan has found no key in time", &[]);
        while let Some(response) =
            timeout_at(self.call.deadline, responses.try_next()).await.map_err(too_slow)??
        {
            self.observe(&response.session_token)?;
            for pb::KeyResult { key, versions, .. } in response.results {
                if key == page.after {
                    continue;
                }
                let is_full = room == 0 || page.keys.len() == PAGE_KEYS_MAX;
                if is_full || page.keys.first().is_some_and(|first| home(&first.key) != home(&key))
                {
                    return Ok(page);
                }
                let dots = versions.iter().filter_map(|version| version.dot);
                let dots = dots.filter(|&dot| self.may_delete(&key, dot)).collect();
                page.after = key.clone();
                let found = FoundKey { key, dots };
                room = room.saturating_sub(found.encoded_len() + 3);
                page.keys.push(found);
            }
        }
        Ok(FoundPage { is_last: true, ..page })
    }

    /// The writes of a key's shard that the first step has seen. That step may have known of more splits than this node.
    fn seen(&self, key: &[u8]) -> Option<VersionVector> {
        let tree = self.api.gateway.topology().tree();
        let seen = self.start.as_ref()?.seen(tree, self.namespace.id, tree.last_shard_of(key));
        Some(seen.unwrap_or_default().into_owned())
    }

    /// A typed value has the dot of its latest element, so it may have older ones to delete.
    fn may_delete(&self, key: &[u8], dot: pb::Dot) -> bool {
        let rule = self.namespace.rule;
        (rule.is_typed() && rule != Rule::Json)
            || self.seen(key).is_none_or(|seen| decode_dot(dot).is_ok_and(|dot| seen.covers(dot)))
    }

    /// A home waits for all writes in a context, so it has no more than necessary.
    fn context_of(&self, found: &FoundKey) -> VersionVector {
        if self.namespace.rule.is_typed() {
            return self.seen(&found.key).unwrap_or_default();
        }
        let mut context = VersionVector::new();
        found.dots.iter().flat_map(|&dot| decode_dot(dot)).for_each(|dot| context.add(dot));
        context
    }

    fn observe(&self, token: &Bytes) -> Result<(), Status> {
        let session = self.api.gateway.session(token)?;
        self.session.lock().join(&session);
        Ok(())
    }

    /// Deletes all keys, or the first ones if half of the time has passed. Returns for each whether it still has a value.
    async fn delete(&self, keys: &[FoundKey]) -> Result<Vec<bool>, Status> {
        let topology = self.api.gateway.topology();
        let mut by_shard = BTreeMap::<_, Vec<&FoundKey>>::new();
        let mut kept = BTreeSet::new();
        for found in keys {
            match found.dots.is_empty() {
                false => by_shard.entry(topology.shard_of(&found.key)).or_default().push(found),
                true => drop(kept.insert(found.key.clone())),
            }
        }
        // By their first keys.
        let mut waiting = BTreeMap::new();
        let mut unfinished = BTreeSet::new();
        for batch in by_shard.values().flat_map(|keys| keys.chunks(BATCH_OPERATIONS_MAX)) {
            waiting.insert(&batch[0].key, batch);
            unfinished.insert(&batch[0].key);
        }
        let halftime = Instant::now() + self.call.time_left() / 2;
        let mut commits_max = COMMITS_MAX;
        let mut running = FuturesUnordered::new();
        while let Some(&first) = unfinished.first() {
            while running.len() < commits_max
                && let Some((_, batch)) = waiting.pop_first()
            {
                running.push(async move { (batch, self.delete_batch(batch).await) });
            }
            let next = match *first == keys[0].key {
                true => running.next().await,
                false => timeout_at(halftime, running.next()).await.ok().flatten(),
            };
            let Some((batch, outcome)) = next else { break };
            let status = match outcome {
                Ok(remaining) => {
                    kept.extend(remaining);
                    unfinished.remove(&batch[0].key);
                    continue;
                }
                Err(status) => status,
            };
            match Reason::of(&status).filter(|_| batch.len() > 1) {
                // A commit that deletes only one value may have any size. Several would delay each other beyond the deadline.
                Some(Reason::TooManyElements) => commits_max = 1,
                Some(
                    Reason::ConflictMoved
                    | Reason::CrossHomeBatch
                    | Reason::CrossShardBatch
                    | Reason::MessageTooLarge,
                ) => {}
                Some(_) | None => return Err(status),
            }
            for half in batch.chunks(batch.len().div_ceil(2)) {
                waiting.insert(&half[0].key, half);
                unfinished.insert(&half[0].key);
            }
        }
        let is_finished =
            |found: &&FoundKey| unfinished.first().is_none_or(|next| found.key < **next);
        Ok(keys.iter().take_while(is_finished).map(|found| kept.contains(&found.key)).collect())
    }

    /// Returns the keys that still have a value.
    async fn delete_batch(&self, batch: &[&FoundKey]) -> Result<Vec<Bytes>, Status> {
        if self.namespace.rule == Rule::Lww {
            return self.delete_in_place(batch.to_vec()).await;
        }
        let scope = Scope::new(&self.api.gateway, self.namespace.id);
        let deletion = |found: &&FoundKey| pb::Write {
            context: scope.encode_context(&found.key, &self.context_of(found)),
            ..deletion_of(&found.key)
        };
        match self.commit(Vec::new(), batch.iter().map(deletion).collect()).await {
            // A document that has changed is kept whole.
            Err(status)
                if batch.len() == 1 && Reason::of(&status) == Some(Reason::ConflictMoved) => {}
            outcome => drop(outcome?),
        }
        let get = pb::BatchGetRequest {
            namespace: self.request.namespace.clone(),
            keys: batch.iter().map(|found| found.key.clone()).collect(),
            keys_only: true,
            ..Default::default()
        };
        let (now, _memory) = Box::pin(self.api.get_keys(get, &self.call)).await?;
        let present = now.results.into_iter().filter(|result| !result.versions.is_empty());
        Ok(present.map(|result| result.key).collect())
    }

    async fn delete_in_place(&self, mut batch: Vec<&FoundKey>) -> Result<Vec<Bytes>, Status> {
        let mut kept = Vec::new();
        while !batch.is_empty() {
            let check = |FoundKey { key, dots }: &&FoundKey| pb::Check {
                key: key.clone(),
                condition: dots.first().copied().map(Condition::ReplacesInPlace),
            };
            let writes = batch.iter().map(|found| deletion_of(&found.key)).collect();
            let response = self.commit(batch.iter().map(check).collect(), writes).await?;
            if response.committed {
                break;
            }
            let has_value = |failed: &pb::FailedCheck| (failed.check, !failed.versions.is_empty());
            let failed = BTreeMap::from_iter(response.failed_checks.iter().map(has_value));
            let count = batch.len();
            for (check, found) in (0..).zip(std::mem::take(&mut batch)) {
                match failed.get(&check) {
                    None => batch.push(found),
                    Some(true) => kept.push(found.key.clone()),
                    Some(false) => {}
                }
            }
            if batch.len() == count {
                return Err(Reason::Internal.status("a commit failed without a failed check", &[]));
            }
        }
        Ok(kept)
    }

    async fn commit(
        &self,
        checks: Vec<pb::Check>,
        writes: Vec<pb::Write>,
    ) -> Result<pb::CommitResponse, Status> {
        let number = self.commits.fetch_add(1, Ordering::Relaxed);
        let commit = pb::CommitRequest {
            namespace: self.request.namespace.clone(),
            checks,
            writes,
            request_id: Some(pb::RequestId { client: self.client, number }),
            client_number: self.request.client_number,
            session_token: self.request.session_token.clone(),
            purpose: Some(Purpose::Batch(true)),
            ..Default::default()
        };
        let _memory = admit_write(self.api.gateway.memory(), &commit)?;
        let response = Box::pin(self.api.values.commit_batch(&commit, &self.call)).await?;
        self.observe(&response.session_token).map(|()| response)
    }
}

fn deletion_of(key: &Bytes) -> pb::Write {
    let action = Some(Action::Delete(pb::Remove {}));
    pb::Write { key: key.clone(), action, ..Default::default() }
}
