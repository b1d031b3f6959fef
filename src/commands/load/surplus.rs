//! Compares the sets and maps that an input names with those that the namespace has.
//!
//! Invariant: `--replace` removes an element only after all records are written, so a load that fails leaves no
//! value empty. The exception is a field that has another type in the input, which could not be written otherwise.

use crate::dump::region;
use crate::exit::Failure;
use crate::read_level::ReadLevel;
use bytes::Bytes;
use futures::TryStreamExt;
use tombolo_client::{Consistency, FailedWrite, Keyspace, Operations};
use tombolo_core::element::Kind;
use tombolo_load::lines::{Record, name_key};
use tombolo_load::{Elements, Surplus};

/// After so many elements of other keys, a scan starts again at the next key of the input.
const SKIPPED_MAX: usize = 1000;

/// The stored elements that an input lacks.
pub(super) struct SurplusScan<'a> {
    input: &'a Elements,
    keys: &'a Keyspace,
    surplus: Surplus,
    stored: Option<region::Records>,
}

impl<'a> SurplusScan<'a> {
    pub(super) fn new(input: &'a Elements, keys: &'a Keyspace, surplus: Surplus) -> Self {
        Self { input, keys, surplus, stored: read_from(input, keys, &Bytes::new()) }
    }

    /// Fails if there is such an element.
    pub(super) async fn refuse(mut self) -> Result<(), Failure> {
        let Some(stored) = self.next().await? else { return Ok(()) };
        Err(Failure::Unsafe(format!(
            "nothing was written: {} has elements that the input lacks; --replace removes them, and \
             --merge keeps them",
            name_key(&stored.key)
        )))
    }

    pub(super) async fn remove(mut self) -> Result<(), Failure> {
        let failure = |FailedWrite { key, error, .. }| Failure::Client {
            place: format!("removing an element of {}", name_key(&key)),
            error,
        };
        let mut writer = self.keys.bulk_writer();
        while let Some(Record { key, field, kind, value, .. }) = self.next().await? {
            let at_field = Operations::new().field(field);
            let removal =
                if kind == Some(Kind::Set) { at_field.remove(value) } else { at_field.delete() };
            writer.mutate(key, removal).await.map_err(failure)?;
        }
        writer.flush().await.map_err(failure)
    }

    async fn next(&mut self) -> Result<Option<Record>, Failure> {
        let mut skipped = 0;
        while let Some(stored) = &mut self.stored
            && let Some(element) = stored.try_next().await?
        {
            let record = element.record;
            if self.input.keys.contains(&record.key) {
                if self.input.is_surplus(&record, self.surplus) {
                    return Ok(Some(record));
                }
                skipped = 0;
            } else if skipped == SKIPPED_MAX {
                self.stored = read_from(self.input, self.keys, &record.key);
                skipped = 0;
            } else {
                skipped += 1;
            }
        }
        Ok(None)
    }
}

/// The stored elements from the input's next key on. `None` if it has no further key.
fn read_from(input: &Elements, keys: &Keyspace, start: &Bytes) -> Option<region::Records> {
    let first = input.keys.range::<Bytes, _>(start..).next()?;
    // The user may have the right to read only a prefix.
    let shared = first.iter().zip(input.keys.last()?).take_while(|(one, other)| one == other);
    let level = ReadLevel::Regional(Consistency::Linearizable);
    Some(region::read(keys, first.slice(..shared.count()), first.clone(), level))
}
