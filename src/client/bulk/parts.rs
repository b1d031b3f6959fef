//! Puts a document that is too large for one request: its first part, and then patches with the rest.

use super::write::{Change, Target, Write};
use crate::CommitOutcome;
use crate::error::{Error, Result};
use crate::mutate::Operations;
use bytes::Bytes;
use tombolo_core::document::{Document, OVERSIZED_FACTOR};
use tombolo_proto::v1;

const SIZE_REASONS: [&str; 3] = ["MESSAGE_TOO_LARGE", "BATCH_TOO_LARGE", "TOO_MANY_ELEMENTS"];

/// Repeats a write in parts. Returns its `refusal` if that cannot help.
pub(super) async fn put_in_parts(target: &Target, write: &Write, refusal: Error) -> Result<()> {
    let Write { key, change, .. } = write;
    if !target.is_oversized || !refusal.reason().is_some_and(|it| SIZE_REASONS.contains(&it)) {
        return Err(refusal);
    }
    let Some((first, patches)) = parts_of(target, key, change).await else { return Err(refusal) };
    // Without the right to read, the patches would fail.
    target.keys.get(key).keys_only().await?;
    let put = match change {
        Change::PutUntil(_, time) => target.commit().put_until(key, first.to_text(), *time),
        Change::PutFor(_, ttl) => target.commit().put_for(key, first.to_text(), *ttl),
        _ => target.commit().put(key, first.to_text()),
    };
    patch_all(target, key, put.await?, patches).await.map_err(|error| match error.reason() {
        // It would say that nothing was written.
        Some(reason) if matches!(error, Error::Invalid { .. } | Error::Precondition { .. }) => {
            Error::refused(reason, format!("only a part of the document was written: {error}"))
        }
        Some(_) | None => error.with_unknown_outcome(),
    })
}

/// Applies each patch if the document is as the write before it has left it.
async fn patch_all(
    target: &Target,
    key: &Bytes,
    mut outcome: CommitOutcome,
    patches: Vec<Document>,
) -> Result<()> {
    for patch in patches {
        let Some(written) = outcome.results.pop() else { break };
        let commit = target.commit().check_context(key, written.context);
        outcome = commit.mutate(key, Operations::new().patch(patch.to_text())).await?;
    }
    let text = "it has changed or expired meanwhile";
    if outcome.committed { Ok(()) } else { Err(Error::refused("CONFLICT_MOVED", text)) }
}

async fn parts_of(
    Target { keys, .. }: &Target,
    key: &Bytes,
    change: &Change,
) -> Option<(Document, Vec<Document>)> {
    let (Change::Put(text) | Change::PutUntil(text, _) | Change::PutFor(text, _)) = change else {
        return None;
    };
    let namespace = keys.client.admin().get_namespace(keys.name()).await.ok()?;
    // A schema would refuse the last parts, because it cannot check a value of this size.
    if namespace.rule() != v1::Rule::Json || namespace.policy.is_some_and(|it| it.schema.is_some())
    {
        return None;
    }
    Document::parse_within(key, text, OVERSIZED_FACTOR).ok()?.into_parts(key)
}
