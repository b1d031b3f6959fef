//! The goals for Tombolo against itself, and a table of how far results meet them.

use crate::quantity::ABSENT;
use crate::report;
use crate::run::Target;
use crate::statistics::median;

/// Of the successful puts under overload, against the highest rate.
pub(crate) const OVERLOADED_RATES: [(Target, Goal); 2] =
    [(Target::Tombolo, Goal::AtLeast(0.5)), (Target::Library, Goal::AtLeast(0.8))];
pub(crate) const RECOVERY_SECONDS: Goal = Goal::AtMost(2.0);
/// Of the CPU time with many namespaces, against few.
pub(crate) const TENANTS: Goal = Goal::AtMost(2.0);
/// Of the p99 during a split or a move, against before.
pub(crate) const RESHAPING: Goal = Goal::AtMost(2.0);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    fn is_met(self, value: f64) -> bool {
        match self {
            Self::AtLeast(least) => least <= value,
            Self::AtMost(most) => value <= most,
        }
    }

    fn text(self) -> String {
        match self {
            Self::AtLeast(least) => format!("≥ {least}"),
            Self::AtMost(most) => format!("≤ {most}"),
        }
    }
}

/// A row of a table of goals.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Figure {
    name: String,
    /// One for each round.
    values: Vec<f64>,
    goal: Option<Goal>,
}

impl Figure {
    pub(crate) fn new(name: &str, values: impl Into<Vec<f64>>, goal: Option<Goal>) -> Self {
        Self { name: name.to_owned(), values: values.into(), goal }
    }

    /// Of three rounds, the median meets a goal exactly if two rounds do.
    fn row(&self) -> [String; 5] {
        let median = median(self.values.iter().copied());
        let rounds = Vec::from_iter(self.values.iter().map(|&it| report::number(it)));
        let is_met = self.goal.zip(median).map(|(goal, median)| goal.is_met(median));
        [
            self.name.clone(),
            median.map_or_else(|| ABSENT.to_owned(), report::number),
            if rounds.len() > 1 { rounds.join(", ") } else { String::new() },
            self.goal.map(Goal::text).unwrap_or_default(),
            is_met.map_or("", |it| if it { "yes" } else { "no" }).to_owned(),
        ]
    }
}

/// Empty if there are no figures.
pub(crate) fn table(figures: &[Figure]) -> String {
    if figures.is_empty() {
        return String::new();
    }
    report::table(
        ["against itself", "median", "rounds", "goal", "met"],
        figures.iter().map(Figure::row),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::cells;

    #[test]
    fn a_goal_must_be_met_in_two_rounds_of_three() {
        let text = table(&[
            Figure::new("short tail", [0.7, 9.0, 0.5], Some(Goal::AtMost(0.7))),
            Figure::new("long tail", [0.71, 9.0, 0.5], Some(Goal::AtMost(0.7))),
            Figure::new("high rate", [3.0], Some(Goal::AtLeast(2.0))),
            Figure::new("low rate", [1.5], Some(Goal::AtLeast(2.0))),
        ]);

        assert_eq!(cells(&text, "short tail"), ["0.70", "0.70, 9.00, 0.50", "≤ 0.7", "yes"]);
        assert_eq!(cells(&text, "long tail")[3], "no");
        assert_eq!(cells(&text, "high rate"), ["3.00", "", "≥ 2", "yes"]);
        assert_eq!(cells(&text, "low rate"), ["1.50", "", "≥ 2", "no"]);
    }
}
