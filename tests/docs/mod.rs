//! Keeps the manual true: its links lead somewhere, and its generated pages are current.

mod help;
mod links;
mod markdown;
mod shape;

use std::process::Command;

use tombolo_testing::markdown::{Page, read, root};

/// Recordings of releases, which name the pages of their time, and this test's own examples.
const EXEMPT: [&str; 2] = [":!tests/released/*/*", ":!tests/docs"];

/// The files that git lists, separated by NUL, unless they are deleted in the work tree.
pub(crate) fn git_files(arguments: &[&str]) -> Vec<String> {
    let mut git = Command::new("git");
    let output = git.current_dir(root()).args(arguments).args(EXEMPT).output().expect("git runs");
    assert!(output.status.success(), "git: {}", String::from_utf8_lossy(&output.stderr));
    let names = String::from_utf8_lossy(&output.stdout);
    let files = names.split('\0').filter(|name| root().join(name).is_file());
    let files: Vec<_> = files.map(str::to_owned).collect();
    assert!(!files.is_empty(), "git {arguments:?} lists no file");
    files
}

/// Checks that a generated page is current. With the variable `UPDATE`, writes it.
pub(crate) fn assert_generated(page: &str, expected: &str) {
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(root().join(page), expected).unwrap();
    }
    let command = "UPDATE=1 cargo test --test basic the_reference_page";
    assert!(read(page) == expected, "{page} is stale; run: {command}");
}
