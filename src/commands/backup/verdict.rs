//! Says what a backup lacks. Creating, verifying and restoring use the same words.

use std::io::Write;

use tombolo_archive::restore::missing_text;
use tombolo_backup::{Contents, StoredNamespace, Summary};
use tombolo_text::{Warning, printable};

use crate::consent::{Consequence, Harm};
use crate::exit::Failure;
use crate::io::Io;

const FROM_SURVIVORS: &str = "this backup was read without a majority, and may lack acknowledged writes, and \
                              parts of commits over several shards";

/// Names the namespaces that the region did not have, and the writes that the backup may lack.
pub(super) fn note_missing(summary: &Summary, io: &mut Io) -> Result<(), Failure> {
    if summary.from_survivors {
        writeln!(io.err, "{}", Warning::Accepted.of(FROM_SURVIVORS))?;
    }
    note_missing_namespaces(summary, io)?;
    note_partial_commits(summary, io)
}

pub(super) fn note_missing_namespaces(summary: &Summary, io: &mut Io) -> Result<(), Failure> {
    for text in summary.policies.keys().filter_map(|name| missing_text(summary, name)) {
        writeln!(io.err, "{}", Warning::Finding.of(text))?;
    }
    Ok(())
}

/// What a restore of this backup loses, unless other regions supply it.
pub(super) fn lost_writes(summary: &Summary) -> Option<Consequence> {
    summary.from_survivors.then(|| Harm::Loss.of(FROM_SURVIVORS))
}

pub(super) fn note_partial_commits(summary: &Summary, io: &mut Io) -> Result<(), Failure> {
    for origin in &summary.partial_commits_of {
        let text = format!(
            "this backup may have only parts of commits that region {origin} executed over several \
             shards: region {} could not confirm that all parts had arrived",
            summary.region
        );
        writeln!(io.err, "{}", Warning::KnownLoss.of(text))?;
    }
    Ok(())
}

/// Names the namespaces that were deleted while the backup was made.
pub(super) fn note_deleted(contents: &Contents, io: &mut Io) -> Result<(), Failure> {
    for namespace in contents.deleted() {
        writeln!(io.err, "{}", Warning::Finding.of(deleted_text(contents, namespace)))?;
    }
    Ok(())
}

pub(super) fn deleted_text(contents: &Contents, namespace: &StoredNamespace) -> String {
    let result = match contents.is_partial(namespace) {
        true => "the backup may have only some of its keys, so restore it from an earlier backup",
        false => "the backup has all its keys, but only a restore with --as brings them back",
    };
    format!(
        "namespace `{}` was deleted while the backup was made: {result}",
        printable(&namespace.name)
    )
}
