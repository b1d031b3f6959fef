//! Why a step of a background task has failed, and whether somebody must know.

use std::{error::Error, fmt::Display, io};

/// Longer texts are cut, since each node sends them to the others.
const TEXT_BYTES_MAX: usize = 500;

/// The failure of a step. An error type says with `From` which of its cases are expected.
#[derive(Clone, Debug)]
pub struct Failure {
    pub(crate) text: String,
    pub(crate) is_expected: bool,
}

impl Failure {
    /// A failure that becomes a problem if it lasts.
    pub fn new(text: impl Display) -> Self {
        let mut text = text.to_string();
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        Self { text, is_expected: false }
    }

    /// Like [`new`](Self::new), with the causes of an error.
    pub fn of(error: &dyn Error) -> Self {
        let mut text = error.to_string();
        for cause in std::iter::successors(error.source(), |&it| it.source()) {
            let cause = cause.to_string();
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        Self::new(text)
    }

    /// An expected failure never becomes a problem. It is a part of normal operation, such as a lost
    /// leadership, or has a cause that another problem reports, such as a partition.
    #[must_use]
    pub const fn expected_if(mut self, is_expected: bool) -> Self {
        self.is_expected = is_expected;
        self
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::of(&error)
    }
}
