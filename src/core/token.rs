//! Tokens: opaque byte strings that clients keep, which are key contexts, session tokens, page
//! tokens and resume tokens.
//!
//! Each begins with a format byte and ends with a MAC (keyed BLAKE3, truncated to eight bytes) of
//! the content and of the token's scope, such as its key. So corrupted, forged and misplaced tokens
//! are rejected. All nodes of all regions use the same [`TokenKey`]. They can accept a second key,
//! so that the key can be rotated node by node while clients hold tokens.
//!
//! Clients have no key. To combine the session tokens of concurrent replies, they use [`merge`],
//! which makes a *token set* of those that no other one covers. The next server merges the set into
//! one token.
//!
//! Invariants:
//! * A token's content is used only after its MAC was verified, except by the client in [`merge`].
//! * All tokens have a maximum length, and token sets a maximum number of tokens.
//!
//! The MAC prevents forging, not reading: tokens contain no secrets.

mod resume;
#[cfg(test)]
mod split_tests;

use std::{borrow::Cow, fmt};

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use crate::{
    codec::{Codec, DecodeError, Reader, Writer},
    hlc::HybridTime,
    id::{Actor, NamespaceId, RegionId, ShardId},
    members::Member,
    small_map::SmallMap,
    split::{ShardTree, SplitDecision},
    vector::VersionVector,
    witness::{Witnesses, last_write_of},
};

pub use resume::{RESUME_TOKEN_BYTES_MAX, ResumeToken, encode_resume};

/// Maximum length of a session token or token set.
pub const SESSION_TOKEN_BYTES_MAX: usize = 1 << 20;
/// Maximum number of tokens in a token set: one for each concurrent call of a session.
pub const TOKEN_SET_MAX: usize = 1024;
/// Maximum length of the context of a key.
pub const CONTEXT_BYTES_MAX: usize = 16 << 10;
/// Of a page token, which may have the longest entry of an index.
const PAGE_BYTES_MAX: usize = 128 << 10;
/// Minimum length of the secret for a [`TokenKey`].
pub const SECRET_BYTES_MIN: usize = 16;

const CONTEXT: u8 = 0x12;
/// Marks the time of an expiry at the end of a context.
const EXPIRED: u8 = 0xe1;
const SESSION: u8 = 0x22;
const SESSION_SET: u8 = 0x23;
/// Added to the id of a shard in the entry for its witnesses. To a client, that is an entry like any other.
const WITNESS_OFFSET: u16 = 1 << 13;
const PAGE: u8 = 0x33;
/// The same byte as that of resume tokens, which are longer than any decision. So neither is valid
/// as the other.
const DECISION: u8 = 0x41;
const POLICY: u8 = 0x51;
const SPLIT: u8 = 0x61;
const WHOLE_SPLIT: u8 = 0x62;
const MAC_BYTES: usize = 8;

/// The key that authenticates a cluster's tokens, the same in all regions.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenKey {
    /// Distinguishes tokens of another cluster from forged ones. Not secret.
    tag: u32,
    current: [u8; 32],
    accepted: Option<[u8; 32]>,
}

impl TokenKey {
    /// The key of a cluster that shares `secret`.
    pub fn new(cluster_id: &str, secret: &[u8]) -> Self {
        let tag = crc32fast::hash(cluster_id.as_bytes());
        Self { tag, current: derive(cluster_id, secret), accepted: None }
    }

    /// The key of a cluster without a secret. It only detects mistakes, because anyone who knows
    /// the cluster's id can forge tokens.
    pub fn without_secret(cluster_id: &str) -> Self {
        Self::new(cluster_id, &[])
    }

    /// Also accepts tokens of another key of the same cluster while the key is being rotated: first
    /// the next key, until all nodes accept it, then the previous one, until clients no longer have
    /// its tokens.
    #[must_use]
    pub fn accepting(self, other: &Self) -> Self {
        Self { accepted: Some(other.current), ..self }
    }

    /// Identifies the keys to other nodes: first the one for new tokens, then the other accepted one.
    /// Like a token, a fingerprint does not reveal its key.
    pub fn fingerprints(&self) -> Vec<u64> {
        std::iter::once(&self.current).chain(&self.accepted).map(fingerprint).collect()
    }

    /// Whether this node and one with these [`fingerprints`](Self::fingerprints) accept each other's
    /// tokens. An older version of the program has none, and counts as fitting.
    pub fn fits(&self, others: &[u64]) -> bool {
        let own = self.fingerprints();
        others.first().is_none_or(|other| own.contains(other) && others.contains(&own[0]))
    }
}

impl fmt::Debug for TokenKey {
    /// Omits the keys, because this may be logged.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenKey").field("tag", &self.tag).finish_non_exhaustive()
    }
}

fn derive(cluster_id: &str, secret: &[u8]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("tombolo 2026-11 token seal v1");
    hasher.update(&(cluster_id.len() as u64).to_le_bytes());
    hasher.update(cluster_id.as_bytes());
    hasher.update(secret);
    *hasher.finalize().as_bytes()
}

fn fingerprint(key: &[u8; 32]) -> u64 {
    let mut hasher = blake3::Hasher::new_derive_key("tombolo 2026-12 fingerprint of a key v1");
    let mut fingerprint = [0; 8];
    hasher.update(key).finalize_xof().fill(&mut fingerprint);
    u64::from_le_bytes(fingerprint)
}

/// Encodes the causal context of one key.
pub fn encode_context(
    key: &TokenKey,
    namespace: NamespaceId,
    user_key: &[u8],
    context: &VersionVector,
) -> Bytes {
    encode_read_context(key, namespace, user_key, context, HybridTime::ZERO, &Witnesses::NONE)
}

/// Like [`encode_context`], with the [`last_expiry`](crate::Record::last_expiry) that the read has seen.
/// Unless that is zero, the token needs release level 3. Witnesses need level 6.
pub fn encode_read_context(
    key: &TokenKey,
    namespace: NamespaceId,
    user_key: &[u8],
    context: &VersionVector,
    expired: HybridTime,
    witnesses: &Witnesses,
) -> Bytes {
    let writer = with_room_for_mac(|writer| {
        writer.u8(CONTEXT);
        context.encode(writer);
        if expired != HybridTime::ZERO {
            writer.u8(EXPIRED);
            expired.encode(writer);
        }
        witnesses.encode(writer);
    });
    authenticate(key, writer, &[&namespace.0.to_le_bytes(), user_key])
}

/// Decodes the output of [`encode_context`] for the same key.
///
/// # Errors
/// If the token is invalid, too long, or of another key, namespace or cluster.
pub fn decode_context(
    key: &TokenKey,
    namespace: NamespaceId,
    user_key: &[u8],
    token: &Bytes,
) -> Result<VersionVector, DecodeError> {
    decode_read_context(key, namespace, user_key, token).map(|(context, ..)| context)
}

/// Decodes the output of [`encode_read_context`] for the same key.
///
/// # Errors
/// As [`decode_context`].
pub fn decode_read_context(
    key: &TokenKey,
    namespace: NamespaceId,
    user_key: &[u8],
    token: &Bytes,
) -> Result<(VersionVector, HybridTime, Witnesses), DecodeError> {
    let scope: [&[u8]; 2] = [&namespace.0.to_le_bytes(), user_key];
    let mut reader = verify(key, "context", token, CONTEXT, CONTEXT_BYTES_MAX, &scope)?;
    let context = VersionVector::decode(&mut reader)?;
    let expired = reader.skip_if(EXPIRED).then(|| HybridTime::decode(&mut reader)).transpose()?;
    let witnesses = Witnesses::decode(&mut reader)?;
    reader.finish()?;
    Ok((context, expired.unwrap_or(HybridTime::ZERO), witnesses))
}

/// Encodes a decision on a region's membership, so that other regions can verify it.
pub fn encode_decision(key: &TokenKey, region: RegionId, member: Member) -> Bytes {
    let mut writer = Writer::default();
    writer.u8(DECISION);
    writer.varint(u64::from(region.0));
    member.encode(&mut writer);
    authenticate(key, writer, &[])
}

/// Decodes the output of [`encode_decision`].
///
/// # Errors
/// If the token is invalid, or of another cluster.
pub fn decode_decision(key: &TokenKey, token: &Bytes) -> Result<(RegionId, Member), DecodeError> {
    let mut reader = verify(key, "decision on a region", token, DECISION, 64, &[])?;
    let decision = (RegionId(reader.u16()?), Member::decode(&mut reader)?);
    reader.finish()?;
    Ok(decision)
}

/// Encodes the decision to split into `count` shards, so that other regions can verify it.
pub fn encode_split(key: &TokenKey, count: u16) -> Bytes {
    let writer = with_room_for_mac(|writer| {
        writer.u8(SPLIT);
        count.encode(writer);
    });
    authenticate(key, writer, &[])
}

/// Decodes the output of [`encode_split`].
///
/// # Errors
/// If the token is invalid, or of another cluster.
pub fn decode_split(key: &TokenKey, token: &Bytes) -> Result<u16, DecodeError> {
    let mut reader = verify(key, "decision to split", token, SPLIT, 64, &[])?;
    let count = reader.u16()?;
    reader.finish()?;
    Ok(count)
}

/// Like [`encode_split`], with all that a cancellation needs.
pub fn encode_whole_split(key: &TokenKey, decision: SplitDecision) -> Bytes {
    let SplitDecision { count, fixed, peak, round, .. } = decision;
    let writer = with_room_for_mac(|writer| {
        writer.u8(WHOLE_SPLIT);
        ((count, fixed), (peak, round)).encode(writer);
    });
    authenticate(key, writer, &[])
}

/// Decodes the output of [`encode_whole_split`].
///
/// # Errors
/// If the token is invalid, or of another cluster.
pub fn decode_whole_split(
    key: &TokenKey,
    tree: ShardTree,
    token: &Bytes,
) -> Result<SplitDecision, DecodeError> {
    let mut reader = verify(key, "decision to split", token, WHOLE_SPLIT, 64, &[])?;
    let ((count, fixed), (peak, round)) = Codec::decode(&mut reader)?;
    reader.finish()?;
    Ok(SplitDecision { tree, count, fixed, peak, round })
}

/// The signature of an entry of a namespace's policy.
pub(crate) fn sign_policy(key: &TokenKey, kind: &str, content: &[u8]) -> Bytes {
    authenticate(key, with_room_for_mac(|writer| writer.u8(POLICY)), &[kind.as_bytes(), content])
}

/// Whether `signature` is the output of [`sign_policy`] in this cluster.
pub(crate) fn is_policy_signature(
    key: &TokenKey,
    kind: &str,
    content: &[u8],
    signature: &Bytes,
) -> bool {
    verify(key, "policy", signature, POLICY, 1 + MAC_BYTES, &[kind.as_bytes(), content]).is_ok()
}

/// The events that a session has seen, by namespace and shard.
///
/// The entry of a shard stays when the shard splits: [`merge`] compares equal ids, and a reply must cover
/// the request's token. So a namespace has fewer than twice as many entries as there are shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionToken {
    entries: SmallMap<(NamespaceId, ShardId), VersionVector>,
    witnesses: SmallMap<(NamespaceId, ShardId), Witnesses>,
}

impl SessionToken {
    /// What a shard must have applied: all that the session has seen in it, its ancestors and its
    /// descendants.
    pub fn seen(
        &self,
        tree: ShardTree,
        namespace: NamespaceId,
        shard: ShardId,
    ) -> Option<Cow<'_, VersionVector>> {
        let entries = self.overlapping(tree, namespace, shard).map(|(_, seen)| Cow::Borrowed(seen));
        entries.reduce(|mut all, seen| {
            all.to_mut().join(&seen);
            all
        })
    }

    /// The witnesses of each entry of a namespace.
    pub fn witnesses_in(
        &self,
        namespace: NamespaceId,
    ) -> impl Iterator<Item = (ShardId, &Witnesses)> {
        let found = self.witnesses.iter().filter(move |((of, _), _)| *of == namespace);
        found.map(|(&(_, id), witnesses)| (id, witnesses))
    }

    /// The witnesses of what a shard [must have applied](Self::seen). Only that shard may check them: its children have
    /// different writes under equal dots, and would refute each other's witnesses.
    pub fn witnesses(&self, tree: ShardTree, namespace: NamespaceId, shard: ShardId) -> Witnesses {
        let mut all = Witnesses::NONE;
        let overlapping = self.witnesses_in(namespace).filter(|&(id, _)| tree.overlap(id, shard));
        overlapping.for_each(|(_, witnesses)| all.join(witnesses));
        all
    }

    /// Asks `make` for a witness of each last write of a region that has none. It also gets the entry's earlier witnesses.
    pub fn witness(
        &mut self,
        region: RegionId,
        make: impl Fn(NamespaceId, ShardId, (Actor, u64), &Witnesses) -> Witnesses,
    ) {
        let none = Witnesses::NONE;
        for (&id, seen) in self.entries.iter() {
            let earlier = self.witnesses.get(&id).unwrap_or(&none);
            let is_new =
                |write: &(Actor, u64)| earlier.writes().all(|dot| (dot.actor, dot.seq) != *write);
            let Some(write) = last_write_of(region, seen).filter(is_new) else { continue };
            let made = make(id.0, id.1, write, earlier);
            if !made.is_empty() {
                self.witnesses.get_or_default(id).join(&made);
            }
        }
    }

    /// Lowers what a shard [requires](Self::seen) to `surviving`. Shards with other keys require as much as
    /// before, because they may have received more of a lost region's writes.
    pub fn limit(
        &mut self,
        tree: ShardTree,
        namespace: NamespaceId,
        shard: ShardId,
        surviving: &VersionVector,
    ) {
        let lost =
            self.overlapping(tree, namespace, shard).filter(|(_, it)| !surviving.covers_all(it));
        let lost: Vec<_> = lost.map(|(id, seen)| (id, seen.clone())).collect();
        for (id, seen) in lost {
            self.replace(namespace, id, seen.meet(surviving));
            let between = tree.lineage(shard).skip(1).take_while(|it| id <= *it);
            let children = between.filter_map(|it| tree.children(it)).flatten();
            for other in children.filter(|it| !tree.is_within(shard, *it)) {
                self.observe(namespace, other, &seen);
            }
        }
    }

    fn overlapping(
        &self,
        tree: ShardTree,
        namespace: NamespaceId,
        shard: ShardId,
    ) -> impl Iterator<Item = (ShardId, &VersionVector)> {
        let found =
            self.iter().filter(move |&(of, id, _)| of == namespace && tree.overlap(id, shard));
        found.map(|(_, id, seen)| (id, seen))
    }

    pub fn observe(&mut self, namespace: NamespaceId, shard: ShardId, seen: &VersionVector) {
        if !seen.is_empty() {
            self.entries.get_or_default((namespace, shard)).join(seen);
        }
    }

    pub fn replace(&mut self, namespace: NamespaceId, shard: ShardId, seen: VersionVector) {
        let id = (namespace, shard);
        let kept = self.witnesses.get(&id).map(|witnesses| witnesses.within(&seen));
        self.entries.retain(|other| *other != id);
        self.witnesses.retain(|other| *other != id);
        if let Some(kept) = kept.filter(|kept| !kept.is_empty()) {
            self.witnesses.insert(id, kept);
        }
        self.observe(namespace, shard, &seen);
    }

    pub fn join(&mut self, other: &Self) {
        for (namespace, shard, seen) in other.iter() {
            self.observe(namespace, shard, seen);
        }
        for (&id, witnesses) in other.witnesses.iter() {
            self.witnesses.get_or_default(id).join(witnesses);
        }
    }

    /// The entries, in order of namespaces and shards.
    pub fn iter(&self) -> impl Iterator<Item = (NamespaceId, ShardId, &VersionVector)> {
        self.entries.iter().map(|(&(namespace, shard), seen)| (namespace, shard, seen))
    }

    /// Removes the entries of namespaces that no longer exist.
    pub fn remove_namespaces(&mut self, is_gone: impl Fn(NamespaceId) -> bool) {
        self.entries.retain(|&(namespace, _)| !is_gone(namespace));
        self.witnesses.retain(|&(namespace, _)| !is_gone(namespace));
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn covers(&self, other: &Self) -> bool {
        other.iter().all(|(namespace, shard, theirs)| {
            self.entries.get(&(namespace, shard)).is_some_and(|seen| seen.covers_all(theirs))
        })
    }

    /// Encodes the token; empty if the session has seen nothing. The result may exceed
    /// [`SESSION_TOKEN_BYTES_MAX`], and is then rejected when the client returns it: omitting
    /// entries would silently weaken the session's guarantees.
    pub fn encode(&self, key: &TokenKey) -> Bytes {
        if self.entries.is_empty() && self.witnesses.is_empty() {
            return Bytes::new();
        }
        let writer = with_room_for_mac(|writer| {
            writer.u8(SESSION);
            writer.fixed32(key.tag);
            writer.count(self.entries.len() + self.witnesses.len());
            for (id, seen) in self.entries.iter() {
                id.encode(writer);
                seen.encode(writer);
            }
            for (&(namespace, shard), witnesses) in self.witnesses.iter() {
                (namespace, ShardId(shard.0 + WITNESS_OFFSET)).encode(writer);
                witnesses.0.encode(writer);
            }
        });
        authenticate(key, writer, &[])
    }

    /// Decodes the output of [`encode`](Self::encode), or merges a token set that [`merge`]
    /// returned.
    ///
    /// # Errors
    /// If the token or a part of it is invalid, too long, or of another cluster.
    pub fn decode(key: &TokenKey, token: &Bytes) -> Result<Self, DecodeError> {
        let mut joined = Self::default();
        for token in unpack(token)? {
            let tag = read_unverified(&token)?.fixed32()?;
            if tag != key.tag {
                return Err(another_cluster(tag));
            }
            let content = verify(key, TOKEN, &token, SESSION, SESSION_TOKEN_BYTES_MAX, &[])?;
            let (_, seen) = read_session(content)?;
            for (namespace, shard, vector) in seen.iter().filter(|(.., vector)| !vector.is_empty())
            {
                match shard.0.checked_sub(WITNESS_OFFSET) {
                    None => joined.observe(namespace, shard, vector),
                    Some(id) => {
                        joined.witnesses.get_or_default((namespace, ShardId(id))).0.join(vector)
                    }
                }
            }
        }
        Ok(joined)
    }
}

const TOKEN: &str = "session token";

const fn another_cluster(tag: u32) -> DecodeError {
    DecodeError::Invalid { what: "session token of another cluster", value: tag as u64 }
}

/// The tokens of a token set, or the token itself; none if it is empty.
fn unpack(token: &Bytes) -> Result<SmallVec<[Bytes; 1]>, DecodeError> {
    if token.len() > SESSION_TOKEN_BYTES_MAX {
        let (actual, limit) = (token.len() as u64, SESSION_TOKEN_BYTES_MAX as u64);
        return Err(DecodeError::TooLarge { what: TOKEN, actual, limit });
    }
    match token.first() {
        None => Ok(SmallVec::new()),
        Some(&SESSION_SET) => {
            let mut reader = Reader::new(TOKEN, token.slice(1..));
            let count = reader.count(1)?;
            if count > TOKEN_SET_MAX {
                return Err(too_many(count));
            }
            let tokens = (0..count).map(|_| reader.bytes()).collect::<Result<_, _>>()?;
            reader.finish()?;
            Ok(tokens)
        }
        Some(_) => Ok(smallvec![token.clone()]),
    }
}

const fn too_many(count: usize) -> DecodeError {
    let (actual, limit) = (count as u64, TOKEN_SET_MAX as u64);
    DecodeError::TooLarge { what: "tokens in a session token", actual, limit }
}

/// A reader of a session token's content, without verification of the MAC.
fn read_unverified(token: &Bytes) -> Result<Reader, DecodeError> {
    let body = body_of(TOKEN, token, SESSION, SESSION_TOKEN_BYTES_MAX)?;
    Ok(Reader::new(TOKEN, body.slice(1..)))
}

/// The cluster's tag, and the content of a session token as a client sees it: with the witnesses among the entries.
fn read_session(mut reader: Reader) -> Result<(u32, SessionToken), DecodeError> {
    let tag = reader.fixed32()?;
    let count = reader.count(3)?;
    let mut entries = SmallMap::default();
    for _ in 0..count {
        let namespace = NamespaceId(reader.u32()?);
        let shard = ShardId(reader.u16()?);
        let seen = VersionVector::decode(&mut reader)?;
        if entries.insert((namespace, shard), seen).is_some() {
            return Err(reader.invalid(u64::from(shard.0)));
        }
    }
    reader.finish()?;
    Ok((tag, SessionToken { entries, witnesses: SmallMap::default() }))
}

/// Combines the tokens of concurrent replies of one session, without a key. Returns the token that
/// covers all others, or a token set of those that no other one covers. The order does not matter.
///
/// The reply to a request that carried a token set covers all of it, so a set has at most one token
/// for each concurrent call.
///
/// # Errors
/// If a token is invalid, they belong to different clusters, or the set would exceed
/// [`TOKEN_SET_MAX`] or [`SESSION_TOKEN_BYTES_MAX`].
pub fn merge(tokens: &[&[u8]]) -> Result<Bytes, DecodeError> {
    let mut kept: Vec<(Bytes, SessionToken)> = Vec::new();
    let mut cluster = None;
    for token in tokens {
        for token in unpack(&Bytes::copy_from_slice(token))? {
            let (tag, seen) = read_session(read_unverified(&token)?)?;
            if *cluster.get_or_insert(tag) != tag {
                return Err(another_cluster(tag));
            }
            // Of two tokens with equal content, the greater one is kept, so that the order does not
            // matter.
            let beats = |left: &(Bytes, SessionToken), right: &(Bytes, SessionToken)| {
                left.1.covers(&right.1) && (left.0 >= right.0 || !right.1.covers(&left.1))
            };
            let candidate = (token, seen);
            if kept.iter().any(|held| beats(held, &candidate)) {
                continue;
            }
            kept.retain(|held| !beats(&candidate, held));
            kept.push(candidate);
        }
    }
    if kept.len() > TOKEN_SET_MAX {
        return Err(too_many(kept.len()));
    }
    kept.sort_by(|left, right| left.0.cmp(&right.0));
    if kept.len() <= 1 {
        return Ok(kept.pop().map(|(token, _)| token).unwrap_or_default());
    }
    let mut writer = Writer::default();
    writer.u8(SESSION_SET);
    writer.count(kept.len());
    kept.iter().for_each(|(token, _)| writer.bytes(token));
    let set = writer.finish();
    if set.len() > SESSION_TOKEN_BYTES_MAX {
        let (actual, limit) = (set.len() as u64, SESSION_TOKEN_BYTES_MAX as u64);
        return Err(DecodeError::TooLarge { what: TOKEN, actual, limit });
    }
    Ok(set)
}

/// Encodes the position at which a scan continues. `request` is a hash of the scan's parameters.
pub fn encode_page(key: &TokenKey, request: u32, next: &[u8]) -> Bytes {
    let mut writer = Writer::default();
    writer.u8(PAGE);
    writer.fixed32(request);
    writer.bytes(next);
    authenticate(key, writer, &[])
}

/// Decodes the output of [`encode_page`]: the hash of the parameters, and the position.
///
/// # Errors
/// If the token is invalid, or of another cluster.
pub fn decode_page(key: &TokenKey, token: &Bytes) -> Result<(u32, Bytes), DecodeError> {
    let mut reader = verify(key, "page token", token, PAGE, PAGE_BYTES_MAX, &[])?;
    let page = (reader.fixed32()?, reader.bytes()?);
    reader.finish()?;
    Ok(page)
}

/// A token with any content and a valid MAC, for fuzzing.
#[cfg(feature = "testing")]
pub fn authenticated(key: &TokenKey, content: &[u8], scope: &[&[u8]]) -> Bytes {
    let mut writer = Writer::with_capacity(content.len() + MAC_BYTES);
    writer.raw(content);
    authenticate(key, writer, scope)
}

/// A writer with the content that `write` writes, and exactly the capacity that the token needs.
fn with_room_for_mac(write: impl Fn(&mut Writer)) -> Writer {
    let mut writer = Writer::with_capacity(Writer::measure(&write) + MAC_BYTES);
    write(&mut writer);
    writer
}

/// Completes a token with its MAC. `scope` identifies what the token is valid for.
fn authenticate(key: &TokenKey, mut writer: Writer, scope: &[&[u8]]) -> Bytes {
    let mac = mac(&key.current, scope, writer.as_slice());
    writer.raw(&mac);
    writer.finish()
}

/// Verifies a token's kind, length and MAC, and returns a reader of its content.
fn verify(
    key: &TokenKey,
    what: &'static str,
    token: &Bytes,
    kind: u8,
    limit: usize,
    scope: &[&[u8]],
) -> Result<Reader, DecodeError> {
    let body = body_of(what, token, kind, limit)?;
    let found = &token[body.len()..];
    let keys = std::iter::once(&key.current).chain(&key.accepted);
    // Tries every key and compares every byte, so that timing reveals nothing.
    let is_valid = keys.fold(false, |is_valid, key| {
        let differing =
            mac(key, scope, &body).iter().zip(found).fold(0, |bits, (a, b)| bits | (a ^ b));
        is_valid | (differing == 0)
    });
    if !is_valid {
        return Err(DecodeError::Authentication { what });
    }
    Ok(Reader::new(what, body.slice(1..)))
}

/// A token without its MAC.
fn body_of(
    what: &'static str,
    token: &Bytes,
    kind: u8,
    limit: usize,
) -> Result<Bytes, DecodeError> {
    if token.len() > limit {
        let (actual, limit) = (token.len() as u64, limit as u64);
        return Err(DecodeError::TooLarge { what, actual, limit });
    }
    if token.len() < 1 + MAC_BYTES {
        return Err(DecodeError::Truncated { what });
    }
    if token[0] != kind {
        return Err(DecodeError::Version { what, version: token[0] });
    }
    Ok(token.slice(..token.len() - MAC_BYTES))
}

fn mac(key: &[u8; 32], scope: &[&[u8]], body: &[u8]) -> [u8; MAC_BYTES] {
    let mut hasher = blake3::Hasher::new_keyed(key);
    for part in std::iter::once(&body).chain(scope) {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let mut mac = [0; MAC_BYTES];
    hasher.finalize_xof().fill(&mut mac);
    mac
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::vector::tests::any_vector;

    const NS: NamespaceId = NamespaceId(9);

    fn key() -> TokenKey {
        TokenKey::new("prod", b"a secret of the cluster")
    }

    fn seen_by(region: u16, seq: u64) -> VersionVector {
        [(Actor { region: RegionId(region), incarnation: 1 }, seq)].into_iter().collect()
    }

    fn session(shard: u16, seen: &VersionVector) -> SessionToken {
        let mut token = SessionToken::default();
        token.observe(NS, ShardId(shard), seen);
        token
    }

    fn any_session() -> impl Strategy<Value = SessionToken> {
        prop::collection::vec((0u32..3, 0u16..4, any_vector()), 0..6).prop_map(|entries| {
            let mut token = SessionToken::default();
            for (namespace, shard, seen) in entries {
                token.observe(NamespaceId(namespace), ShardId(shard), &seen);
            }
            token
        })
    }

    proptest! {
        #[test]
        fn session_tokens_round_trip(token in any_session()) {
            let bytes = token.encode(&key());
            prop_assert_eq!(SessionToken::decode(&key(), &bytes), Ok(token));
        }

        #[test]
        fn a_merged_token_covers_all_tokens_in_any_order(
            tokens in prop::collection::vec(any_session(), 0..5),
        ) {
            let encoded: Vec<Bytes> = tokens.iter().map(|token| token.encode(&key())).collect();
            let mut parts: Vec<&[u8]> = encoded.iter().map(|token| &token[..]).collect();
            let merged = merge(&parts).unwrap();
            let mut joined = SessionToken::default();
            tokens.iter().for_each(|token| joined.join(token));
            prop_assert_eq!(SessionToken::decode(&key(), &merged), Ok(joined));
            parts.reverse();
            prop_assert_eq!(&merge(&parts).unwrap(), &merged);
            parts.push(&merged);
            prop_assert_eq!(&merge(&parts).unwrap(), &merged);
        }

        #[test]
        fn a_reply_replaces_the_token_set_that_it_covers(
            tokens in prop::collection::vec(any_session(), 1..5),
        ) {
            let encoded: Vec<Bytes> = tokens.iter().map(|token| token.encode(&key())).collect();
            let set = merge(&encoded.iter().map(|token| &token[..]).collect::<Vec<_>>()).unwrap();
            let reply = SessionToken::decode(&key(), &set).unwrap().encode(&key());
            let merged = merge(&[&set, &reply]).unwrap();
            let decode = |token| SessionToken::decode(&key(), token);
            prop_assert_eq!(decode(&merged), decode(&reply));
            prop_assert!(merged.len() <= reply.len());
        }

        #[test]
        fn contexts_round_trip_only_for_their_own_key(context in any_vector()) {
            let token = encode_context(&key(), NS, b"key", &context);
            prop_assert_eq!(decode_context(&key(), NS, b"key", &token), Ok(context));
            let misplaced = decode_context(&key(), NS, b"other", &token);
            prop_assert_eq!(misplaced, Err(DecodeError::Authentication { what: "context" }));
            let misplaced = decode_context(&key(), NamespaceId(8), b"key", &token);
            prop_assert_eq!(misplaced, Err(DecodeError::Authentication { what: "context" }));
        }

        #[test]
        fn a_flipped_bit_is_detected(
            context in any_vector(),
            token in any_session(),
            at in any::<prop::sample::Index>(),
            bit in 0u8..8,
        ) {
            let flip = |bytes: Bytes| {
                let mut bytes = bytes.to_vec();
                let at = at.index(bytes.len());
                bytes[at] ^= 1 << bit;
                Bytes::from(bytes)
            };
            let context = flip(encode_context(&key(), NS, b"key", &context));
            prop_assert!(decode_context(&key(), NS, b"key", &context).is_err());
            if !token.is_empty() {
                prop_assert!(SessionToken::decode(&key(), &flip(token.encode(&key()))).is_err());
            }
        }

        #[test]
        fn a_token_set_with_a_forged_token_is_rejected(
            mut real in any_session(), mut forged in any_session(),
        ) {
            // Neither covers the other, so that both are in the set.
            real.observe(NS, ShardId(5), &seen_by(1, 1));
            forged.observe(NS, ShardId(6), &seen_by(1, 1));
            let forged = forged.encode(&TokenKey::without_secret("prod"));
            let set = merge(&[&real.encode(&key()), &forged]).unwrap();
            let decoded = SessionToken::decode(&key(), &set);
            prop_assert_eq!(decoded, Err(DecodeError::Authentication { what: TOKEN }));
        }

        #[test]
        fn decoding_random_bytes_never_panics(
            bytes in prop::collection::vec(any::<u8>(), 0..64),
            kind in prop::sample::select(vec![CONTEXT, SESSION, SESSION_SET, PAGE]),
        ) {
            for token in [Bytes::from(bytes.clone()), [&[kind], &bytes[..]].concat().into()] {
                let _ = SessionToken::decode(&key(), &token);
                let _ = decode_context(&key(), NS, b"key", &token);
                let _ = decode_page(&key(), &token);
                let _ = merge(&[&token, &token]);
            }
        }

        #[test]
        fn page_tokens_round_trip_with_the_hash_of_their_request(
            request in any::<u32>(), next in prop::collection::vec(any::<u8>(), 0..64),
        ) {
            let token = encode_page(&key(), request, &next);
            prop_assert!(decode_page(&TokenKey::without_secret("prod"), &token).is_err());
            prop_assert_eq!(decode_page(&key(), &token), Ok((request, Bytes::from(next))));
        }
    }

    fn witnessed(seq: u64) -> SessionToken {
        let mut token = session(0, &seen_by(1, seq));
        let history = crate::witness::tests::history(9, &[(8, 1), (7, 5)]);
        token.witness(RegionId(1), |_, _, write, _| history.borrowed().witnesses([write]));
        token
    }

    #[test]
    fn clients_merge_witnesses_as_entries_of_the_session() {
        let [plain, earlier, later] = [session(0, &seen_by(1, 2)), witnessed(4), witnessed(6)];
        let tokens = [plain.encode(&key()), earlier.encode(&key()), later.encode(&key())];
        let merged = merge(&[&tokens[2], &tokens[0], &tokens[1]]).unwrap();
        assert_eq!(merged, tokens[2]);
        assert_eq!(SessionToken::decode(&key(), &merged), Ok(later));
    }

    #[test]
    fn the_children_of_a_shard_check_its_witnesses_until_their_writes_are_given_up() {
        let tree = ShardTree::new(1);
        let child = tree.children(ShardId(0)).unwrap()[1];
        let mut token = witnessed(6);
        assert_eq!(token.witnesses(tree, NS, child).writes().map(|dot| dot.seq).sum::<u64>(), 6);
        token.limit(tree, NS, ShardId(0), &seen_by(1, 4));
        assert_eq!(token, session(0, &seen_by(1, 4)));
    }

    #[test]
    fn the_error_names_a_token_of_another_cluster() {
        let bytes = session(0, &seen_by(1, 3)).encode(&TokenKey::without_secret("prod"));
        let test = TokenKey::without_secret("test");
        let error = SessionToken::decode(&test, &bytes).unwrap_err();
        assert!(error.to_string().starts_with("session token of another cluster"));
        let other = session(1, &seen_by(1, 3)).encode(&test);
        assert!(merge(&[&bytes, &other]).is_err());
    }

    #[test]
    fn a_token_made_without_the_secret_is_rejected() {
        let forged = session(0, &seen_by(1, 3)).encode(&TokenKey::without_secret("prod"));
        let decoded = SessionToken::decode(&key(), &forged);
        assert_eq!(decoded, Err(DecodeError::Authentication { what: TOKEN }));
        let guessed = session(0, &seen_by(1, 3)).encode(&TokenKey::new("prod", b"another secret"));
        let decoded = SessionToken::decode(&key(), &guessed);
        assert_eq!(decoded, Err(DecodeError::Authentication { what: TOKEN }));
    }

    #[test]
    fn a_session_token_is_decoded_only_after_its_mac_was_verified() {
        let mut writer = Writer::default();
        writer.u8(SESSION);
        writer.fixed32(key().tag);
        writer.raw(&[u8::MAX; 100]);
        let forged = authenticate(&TokenKey::without_secret("prod"), writer, &[]);
        let decoded = SessionToken::decode(&key(), &forged);
        assert_eq!(decoded, Err(DecodeError::Authentication { what: TOKEN }));
    }

    #[test]
    fn the_entries_of_a_namespace_can_be_removed() {
        let mut token = session(0, &seen_by(1, 3));
        token.observe(NamespaceId(10), ShardId(0), &seen_by(1, 4));
        token.remove_namespaces(|namespace| namespace == NamespaceId(10));
        assert_eq!(token, session(0, &seen_by(1, 3)));
    }

    #[test]
    fn a_second_key_is_accepted_but_not_used_for_new_tokens() {
        let old = TokenKey::new("prod", b"old");
        let new = TokenKey::new("prod", b"new").accepting(&old);
        let token = session(0, &seen_by(1, 3));
        assert_eq!(SessionToken::decode(&new, &token.encode(&old)), Ok(token.clone()));
        let encoded = token.encode(&new);
        assert_eq!(SessionToken::decode(&TokenKey::new("prod", b"new"), &encoded), Ok(token));
        assert!(SessionToken::decode(&old, &encoded).is_err());
    }

    #[test]
    fn keys_fit_if_both_nodes_accept_the_tokens_of_the_other() {
        let [none, old, new] = ["", "old", "new"].map(|it| TokenKey::new("prod", it.as_bytes()));
        let fit = |left: &TokenKey, right: &TokenKey| {
            let fits = left.fits(&right.fingerprints());
            assert_eq!(fits, right.fits(&left.fingerprints()), "both nodes report it");
            fits
        };
        assert!(fit(&old, &old) && !fit(&old, &new) && !fit(&none, &new));
        assert!(old.fits(&[]), "an older version");
        for old in [old, none] {
            // The steps of a rotation, with nodes in two successive ones at a time.
            let steps = [old.clone(), old.clone().accepting(&new), new.clone().accepting(&old)];
            let steps = [&steps[..], std::slice::from_ref(&new)].concat();
            assert!(steps.windows(2).all(|step| fit(&step[0], &step[1])));
            assert!(!fit(&steps[0], &steps[2]) && !fit(&steps[1], &steps[3]));
        }
        let elsewhere = TokenKey::new("test", b"new");
        assert!(!fit(&new, &elsewhere), "fingerprints of two clusters cannot be compared");
    }

    #[test]
    fn debug_output_omits_secrets() {
        let shown = format!("{:?}", TokenKey::new("prod", b"a"));
        assert_eq!(shown, format!("TokenKey {{ tag: {}, .. }}", crc32fast::hash(b"prod")));
    }

    #[test]
    fn a_token_of_three_regions_is_small_and_one_of_all_shards_is_within_the_limit() {
        let mut seen = VersionVector::new();
        (1..=3).for_each(|region| seen.join(&seen_by(region, 1_000_000_000)));
        assert!(session(1023, &seen).encode(&key()).len() < 64);

        (4..=16).for_each(|region| seen.join(&seen_by(region, 1 << 62)));
        let mut widest = SessionToken::default();
        (0..1024).for_each(|shard| widest.observe(NS, ShardId(shard), &seen));
        let bytes = widest.encode(&key());
        assert!(bytes.len() < SESSION_TOKEN_BYTES_MAX / 4, "{} bytes", bytes.len());
        assert!(SessionToken::decode(&key(), &bytes) == Ok(widest), "it round-trips");
    }

    #[test]
    fn clients_and_servers_reject_tokens_that_exceed_the_limits() {
        let tokens: Vec<Bytes> = (0..=TOKEN_SET_MAX)
            .map(|shard| session(u16::try_from(shard).unwrap(), &seen_by(1, 1)).encode(&key()))
            .collect();
        let parts: Vec<&[u8]> = tokens.iter().map(|token| &token[..]).collect();
        assert!(matches!(merge(&parts), Err(DecodeError::TooLarge { .. })));
        let set = merge(&parts[1..]).unwrap();
        assert_eq!(SessionToken::decode(&key(), &set).unwrap().iter().count(), TOKEN_SET_MAX);

        let mut writer = Writer::default();
        writer.u8(SESSION_SET);
        writer.count(parts.len());
        parts.iter().for_each(|token| writer.bytes(token));
        let decoded = SessionToken::decode(&key(), &writer.finish());
        assert!(matches!(decoded, Err(DecodeError::TooLarge { .. })), "{decoded:?}");
        let long = Bytes::from(vec![SESSION; SESSION_TOKEN_BYTES_MAX + 1]);
        let decoded = SessionToken::decode(&key(), &long);
        assert!(matches!(decoded, Err(DecodeError::TooLarge { .. })), "{decoded:?}");
    }
}
