//! Reads a log, and finds out whether it was changed.
//!
//! Works on the files alone, also while a node writes them. An unfinished last line is what a crash
//! or a write in progress leaves behind, and no problem.

use std::{
    collections::BTreeMap,
    fmt::{self, Display, Formatter},
    io::{self, ErrorKind},
    path::Path,
    sync::Arc,
};

use crate::{
    chain::Head,
    files::{Lines, list},
    line::Line,
};

/// Problems that a report lists.
const PROBLEMS_MAX: usize = 1000;

/// The result of [`verify()`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub lines: u64,
    /// The first line that was not deleted because of its age or the size of the log.
    pub first_seq: u64,
    /// The last line.
    pub head: Head,
    /// Whether the last line is unfinished.
    pub is_unfinished: bool,
    /// In the order of the lines, at most 1000.
    pub problems: Vec<Problem>,
}

/// A sign that the log was changed or damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The line that the problem is about.
    pub seq: u64,
    /// Where it was found. For missing lines, the place of the next one, if there is one.
    pub place: Option<Place>,
    pub kind: ProblemKind,
}

/// A position in the files of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub path: Arc<Path>,
    /// The number of a line in the file, from 1.
    pub line: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// The next line has another hash of this one.
    Edited,
    /// Lines are missing, up to this one.
    Missing { through: u64 },
    /// The line is not where it was written.
    Moved,
    /// The line occurs again.
    Repeated,
    /// The text is not a line of an audit log.
    Unreadable,
    /// The log had this line, and now ends before it.
    CutOff,
    /// The log had another line with this number.
    Replaced,
}

impl Display for Problem {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            ProblemKind::Edited => "edited: the next line has another hash of it",
            ProblemKind::Missing { through } if through == self.seq => "missing",
            ProblemKind::Missing { through } => return write!(f, "missing, up to line {through}"),
            ProblemKind::Moved => "moved: it was written elsewhere in the log",
            ProblemKind::Repeated => "repeated",
            ProblemKind::Unreadable => "unreadable: not a line of an audit log",
            ProblemKind::CutOff => "missing: the log ends before the known head",
            ProblemKind::Replaced => "replaced: the known head has another hash of it",
        })
    }
}

/// Reads all lines, the oldest first. Returns the number of unreadable ones.
///
/// # Errors
/// If the directory or a file cannot be read.
pub fn read(dir: &Path, mut each: impl FnMut(Line)) -> io::Result<u64> {
    let mut unreadable = 0;
    read_raw(dir, |_, line| match line.and_then(Line::parse) {
        Some(line) => each(line),
        None => unreadable += u64::from(line.is_some()),
    })?;
    Ok(unreadable)
}

/// Passes each line and its place, and `None` for an unfinished line.
fn read_raw(dir: &Path, mut each: impl FnMut(Place, Option<&[u8]>)) -> io::Result<()> {
    for (_, path) in list(dir)? {
        let mut lines = match Lines::open(&path) {
            // The node has deleted it in the meantime, and says so in a later line.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            lines => lines?,
        };
        let mut place = Place { path: path.into(), line: 1 };
        while let Some(line) = lines.next_line()? {
            each(place.clone(), Some(line));
            place.line += 1;
        }
        if lines.has_rest {
            each(place, None);
        }
    }
    Ok(())
}

/// Checks a log. `known` are heads that were recorded elsewhere: the log must still have them.
///
/// Without a known head, nothing proves that the last line is unchanged, or that it was the last.
///
/// # Errors
/// If the directory or a file cannot be read.
pub fn verify(dir: &Path, known: &[Head]) -> io::Result<Report> {
    let mut verifier = Verifier { known, ..Verifier::default() };
    read_raw(dir, |place, line| verifier.add(place, line))?;
    Ok(verifier.finish())
}

#[derive(Default)]
struct Verifier<'a> {
    known: &'a [Head],
    lines: u64,
    /// The line with the highest number so far, and its place.
    last: Option<(Head, Place)>,
    /// Unreadable lines since then.
    unreadable: u64,
    unfinished: Option<Place>,
    /// Missing lines by their first one: the last one, and the place of the next line.
    gaps: BTreeMap<u64, (u64, Place)>,
    deleted_through: u64,
    problems: Vec<Problem>,
}

impl Verifier<'_> {
    fn add(&mut self, place: Place, line: Option<&[u8]>) {
        if let Some(place) = self.unfinished.take() {
            // Only the end of the whole log can be unfinished.
            self.report_unreadable(place);
        }
        let Some(text) = line else {
            self.unfinished = Some(place);
            return;
        };
        self.lines += 1;
        let Some(line) = Line::parse(text) else { return self.report_unreadable(place) };
        self.deleted_through = self.deleted_through.max(line.event.deleted_through.unwrap_or(0));
        let head = Head::of(line.seq, text);
        if self.known.iter().any(|known| known.seq == head.seq && *known != head) {
            self.report(head.seq, Some(place.clone()), ProblemKind::Replaced);
        }
        if let Some(seq) = self.check_order(&line, &place) {
            self.last = Some((Head { seq, ..head }, place));
            self.unreadable = 0;
        }
    }

    /// Compares a line with those before it. Returns its number if it is the last one so far.
    fn check_order(&mut self, line: &Line, place: &Place) -> Option<u64> {
        let (previous, previous_place) = match &self.last {
            Some((head, place)) => (*head, place.clone()),
            None => (Head::START, place.clone()),
        };
        let next = previous.seq.saturating_add(1);
        let follows = line.prev == *previous.hash.to_hex();
        if follows && line.seq != next {
            self.report(next, Some(place.clone()), ProblemKind::Edited);
            return Some(next);
        }
        if line.seq < next {
            let is_missing = self.fill_gap(line.seq);
            let kind = if is_missing { ProblemKind::Moved } else { ProblemKind::Repeated };
            self.report(line.seq, Some(place.clone()), kind);
            return None;
        }
        if line.seq == next {
            if !follows {
                let seq = previous.seq.max(1);
                self.report(seq, Some(previous_place), ProblemKind::Edited);
            }
        } else if line.seq - next != self.unreadable {
            self.gaps.insert(next, (line.seq - 1, place.clone()));
        }
        Some(line.seq)
    }

    /// Removes a line from the missing ones. Returns whether it was one.
    fn fill_gap(&mut self, seq: u64) -> bool {
        let gap = self.gaps.range(..=seq).next_back();
        let Some((first, (last, place))) = gap.filter(|(_, (last, _))| seq <= *last) else {
            return false;
        };
        let (first, last, place) = (*first, *last, place.clone());
        self.gaps.remove(&first);
        if first < seq {
            self.gaps.insert(first, (seq - 1, place.clone()));
        }
        if seq < last {
            self.gaps.insert(seq + 1, (last, place));
        }
        true
    }

    fn report_unreadable(&mut self, place: Place) {
        self.unreadable += 1;
        let last = self.last.as_ref().map_or(0, |(head, _)| head.seq);
        self.report(last.saturating_add(self.unreadable), Some(place), ProblemKind::Unreadable);
    }

    fn report(&mut self, seq: u64, place: Option<Place>, kind: ProblemKind) {
        let is_known =
            self.problems.last().is_some_and(|last| (last.seq, last.kind) == (seq, kind));
        if !is_known && self.problems.len() < PROBLEMS_MAX {
            self.problems.push(Problem { seq, place, kind });
        }
    }

    fn finish(mut self) -> Report {
        let head = self.last.as_ref().map_or(Head::START, |(head, _)| *head);
        let mut first_seq = 1;
        for (mut first, (through, place)) in std::mem::take(&mut self.gaps) {
            // Lines are deleted from the beginning of the log.
            if first == 1 {
                first_seq = through + 1;
                first = first.max(self.deleted_through.saturating_add(1));
            }
            if first <= through {
                self.report(first, Some(place), ProblemKind::Missing { through });
            }
        }
        for known in self.known.iter().filter(|known| head.seq < known.seq) {
            self.report(known.seq, None, ProblemKind::CutOff);
        }
        self.problems.sort_by_key(|problem| problem.seq);
        Report {
            lines: self.lines,
            first_seq,
            head,
            is_unfinished: self.unfinished.is_some(),
            problems: self.problems,
        }
    }
}
