//! `ctl conflict review`, and how the marks of reviews are shown.

use std::io::Write as _;

use serde::Serialize;
use tombolo_client::{Conflicts, proto as v1};

use super::{print_conflicts, show_timestamp};
use crate::connection::Connection;
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::label;

/// Marks conflicts as reviewed, and leaves their keys as they are
///
/// They are then missing in `list --unreviewed`, a few seconds later in the other regions as well.
/// `restore` and `resolve --conflict` mark a conflict, too.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  tombolo ctl conflict review 792a11d4fd76ae70f5b28eeb0b13d4a1
  tombolo ctl conflict list --unreviewed --limit 0 -o raw | xargs -r tombolo ctl conflict review")]
pub struct Review {
    /// The conflicts, by their ids in `ctl conflict list`
    #[arg(value_name = "ID", required = true)]
    pub ids: Vec<String>,
    /// Remove the mark instead
    #[arg(long)]
    pub reopen: bool,
    #[command(flatten)]
    pub connection: Connection,
}

/// Stops at the first failure, and prints the conflicts before it.
pub(super) async fn review(
    args: &Review,
    conflicts: &Conflicts,
    io: &mut Io,
) -> Result<Exit, Failure> {
    let (mut reviewed, mut result) = (Vec::new(), Ok(Exit::Ok));
    for id in &args.ids {
        let marked = match args.reopen {
            true => conflicts.reopen(id).await,
            false => conflicts.review(id).await,
        };
        match marked {
            Ok(conflict) => reviewed.push(conflict),
            Err(error) => {
                result = Err(error.into());
                break;
            }
        }
    }
    if !reviewed.is_empty() {
        let (format, keys) = (args.connection.format(io), args.connection.key_encoding);
        print_conflicts(&reviewed, format, keys, &mut io.out)?;
        io.out.flush()?;
    }
    result
}

/// The outcome of a review for a table; empty without one.
pub(super) fn outcome(conflict: &v1::Conflict) -> String {
    let outcome = conflict.review.as_ref().map(|review| review.outcome().as_str_name());
    label(outcome.unwrap_or_default(), "REVIEW_OUTCOME_")
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ReviewJson {
    outcome: &'static str,
    review_time: String,
}

impl ReviewJson {
    pub(crate) fn new(review: &v1::ConflictReview) -> Self {
        let review_time = show_timestamp(review.review_time);
        Self { outcome: review.outcome().as_str_name(), review_time }
    }
}
