//! Relative links in Markdown files, and the pages that other files name.

use std::path::Path;

use crate::docs::{Page, git_files, read, root};

/// What is wrong with a link in the file `from`.
fn problem(from: &Path, link: &str) -> Option<&'static str> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { from.to_owned() } else { from.with_file_name(path) };
    if path.starts_with('/') || !root().join(&target).exists() {
        return Some("no such file");
    }
    let is_page = target.extension().is_some_and(|extension| extension == "md");
    let has_anchor = || Page::parse(&read(&target)).anchors().contains(anchor);
    (is_page && !anchor.is_empty() && !has_anchor()).then_some("no such heading")
}

/// The paths of the form `docs/….md` in a text, with their anchors.
fn named_pages(text: &str) -> Vec<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-#".contains(c));
    let paths = words.filter_map(|word| word.find("docs/").map(|start| &word[start..]));
    let paths = paths.map(|path| path.trim_end_matches(['.', '#']));
    paths.filter(|path| path.ends_with(".md") || path.contains(".md#")).collect()
}

#[test]
fn links_lead_to_files_and_headings() {
    let mut broken = Vec::new();
    for file in git_files(&["ls-files", "-z", "--", "*.md"]) {
        for link in Page::parse(&read(&file)).links() {
            if !link.contains(':')
                && let Some(problem) = problem(Path::new(&file), &link)
            {
                broken.push(format!("{file}: {link}: {problem}"));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn pages_that_code_and_scripts_name_exist() {
    let mut broken = Vec::new();
    for file in git_files(&["grep", "-lIz", "docs/", "--", ":!*.md"]) {
        for page in named_pages(&read(&file)) {
            if let Some(problem) = problem(Path::new("README.md"), page) {
                broken.push(format!("{file}: {page}: {problem}"));
            }
        }
    }
    assert!(broken.is_empty(), "missing pages:\n{}", broken.join("\n"));
}

#[test]
fn broken_links_are_found() {
    let check = |link| problem(Path::new("docs/start.md"), link);
    assert_eq!(check("../README.md#quick-start"), None);
    assert_eq!(check("concepts/"), None);
    assert_eq!(check("CHANGELOG.md"), Some("no such file"));
    assert_eq!(check("#quick-start"), Some("no such heading"));
    let text = "See docs/a.md. (`../docs/b/c.md#d`), docs/e/ and docs/f.svg";
    assert_eq!(named_pages(text), ["docs/a.md", "docs/b/c.md#d"]);
}
