//! The JSON that commands and nodes print, from running the program on the cases in `json/cases/`.
//!
//! A subject is a command line with the title of its case, and a fact is a field with its value. A
//! release's output depends on the cases, so those that it has recorded are not edited: add new ones.
//!
//! * `script`: the format of the cases.
//! * `node`: a server with the replies of a case.
//! * `facts`: documents as facts, and their comparison.
//! * `commands`: the program's commands, all of which need a case.

mod commands;
mod facts;
mod node;
mod script;

use std::path::PathBuf;

pub(crate) use self::facts::breaks;
use crate::released::listing::Listing;
use crate::released::{Version, source};

/// Each version has its own, because its program lacks later commands.
fn case_files(version: &Version) -> Vec<PathBuf> {
    source::files(&version.root.join("tests/released/json/cases"), "txt")
}

pub(super) fn list(version: &Version) -> Listing {
    let mut listing = Listing::default();
    for file in case_files(version) {
        script::run(&version.program, &file, &mut listing);
    }
    listing
}
