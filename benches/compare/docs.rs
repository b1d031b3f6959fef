//! The results in the documentation: stored data, plots, and tables in `docs/reference/performance.md`.
//!
//! Paths are relative to the root of the repository, where `scripts/bench` starts this program.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::ValueEnum as _;

use crate::comparison::{Group, HIGHEST_RATE};
use crate::growth::Series;
use crate::report::join;
use crate::results::Results;
use crate::run::Run;
use crate::{plot, report};

const PAGE: &str = "docs/reference/performance.md";
const FOLDER: &str = "docs/reference/performance";
/// The name of the results of the comparison with etcd.
const COMPARISON: &str = "results";

/// The file with the results of the comparison, or of a series.
pub(crate) fn results_of(name: &str) -> PathBuf {
    Path::new(FOLDER).join(name).with_extension("json")
}

/// The results of the comparison for the terminal: unlike the page, with the baseline, the rounds and the counters.
pub(crate) fn comparison(results: &Results) -> String {
    let runs: Vec<_> = results.runs.iter().filter(|run| Group::of(&run.part).is_some()).collect();
    join([
        report::medians(&runs),
        report::ratios(&runs),
        report::windows(&results.runs),
        report::counters(&results.runs),
        report::replication(&runs),
        report::failures(&results.runs),
        report::group_captions(results),
    ])
}

/// The same for the page.
fn published(results: &Results) -> String {
    let is_result =
        |run: &&Run| Group::of(&run.part).is_some() && run.part != HIGHEST_RATE && !run.is_baseline;
    let runs: Vec<_> = results.runs.iter().filter(is_result).collect();
    join([
        report::beside_etcd(&runs),
        report::failures(&results.runs),
        format!("[Data](performance/{COMPARISON}.json), by group:\n"),
        report::group_captions(results),
    ])
}

/// Adds the stored groups that `results` lack, stores all, and updates the page.
///
/// # Errors
/// If any file cannot be read or written.
pub(crate) fn save_comparison(results: &mut Results) -> anyhow::Result<()> {
    let path = results_of(COMPARISON);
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
    for (path, text) in generate(Path::new(""))? {
        std::fs::write(&path, text).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

/// The page and the plots of the repository at `root`, with their paths.
fn generate(root: &Path) -> anyhow::Result<Vec<(PathBuf, String)>> {
    let mut page = std::fs::read_to_string(root.join(PAGE)).context(PAGE)?;
    let mut replace = |name, text: &str| {
        page = replace_section(&page, name, text).context(PAGE)?;
        anyhow::Ok(())
    };
    let path = root.join(results_of(COMPARISON));
    if path.exists() {
        replace("results", &published(&Results::load(&path)?))?;
    }
    let (mut files, mut blocks, mut headers) = (Vec::new(), Vec::new(), Vec::new());
    for &series in Series::value_variants() {
        let name = series.name();
        let path = root.join(results_of(name));
        if path.exists() {
            let results = Results::load(&path)?;
            files.push((path.with_extension("svg"), plot::draw(&report::growth(series, &results))));
            blocks.push(format!("![Growth of {name}](performance/{name}.svg)\n"));
            headers.push((format!("[{name}](performance/{name}.json)"), results.header));
        }
    }
    blocks.push(report::captions(headers.iter().map(|(link, header)| (link.clone(), header))));
    replace("growth", &join(blocks))?;
    files.push((root.join(PAGE), page));
    Ok(files)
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
    fn the_page_and_the_plots_show_the_stored_results() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");

        let files = generate(&root).unwrap();

        assert_eq!(files.len(), Series::value_variants().len() + 1);
        for (path, text) in files {
            let is_current = std::fs::read_to_string(&path).unwrap() == text;
            assert!(is_current, "{} is out of date: run `scripts/bench plots`", path.display());
        }
    }

    #[test]
    fn all_stored_results_are_from_one_release_on_one_machine() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let load = |name| Results::load(&root.join(results_of(name))).unwrap();
        let first = load(COMPARISON).header;

        for name in Series::value_variants().iter().map(|series| series.name()).chain([COMPARISON])
        {
            let results = load(name);
            for header in results.earlier.values().chain([&results.header]) {
                assert_eq!(header.machine, first.machine, "{name}");
                assert_eq!(header.versions, first.versions, "{name}");
            }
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
