//! Keeps the manual true: its links lead somewhere, and the commands for a newcomer work.

mod commands;
mod links;
mod markdown;

use std::path::Path;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The text of a file of the repository.
fn read(file: impl AsRef<Path>) -> String {
    let path = root().join(file);
    let bytes = std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    String::from_utf8_lossy(&bytes).into_owned()
}
