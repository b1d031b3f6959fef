//! Configuration keys, metrics and error reasons, from their reference pages, which other tests
//! keep equal to the code.

use std::path::Path;

use crate::released::listing::{Listing, NEEDS};
use crate::released::source;

/// The cells of the table rows that begin with a name, without their markup.
fn rows(root: &Path, page: &str) -> Vec<Vec<String>> {
    let text = source::read(&root.join(page));
    let rows = text.lines().filter(|line| line.starts_with("| `") || line.starts_with("| [`"));
    let cell = |cell: &str| cell.trim().replace('`', "");
    rows.map(|row| row.split('|').skip(1).map(cell).collect()).collect()
}

pub(crate) fn configuration(root: &Path) -> Listing {
    let mut listing = Listing::default();
    for row in rows(root, "docs/reference/config.md") {
        let [key, value, default, ..] = &row[..] else { continue };
        let section = key.rsplit_once('.').map_or("top level", |(section, _)| section);
        listing.add(section, key);
        if default == "required" {
            listing.add(section, format!("{NEEDS}{key}"));
        }
        let choices = value.strip_prefix("one of ").unwrap_or_default().split_terminator(", ");
        choices.for_each(|choice| listing.add(section, format!("{key}={choice}")));
    }
    listing
}

pub(crate) fn metrics(root: &Path) -> Listing {
    let mut listing = Listing::default();
    for row in rows(root, "docs/reference/metrics.md") {
        let [name, kind, labels, _, ..] = &row[..] else { continue };
        if name.contains('_') && ["counter", "gauge", "histogram", "info"].contains(&&**kind) {
            listing.add(name, kind);
            labels.split_terminator(", ").for_each(|it| listing.add(name, format!("label {it}")));
        }
    }
    listing
}

pub(crate) fn errors(root: &Path) -> Listing {
    let mut listing = Listing::default();
    for row in rows(root, "docs/reference/errors.md") {
        let [link, code, ..] = &row[..] else { continue };
        if let Some((reason, _)) = link.strip_prefix('[').and_then(|it| it.split_once(']')) {
            listing.add(code, reason);
        }
    }
    listing
}
