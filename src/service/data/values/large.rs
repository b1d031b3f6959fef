//! Chooses the limits of a write, so that values which have grown beyond the normal ones can be loaded,
//! replaced and deleted.
//!
//! Not here: the limits ([`Extent`]).

use bytes::Bytes;
use tombolo_core::{
    Rule,
    command::{Extent, Write},
    document::{Document, Edit, OVERSIZED_FACTOR},
    typed::{Action, Mutation},
};
use tombolo_proto::v1 as pb;
use tombolo_shard::Shard;
use tonic::Status;

use super::{Scope, documents::mutation};

/// An oversized write keeps at least this many siblings of the largest size.
const LARGEST_SIBLINGS: usize = 6;
/// More than a sibling needs beside its value.
const SIBLING_OVERHEAD_BYTES: usize = 64;

impl Scope<'_> {
    /// The extent of a request with the field `oversized`. [`extend`] may raise its size.
    pub(super) fn decode_extent(&self, rule: Rule, is_oversized: bool) -> Extent {
        match rule {
            _ if !is_oversized => Extent::Normal,
            Rule::Json => Extent::Oversized(0),
            Rule::Siblings => Extent::Oversized(
                LARGEST_SIBLINGS * (self.value_bytes_max + SIBLING_OVERHEAD_BYTES),
            ),
            _ => Extent::Normal,
        }
    }

    /// The document or patch of an oversized write, if it is valid.
    pub(super) fn decode_oversized(
        &self,
        write: &Write,
        key: &[u8],
        text: &[u8],
    ) -> Option<Document> {
        let applies = matches!((write.rule, write.extent), (Rule::Json, Extent::Oversized(_)))
            && text.len() <= self.value_bytes_max.saturating_mul(OVERSIZED_FACTOR);
        applies.then(|| Document::parse_within(key, text, OVERSIZED_FACTOR).ok()).flatten()
    }

    /// Like [`decode_mutations`](Self::decode_mutations), in a commit. There, a single patch may be
    /// oversized.
    pub(super) fn decode_committed(
        &self,
        write: &Write,
        key: &Bytes,
        operations: &[pb::Operation],
        context: &Bytes,
    ) -> Result<Vec<Mutation>, Status> {
        if let [pb::Operation { action, field_path, expiration: None }] = operations
            && let Some(pb::operation::Action::MergePatch(text)) = action
            && field_path.is_empty()
            && let Some(patch) = self.decode_oversized(write, &self.decode_key(key)?, text)
        {
            let context = self.decode_context(key, context)?;
            return Ok(vec![mutation(key.clone(), Edit::patch(patch), context)]);
        }
        self.decode_mutations(write.rule, key, operations, context)
    }
}

/// Raises the limits of a write that removes what is stored, however much that is.
pub(super) fn extend(write: &mut Write, shard: &Shard) {
    let removes =
        write.mutations.iter().any(|it| matches!(it.action, Action::Clear | Action::Document(_)));
    let bytes = || shard.group().command_bytes_max() / 4 * 3;
    if let Extent::Oversized(max) = &mut write.extent {
        *max = bytes().max(*max);
    } else if removes {
        write.extent = Extent::Large(bytes());
    }
}
