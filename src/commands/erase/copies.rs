//! Repeats an erasure in the namespaces that `backup restore --as` has created as copies of its namespace.

use std::io::Write;

use tombolo_client::{Admin, proto::erase_request::Selection};
use tombolo_core::policy::{COPY_LABEL, copy_label_of};

use super::{begin, is_finished};
use crate::{ctl::waiting::Waiting, exit::Failure, io::Io};

/// The names of a namespace's copies.
pub(super) async fn copies_of(admin: &Admin, namespace: &str) -> Result<Vec<String>, Failure> {
    let mut copies = admin.list_namespaces().await?;
    copies.retain(|other| {
        let original = other.policy.as_ref().and_then(|policy| policy.labels.get(COPY_LABEL));
        other.name != namespace && original.is_some_and(|name| name == copy_label_of(namespace))
    });
    Ok(copies.into_iter().map(|copy| copy.name).collect())
}

/// Returns each copy with the id of its erasure.
pub(super) async fn erase_in(
    admin: &Admin,
    copies: Vec<String>,
    selection: &Selection,
    waiting: &Waiting,
    io: &mut Io,
) -> Result<Vec<(String, String)>, Failure> {
    let mut begun = Vec::new();
    for copy in copies {
        writeln!(
            io.err,
            "namespace `{copy}` is a restored copy, so the keys are erased there, too"
        )?;
        let id = begin(admin, (&copy, selection.clone()), waiting, io).await?;
        begun.push((copy, id));
    }
    Ok(begun)
}

/// Waits until the erasures in the copies have finished.
pub(super) async fn wait_for(
    admin: &Admin,
    erasures: &[(String, String)],
    waiting: &Waiting,
) -> Result<(), Failure> {
    for (copy, id) in erasures {
        while !is_finished(&admin.erasure_status(copy, id).await?) {
            if !waiting.next_poll().await {
                return Err(Failure::Unreachable(format!(
                    "the erasure has not finished in the copy `{copy}`, and continues: follow it with `tombolo erase \
                     --status {id} -n {copy}`"
                )));
            }
        }
    }
    Ok(())
}
