//! Deletes a set or map that has more elements than one write may change, page by page.
//!
//! Every write has the context of the scan, so elements that were added since remain, although the
//! pages show them.

use super::REQUEST_BYTES_MAX;
use crate::error::{Error, Result};
use crate::keyspace::Keyspace;
use crate::mutate::Operations;
use crate::types::{Consistency, Entry, Value};
use bytes::Bytes;

/// Below the server's limit for the operations of one request.
const REMOVALS_MAX: usize = 1000;

/// Removes an entry of the set at `path`, or without one, the field.
struct Removal {
    path: Vec<String>,
    member: Option<Bytes>,
}

impl Removal {
    fn bytes(&self) -> usize {
        let path: usize = self.path.iter().map(|name| name.len() + 4).sum();
        path + self.member.as_ref().map_or(0, Bytes::len) + 8
    }
}

pub(super) fn is_too_large(error: &Error) -> bool {
    error.reason() == Some("TOO_MANY_ELEMENTS")
}

pub(super) async fn delete(keys: &Keyspace, entry: &Entry) -> Result<()> {
    let mut next = Bytes::new();
    loop {
        let get = keys.get(&entry.key).consistency(Consistency::Linearizable);
        let page = get.elements_from(next).await?;
        let mut removals = Vec::new();
        for value in page.versions.iter().filter_map(|version| version.typed.as_ref()) {
            add_removals(value, &mut Vec::new(), &mut removals);
        }
        remove(keys, entry, &removals).await?;
        next = page.next_elements;
        if next.is_empty() {
            break;
        }
    }
    match keys.delete(&entry.key).context(&entry.context).await {
        // So many elements were added since the scan. The key is reported as kept.
        Err(error) if is_too_large(&error) => Ok(()),
        outcome => outcome.map(drop),
    }
}

fn add_removals(value: &Value, path: &mut Vec<String>, removals: &mut Vec<Removal>) {
    match value {
        Value::Set(members) => {
            let removal = |it: &Bytes| Removal { path: path.clone(), member: Some(it.clone()) };
            removals.extend(members.iter().map(removal));
        }
        Value::Map(fields) => {
            for (name, value) in fields {
                path.push(name.clone());
                add_removals(value, path, removals);
                path.pop();
            }
        }
        Value::Counter(_) | Value::Saturated(_) | Value::Flag(_) | Value::Data(_) => {
            removals.push(Removal { path: path.clone(), member: None });
        }
    }
}

/// Executes removals in as few writes as the server accepts.
async fn remove(keys: &Keyspace, entry: &Entry, removals: &[Removal]) -> Result<()> {
    let mut parts: Vec<&[Removal]> = removals.chunks(REMOVALS_MAX).collect();
    while let Some(part) = parts.pop() {
        let bytes: usize = part.iter().map(Removal::bytes).sum();
        if part.len() == 1 || bytes <= REQUEST_BYTES_MAX {
            let mut operations = Operations::new();
            for Removal { path, member } in part {
                operations = match member {
                    Some(member) => operations.field(path).remove(member),
                    None => operations.field(path).delete(),
                };
            }
            match keys.mutate(&entry.key, operations).context(&entry.context).await {
                Ok(_) => continue,
                // Regions have given a field several types. The final deletion removes it.
                Err(error) if is_too_large(&error) || error.reason() == Some("TYPE_MISMATCH") => {}
                Err(error) => return Err(error),
            }
        }
        if part.len() > 1 {
            parts.extend(part.chunks(part.len().div_ceil(2)));
        }
    }
    Ok(())
}
