//! The results in the documentation: stored data, plots, and tables in `docs/reference/performance.md`.
//!
//! Paths are relative to the root of the repository, where `scripts/bench` starts this program.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::ValueEnum as _;

use crate::comparison::THROUGHPUT;
use crate::goals::Goal;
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

/// The results of the comparison as tables.
pub(crate) fn goals(results: &Results) -> String {
    let (caption, goals) = (report::caption(&results.header), evaluate(results));
    format!("{caption}\n{}\n{}", report::goals(&goals), report::details(&results.runs))
}

/// The part of them that the page shows: absolute figures first.
fn summary(results: &Results) -> String {
    let throughput: Vec<_> = results.runs.iter().filter(|run| run.part == THROUGHPUT).collect();
    let blocks = [
        format!("[Data](performance/goals.json): {}", report::caption(&results.header)),
        report::part_details(&throughput),
        report::failures(&results.runs),
        report::missed_goals(&evaluate(results)),
    ];
    blocks.join("\n")
}

/// Goals for many keys use the stored series.
fn evaluate(results: &Results) -> Vec<Goal> {
    let keys = Results::load(&results_of(Series::Keys.name()));
    goals::evaluate(&results.runs, &keys.map(|keys| keys.runs).unwrap_or_default())
}

/// Makes all tables and plots again from the stored results.
///
/// # Errors
/// If any file cannot be read or written.
pub(crate) fn update() -> anyhow::Result<()> {
    let mut page = std::fs::read_to_string(PAGE).context(PAGE)?;
    let path = results_of("goals");
    if path.exists() {
        page = replace_section(&page, "goals", &summary(&Results::load(&path)?)).context(PAGE)?;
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
    fn only_the_text_between_the_markers_is_replaced() {
        let page = "Before\n<!-- a -->\nold\n<!-- end of a -->\nAfter\n";

        let page = replace_section(page, "a", "new\n").unwrap();

        assert_eq!(page, "Before\n<!-- a -->\n\nnew\n\n<!-- end of a -->\nAfter\n");
        assert!(replace_section(&page, "b", "new").is_err());
    }
}
