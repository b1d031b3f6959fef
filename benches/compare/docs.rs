//! The results in the documentation: stored data, plots, and tables in `docs/reference/performance.md`.
//!
//! Paths are relative to the root of the repository, where `scripts/bench` starts this program.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::ValueEnum as _;

use crate::comparison::Group;
use crate::growth::Series;
use crate::results::Results;
use crate::{goals, plot, report};

const PAGE: &str = "docs/reference/performance.md";
const FOLDER: &str = "docs/reference/performance";
const GROWTH: &str = "## Growth\n\n`scripts/bench growth` changes one parameter at a time.\n\n";

/// The file with the results of the comparison, `goals`, or of a series.
pub(crate) fn results_of(name: &str) -> PathBuf {
    Path::new(FOLDER).join(name).with_extension("json")
}

/// The results of the comparison as tables, for the terminal and for the page.
pub(crate) fn goals(results: &Results) -> String {
    let runs: Vec<_> = results.runs.iter().filter(|run| Group::of(&run.part).is_some()).collect();
    let blocks = [
        report::goals(&goals::evaluate(&results.runs)),
        report::counters(&results.runs),
        report::medians(&runs),
        report::failures(&results.runs),
        report::captions(results),
    ];
    blocks.into_iter().filter(|block| !block.is_empty()).collect::<Vec<_>>().join("\n")
}

/// Adds the stored groups that `results` lack, stores all, and updates the page.
///
/// # Errors
/// If any file cannot be read or written.
pub(crate) fn save_goals(results: &mut Results) -> anyhow::Result<()> {
    let path = results_of("goals");
    if path.exists() {
        results.complete_with(&Results::load(&path)?);
    }
    results.save(&path)?;
    update()
}

/// Makes all tables and plots again from the stored results.
///
/// # Errors
/// If any file cannot be read or written.
pub(crate) fn update() -> anyhow::Result<()> {
    let mut page = std::fs::read_to_string(PAGE).context(PAGE)?;
    let path = results_of("goals");
    if path.exists() {
        let text = goals(&Results::load(&path)?) + "\n[Data](performance/goals.json)\n";
        page = replace_section(&page, "goals", &text).context(PAGE)?;
    }
    let mut plots = GROWTH.to_owned();
    for series in Series::value_variants() {
        let path = results_of(series.name());
        if path.exists() {
            let results = Results::load(&path)?;
            let svg = plot::draw(&report::growth(*series, &results));
            std::fs::write(path.with_extension("svg"), svg)?;
            let (name, caption) = (series.name(), report::caption(&results.header));
            let (plot, data) =
                (format!("performance/{name}.svg"), format!("performance/{name}.json"));
            write!(plots, "![Growth of {name}]({plot})\n\n[Data]({data}): {caption}\n")?;
        }
    }
    if plots != GROWTH {
        page = replace_section(&page, "growth", plots.trim_end()).context(PAGE)?;
    }
    std::fs::write(PAGE, page).context(PAGE)
}

/// Replaces the text between `<!-- NAME -->` and `<!-- end of NAME -->`.
fn replace_section(page: &str, name: &str, text: &str) -> anyhow::Result<String> {
    let (start, end) = (format!("<!-- {name} -->\n"), format!("<!-- end of {name} -->\n"));
    let (before, rest) = page.split_once(&start).with_context(|| format!("no {start}"))?;
    let (_, after) = rest.split_once(&end).with_context(|| format!("no {end}"))?;
    Ok(format!("{before}{start}\n{}\n\n{end}{after}", text.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_stored_results_can_be_shown() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let load = |name| Results::load(&root.join(results_of(name))).unwrap();

        assert!(goals(&load("goals")).contains("| puts against etcd, gRPC calls, 1 client "));
        for &series in Series::value_variants() {
            assert!(!report::growth(series, &load(series.name())).is_empty());
        }
    }

    #[test]
    fn only_the_text_between_the_markers_is_replaced() {
        let page = "Before\n<!-- a -->\nold\n<!-- end of a -->\nAfter\n";

        let page = replace_section(page, "a", "new\n").unwrap();

        assert_eq!(page, "Before\n<!-- a -->\n\nnew\n\n<!-- end of a -->\nAfter\n");
        assert!(replace_section(&page, "b", "new").is_err());
    }
}
