//! Refuses values beyond the limits of a secondary index. Replication and repairs do not pass through here.

use bytes::Bytes;
use tombolo_core::{
    command::Write,
    index::{Definitions, EntryFormat, Json},
    typed::Action,
};
use tombolo_edge::{reason::Reason, status::quoted};
use tombolo_text::printable;
use tonic::Status;

/// Of the entries that one write adds to indexes over arrays. A replica keeps them in memory until the write is applied.
const ENTRIES_BYTES_MAX: usize = 32 << 20;

/// Checks each field that a write puts or patches by itself, so merging accepted writes exceeds no limit.
pub(super) fn check(indexes: &Definitions, write: &Write) -> Result<(), Status> {
    let (is_covered, mut bytes) =
        (|key: &Bytes| indexes.values().any(|index| index.covers(key)), 0);
    let puts = write.operations.iter().filter(|operation| is_covered(&operation.key));
    let puts =
        puts.filter_map(|operation| Some((&operation.key, operation.content.data()?.clone())));
    let edits = write.mutations.iter().filter_map(|mutation| match &mutation.action {
        Action::Document(edit) if is_covered(&mutation.key) => {
            Some((&mutation.key, edit.document.to_text()))
        }
        _ => None,
    });
    for (key, text) in puts.chain(edits) {
        bytes += check_value(indexes, key, &text)?;
        if ENTRIES_BYTES_MAX < bytes {
            let text = format!(
                "the write has more than {ENTRIES_BYTES_MAX} bytes of entries for indexes over arrays; write fewer keys at once"
            );
            return Err(Reason::IndexValueTooLarge.status(text, &[]));
        }
    }
    Ok(())
}

/// Returns the bytes of the value's entries in indexes over arrays.
pub(super) fn check_value(
    indexes: &Definitions,
    key: &Bytes,
    text: &[u8],
) -> Result<usize, Status> {
    let values = [Json::parse(text)];
    let [Some(value)] = &values else { return Ok(0) };
    let mut bytes = 0;
    for (name, index) in indexes.iter().filter(|(_, index)| index.covers(key)) {
        if let Some((pointer, excess)) = index.excess(value) {
            let text = format!(
                "the field `{pointer}` of key {} has {excess}, which is too much for index `{name}`",
                quoted(key)
            );
            let metadata = [("index", name.clone()), ("pointer", pointer.to_owned())];
            return Err(Reason::IndexValueTooLarge.status(printable(&text), &metadata));
        }
        if index.has_array() {
            bytes += index
                .entries(key, &values, EntryFormat::Sixth)
                .iter()
                .map(Bytes::len)
                .sum::<usize>();
        }
    }
    Ok(bytes)
}
