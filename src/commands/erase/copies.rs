//! Repeats an erasure in the namespaces that `backup restore --as` has created as copies of its namespace.

use std::io::Write;

use tombolo_client::{Admin, proto::erase_request::Selection};

use super::{begin, is_finished};
use crate::{ctl::waiting::Waiting, exit::Failure, io::Io};

/// The label of a copy. Its value is [`label_of`] the original.
pub(crate) const COPY_LABEL: &str = "copy-of";

/// It has the id, because another namespace may get the name later.
pub(crate) fn label_of(original: u32) -> String {
    format!("namespace-{original}")
}

/// The names of a namespace's copies, and of their copies.
pub(super) async fn copies_of(admin: &Admin, namespace: &str) -> Result<Vec<String>, Failure> {
    let (mut originals, mut others): (Vec<_>, Vec<_>) =
        admin.list_namespaces().await?.into_iter().partition(|listed| listed.name == namespace);
    let mut copies = Vec::new();
    while let Some(original) = originals.pop() {
        let label = label_of(original.id);
        for copy in others.extract_if(.., |other| {
            other.policy.as_ref().and_then(|policy| policy.labels.get(COPY_LABEL)) == Some(&label)
        }) {
            copies.push(copy.name.clone());
            originals.push(copy);
        }
    }
    Ok(copies)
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
        writeln!(io.err, "follow it with `tombolo erase --status {id} -n {copy}`")?;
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
