//! Programs that were written for a release keep working, and so do its nodes beside newer ones: an interface loses
//! only what the changelog lists, with an upgrade step.
//!
//! The folder of a release describes its interfaces, as `scripts/record-interfaces` wrote them. The
//! same code describes those of today. `docs/reference/compatibility.md` has the promises,
//! and `docs/internals/contributing.md` the rules for changes.

mod client;
mod flags;
mod guard;
mod http;
mod json;
mod listing;
mod pages;
mod programs;
mod proto;
mod questions;
mod source;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use listing::Listing;

/// The source of a version, and its program.
struct Version {
    root: PathBuf,
    program: PathBuf,
}

impl Version {
    fn current() -> Self {
        Self { root: env!("CARGO_MANIFEST_DIR").into(), program: tombolo_testing::program() }
    }
}

struct Interface {
    name: &'static str,
    list: fn(&Version) -> Listing,
    /// Compares a release with today.
    breaks: fn(&Listing, &Listing) -> Vec<String>,
}

const CLIENT: Interface =
    Interface { name: "client", list: |it| client::list(&it.root), breaks: client::breaks };
const PROTO: Interface = Interface {
    name: "proto",
    list: |it| proto::list(&it.root, "tombolo.v1"),
    breaks: Listing::breaks,
};
const FLAGS: Interface =
    Interface { name: "flags", list: |it| flags::list(&it.program), breaks: Listing::breaks };
const OUTPUT: Interface = Interface { name: "output", list: json::list, breaks: json::breaks };
const CONFIGURATION: Interface = Interface {
    name: "configuration",
    list: |it| pages::configuration(&it.root),
    breaks: Listing::breaks,
};
const METRICS: Interface =
    Interface { name: "metrics", list: |it| pages::metrics(&it.root), breaks: Listing::breaks };
const ERRORS: Interface =
    Interface { name: "errors", list: |it| pages::errors(&it.root), breaks: Listing::breaks };
const HTTP: Interface =
    Interface { name: "http", list: |it| http::list(&it.root), breaks: Listing::breaks };
const INTERNAL: Interface = Interface {
    name: "internal",
    list: |it| proto::list(&it.root, "tombolo.internal.v1"),
    breaks: Listing::breaks,
};
const QUESTIONS: Interface =
    Interface { name: "questions", list: |it| questions::list(&it.root), breaks: Listing::breaks };
const INTERFACES: [Interface; 10] =
    [CLIENT, PROTO, FLAGS, OUTPUT, CONFIGURATION, METRICS, ERRORS, HTTP, INTERNAL, QUESTIONS];

fn folder() -> PathBuf {
    Version::current().root.join("tests/released")
}

/// The folders of the releases whose interfaces are recorded, oldest first.
fn releases() -> Vec<PathBuf> {
    let rows = include_str!("../releases.txt").lines().filter(|line| !line.starts_with('#'));
    let folders =
        rows.filter_map(|row| row.split_whitespace().next()).map(|name| folder().join(name));
    let recorded = Vec::from_iter(folders.filter(|folder| folder.exists()));
    assert!(!recorded.is_empty(), "no release has recorded its interfaces");
    recorded
}

impl Interface {
    fn file(&self, release: &Path) -> PathBuf {
        release.join(self.name).with_extension("txt")
    }

    fn released(&self, release: &Path) -> Listing {
        let listing = Listing::parse(&source::read(&self.file(release)));
        assert!(!listing.0.is_empty(), "{} is empty", self.file(release).display());
        listing
    }

    /// The differences between the breaks that were `found`, and those that a changelog lists.
    fn unlisted(&self, found: &BTreeSet<String>, changelog: &str) -> Vec<String> {
        let opening = format!("<!-- breaks {}: ", self.name);
        let listed = changelog.lines().filter_map(|line| {
            Some(line.trim().strip_prefix(&opening)?.strip_suffix(" -->")?.to_owned())
        });
        let listed = BTreeSet::from_iter(listed);
        let missing = found.difference(&listed).map(|line| format!("{opening}{line} -->"));
        let needless = listed.difference(found).map(|line| format!("listed, but intact: {line}"));
        missing.chain(needless).collect()
    }

    fn assert_only_listed_breaks(&self) {
        let version = Version::current();
        let current = (self.list)(&version);
        let breaks = |release: PathBuf| (self.breaks)(&self.released(&release), &current);
        let found = BTreeSet::from_iter(releases().into_iter().flat_map(breaks));
        let unlisted = self.unlisted(&found, &source::read(&version.root.join("CHANGELOG.md")));
        assert!(
            unlisted.is_empty(),
            "released, and now removed, changed or newly needed; undo that, or put these lines below its upgrade \
             step in CHANGELOG.md:\n{}",
            unlisted.join("\n")
        );
    }
}

#[test]
fn the_client_api_has_only_listed_breaks() {
    CLIENT.assert_only_listed_breaks();
}

#[test]
fn the_protocol_has_only_listed_breaks() {
    PROTO.assert_only_listed_breaks();
}

#[test]
fn the_protocol_between_nodes_has_only_listed_breaks() {
    INTERNAL.assert_only_listed_breaks();
}

#[test]
fn questions_between_nodes_have_only_listed_breaks() {
    QUESTIONS.assert_only_listed_breaks();
}

#[test]
fn commands_and_flags_have_only_listed_breaks() {
    FLAGS.assert_only_listed_breaks();
}

#[test]
fn json_output_has_only_listed_breaks() {
    OUTPUT.assert_only_listed_breaks();
}

#[test]
fn configuration_keys_have_only_listed_breaks() {
    CONFIGURATION.assert_only_listed_breaks();
}

#[test]
fn metrics_have_only_listed_breaks() {
    METRICS.assert_only_listed_breaks();
}

#[test]
fn error_reasons_have_only_listed_breaks() {
    ERRORS.assert_only_listed_breaks();
}

#[test]
fn http_routes_have_only_listed_breaks() {
    HTTP.assert_only_listed_breaks();
}

#[test]
fn new_types_of_the_client_can_grow() {
    let released: Vec<Listing> = releases().iter().map(|it| CLIENT.released(it)).collect();
    let closed = client::closed_new_types(&released, &(CLIENT.list)(&Version::current()));
    assert!(closed.is_empty(), "these need #[non_exhaustive]: {closed:?}");
}

#[test]
#[ignore = "writes the folder of a release, for scripts/record-interfaces"]
fn record() {
    let variable = |name| std::env::var(name).expect("set by scripts/record-interfaces");
    let (root, program) = (variable("RELEASE_SOURCE").into(), variable("RELEASE_PROGRAM").into());
    let (version, release) = (Version { root, program }, folder().join(variable("RELEASE")));
    std::fs::create_dir_all(&release).expect("a directory");
    let write = |interface: &Interface| {
        let text = (interface.list)(&version).render();
        let text = format!("# Generated by scripts/record-interfaces.\n{text}");
        std::fs::write(interface.file(&release), text).expect("written");
    };
    let only = variable("RELEASE_INTERFACE");
    if !only.is_empty() {
        return write(INTERFACES.iter().find(|it| it.name == only).expect("a known interface"));
    }
    INTERFACES.iter().for_each(write);
    let examples = programs::examples(&version.root);
    std::fs::write(release.join("examples.rs"), examples).expect("written");
}
