//! Notices a row of totals at the end of a table: by its name, or by a number that is the sum of its column.

use super::options::{Allow, InputOptions};
use super::sink::{Sink, Stop};
use crate::lines::Record;

const TOTALS: &str = "the last row looks like totals; delete it from the file";
/// How rows of totals begin.
const NAMES: [&str; 4] = ["total", "totals", "grand total", "sum"];
/// Fewer numbers, such as 1 and 2, too often add up to the next one by chance.
const TERMS_MIN: u64 = 3;
/// Sums of larger numbers are not exact.
const NUMBER_MAX: f64 = 1e15;

/// Stands between the rows and their sink.
#[derive(Default)]
pub(super) struct Totals {
    /// `None` for a column that has had text.
    sums: Vec<Option<ColumnSum>>,
    /// A record and its line. It waits until another row shows that it is not the last.
    held: Option<(u64, Record)>,
}

#[derive(Clone, Copy, Default)]
struct ColumnSum {
    sum: f64,
    /// The numbers other than zero.
    terms: u64,
}

impl Totals {
    /// Call it when there is another row.
    pub(super) fn release(&mut self, sink: &mut dyn Sink) -> Result<(), Stop> {
        let Some((line, record)) = self.held.take() else { return Ok(()) };
        sink.record(line, record).map_err(|stop| stop.at(line))
    }

    /// Adds the cells other than the key to the sums. `label` is the first cell that is filled.
    pub(super) fn fits<'a>(&mut self, label: &str, cells: impl Iterator<Item = &'a str>) -> bool {
        let label = label.trim_end_matches(':');
        let mut fits = NAMES.iter().any(|name| label.eq_ignore_ascii_case(name));
        for (index, cell) in cells.map(str::trim).enumerate() {
            self.sums.resize(self.sums.len().max(index + 1), Some(ColumnSum::default()));
            let Some(ColumnSum { sum, terms }) = self.sums[index].filter(|_| !cell.is_empty())
            else {
                continue;
            };
            let number = cell.parse::<f64>().ok().filter(|number| number.abs() < NUMBER_MAX);
            let rounding = (sum.abs() * 1e-9).min(1e-3);
            fits |=
                TERMS_MIN <= terms && number.is_some_and(|number| (number - sum).abs() < rounding);
            self.sums[index] = number.map(|number| ColumnSum {
                sum: sum + number,
                terms: terms + u64::from(number != 0.0),
            });
        }
        fits
    }

    /// Keeps the record of a row that [fits](Self::fits).
    pub(super) fn hold(&mut self, line: u64, record: Record) {
        self.held = Some((line, record));
    }

    /// Call it after the last row.
    pub(super) fn finish(
        mut self,
        options: &InputOptions,
        sink: &mut dyn Sink,
    ) -> Result<(), Stop> {
        if let Some((line, _)) = self.held {
            options.doubt(Allow::OddRows, TOTALS).map_err(|stop| stop.at(line))?;
        }
        self.release(sink)
    }
}
