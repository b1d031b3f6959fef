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

/// Checks that a generated page is current. With the variable `UPDATE`, writes it.
pub(crate) fn assert_generated(page: &str, expected: &str) {
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(root().join(page), expected).unwrap();
    }
    let command = "UPDATE=1 cargo test --test all the_reference_page";
    assert!(read(page) == expected, "{page} is stale; run: {command}");
}
