//! Chooses the limits of a write, so that values which have grown beyond the normal ones can be loaded,
//! replaced and deleted. Below release level 3, the normal ones apply.
//!
//! Not here: the limits ([`Extent`]).

use tombolo_core::{
    Rule,
    command::{Extent, Write},
    document::Document,
    level,
    typed::Action,
};
use tombolo_proto::v1 as pb;
use tombolo_shard::Shard;

use super::Scope;

/// An oversized document may be as large as this many that merge.
const MERGED_DOCUMENTS_MAX: usize = 16;

impl Scope<'_> {
    /// The extent of a request with the field `oversized`. [`extend`] sets its size.
    pub(super) fn decode_extent(&self, rule: Rule, is_oversized: bool) -> Extent {
        let applies = is_oversized && matches!(rule, Rule::Json | Rule::Siblings);
        if applies && level::THIRD <= self.topology.written_level() {
            Extent::Oversized(0)
        } else {
            Extent::Normal
        }
    }

    /// The document of an oversized put, if it is valid.
    pub(super) fn decode_oversized(
        &self,
        extent: Extent,
        key: &[u8],
        value: Option<&pb::Value>,
    ) -> Option<Document> {
        let (Extent::Oversized(_), Some(pb::value::Kind::Data(text))) = (extent, &value?.kind)
        else {
            return None;
        };
        let fits = text.len() <= self.value_bytes_max.saturating_mul(MERGED_DOCUMENTS_MAX);
        fits.then(|| Document::parse_within(key, text, MERGED_DOCUMENTS_MAX).ok()).flatten()
    }
}

/// Raises the limits of a write that removes what is stored, however much that is.
pub(super) fn extend(write: &mut Write, shard: &Shard) {
    let removes =
        write.mutations.iter().any(|it| matches!(it.action, Action::Clear | Action::Document(_)));
    let bytes = || shard.group().command_bytes_max() / 4 * 3;
    if let Extent::Oversized(max) = &mut write.extent {
        *max = bytes();
    } else if removes && level::THIRD <= shard.topology().written_level() {
        write.extent = Extent::Large(bytes());
    }
}
