//! Keeps guides short and the manual whole. What does not fit into a guide belongs on a reference page.

use crate::docs::{Page, git_files, read};

/// Without code. Move whole facts to meet it; never compress them.
const GUIDE_WORDS_MAX: usize = 800;
const GUIDE_WARNINGS_MAX: usize = 3;
const CONTENTS: &str = "docs/SUMMARY.md";

/// The pages below a folder, without those whose path begins with one of `others`.
fn pages(folder: &str, others: &[&str]) -> Vec<String> {
    let mut files = git_files(&["ls-files", "-z", "--", "*.md"]);
    files.retain(|it| it.starts_with(folder) && !others.iter().any(|other| it.starts_with(other)));
    assert!(!files.is_empty(), "{folder} has no pages");
    files
}

#[test]
fn guides_are_short_and_have_few_warnings() {
    let mut problems = Vec::new();
    for file in pages("docs/", &[CONTENTS, "docs/reference/", "docs/internals/"]) {
        let text = read(&file);
        let (words, warnings) = (Page::parse(&text).words(), text.matches("[!WARNING]").count());
        if GUIDE_WORDS_MAX < words || GUIDE_WARNINGS_MAX < warnings {
            problems.push(format!("{file}: {words} words, {warnings} warnings"));
        }
    }
    assert!(problems.is_empty(), "move facts to a reference page:\n{}", problems.join("\n"));
}

#[test]
fn each_concept_has_a_diagram() {
    // The other page in this folder belongs to the part Start.
    for file in pages("docs/concepts/", &["docs/concepts/when-to-use.md"]) {
        let text = read(&file);
        assert!(Page::parse(&text).blocks.iter().any(|it| it.language == "mermaid"), "{file}");
    }
}

#[test]
fn the_contents_list_every_page() {
    let listed = Page::parse(&read(CONTENTS)).links();
    let mut missing = pages("docs/", &[CONTENTS]);
    missing.retain(|file| !listed.iter().any(|link| *file == format!("docs/{link}")));
    assert!(missing.is_empty(), "docs/SUMMARY.md lacks {missing:?}");
}

#[test]
fn the_index_of_runbooks_lists_every_runbook() {
    let (folder, index) = ("docs/operate/runbooks/", "docs/operate/runbooks/README.md");
    let listed = Page::parse(&read(index)).links();
    let is_listed = |name| listed.iter().any(|link| link.split('#').next() == name);
    let files = pages(folder, &[index]);
    let missing = Vec::from_iter(files.iter().filter(|it| !is_listed(it.strip_prefix(folder))));
    assert!(missing.is_empty(), "{index} lacks {missing:?}");
}
