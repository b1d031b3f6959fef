//! The gate for harm that a command's arguments do not name.
//!
//! A command works out its consequences before it changes anything, and passes them to [`Consent::check`]. A person at
//! a terminal is asked. Anywhere else, the command refuses with exit code 4, unless `--accept` names each kind of harm.
//! A consequence that cannot be worked out counts as harm. If only the server can work it out, the server refuses the
//! request, and [`Consent::call`] passes that refusal through the same gate.

use std::io::Write;

use clap::ValueEnum;
use tombolo_client::Error;
use tombolo_text::Warning;

use crate::ctl::confirm::{confirm, is_interactive};
use crate::exit::Failure;
use crate::io::Io;

/// The kinds of harm, as `--accept` names them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Harm {
    /// Data is lost, or can no longer be restored
    Loss,
    /// Stored values are replaced
    Overwrite,
    /// Data leaves its protection
    Exposure,
    /// Something becomes unavailable, or survives fewer failures
    Outage,
}

impl Harm {
    /// One consequence of this kind, as a clause such as "shard 1 would have no majority".
    pub(crate) fn of(self, text: impl Into<String>) -> Consequence {
        Consequence { harm: self, text: text.into() }
    }
}

/// What a command would do beyond what its arguments name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Consequence {
    pub(crate) harm: Harm,
    pub(crate) text: String,
}

/// The flag of a command that can do harm.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Consent {
    /// Go ahead despite harm of these kinds; otherwise the command asks on a terminal, and elsewhere exits with 4
    #[arg(long, value_name = "HARM", value_delimiter = ',')]
    accept: Vec<Harm>,
    #[arg(skip)]
    never_asks: bool,
}

impl Consent {
    /// Also accepts `harm` if `is_accepted`. This is for a command whose `--yes` accepts that harm.
    pub(crate) fn accepting(mut self, harm: Harm, is_accepted: bool) -> Self {
        self.accept.extend(is_accepted.then_some(harm));
        self
    }

    /// Whether `--accept` names this harm. This is for a command that meets the harm only while it runs.
    pub(crate) fn accepts(&self, harm: Harm) -> bool {
        self.accept.contains(&harm)
    }

    /// Refuses on a terminal, too, if `never_asks`.
    pub(crate) fn without_asking(self, never_asks: bool) -> Self {
        Self { never_asks, ..self }
    }

    /// Sends a request that the server refuses if it would do this harm, and sends it again if the user accepts the
    /// harm. The argument of `send` says whether the request may do the harm.
    pub(crate) async fn call<T, F: Future<Output = Result<T, Error>>>(
        &self,
        harm: Harm,
        done: &str,
        io: &mut Io,
        send: impl Fn(bool) -> F,
    ) -> Result<T, Failure> {
        let error = match send(false).await {
            Err(error) if error.reason() == Some("HARM_NOT_ACCEPTED") => error,
            result => return Ok(result?),
        };
        let text = error.detail().and_then(|detail| detail.metadata.get("consequence").cloned());
        self.check(&[harm.of(text.unwrap_or_else(|| error.to_string()))], done, io)?;
        Ok(send(true).await?)
    }

    /// Fails unless the user accepts all consequences. The failure says that nothing was `done`.
    pub(crate) fn check(
        &self,
        consequences: &[Consequence],
        done: &str,
        io: &mut Io,
    ) -> Result<(), Failure> {
        let (accepted, open): (Vec<_>, Vec<_>) =
            consequences.iter().partition(|consequence| self.accept.contains(&consequence.harm));
        if !open.is_empty() && (self.never_asks || !is_interactive(io)) {
            return Err(refusal(&open, done));
        }
        write!(io.err, "{}", warnings(&accepted))?;
        if open.is_empty() {
            return Ok(());
        }
        confirm(&format!("{}Type yes to continue", warnings(&open)), "yes", done, io)
    }
}

fn warnings(consequences: &[&Consequence]) -> String {
    let line = |consequence: &&Consequence| Warning::Accepted.of(&consequence.text) + "\n";
    consequences.iter().map(line).collect()
}

fn refusal(open: &[&Consequence], done: &str) -> Failure {
    let texts = Vec::from_iter(open.iter().map(|consequence| consequence.text.as_str()));
    let harms =
        std::collections::BTreeSet::from_iter(open.iter().map(|consequence| consequence.harm));
    let values = harms.iter().filter_map(ValueEnum::to_possible_value);
    let names = Vec::from_iter(values.map(|value| value.get_name().to_owned()));
    Failure::Unsafe(format!(
        "nothing was {done}: {}; to go ahead anyway, add --accept {}",
        texts.join("; "),
        names.join(",")
    ))
}
