//! `backup delete`: deletes a backup, and the changes that cannot be restored without it.

use std::io::Write;

use tombolo_backup::{Chain, Target};
use tombolo_text::printable;

use crate::consent::{Consent, Harm};
use crate::ctl::confirm::confirm_named;
use crate::exit::Failure;
use crate::io::Io;

/// The options of the command.
pub(super) struct Delete<'a> {
    pub(super) name: &'a str,
    pub(super) dry_run: bool,
    pub(super) yes: bool,
    pub(super) consent: &'a Consent,
}

impl Delete<'_> {
    pub(super) async fn run(&self, target: &Target, io: &mut Io) -> Result<(), Failure> {
        // A shell completes the name of a folder with a slash.
        let name = self.name.trim_end_matches('/');
        let folders = Chain::folders_of(target, name).await?;
        if self.dry_run {
            for folder in &folders {
                writeln!(io.out, "would delete {}", describe(folder))?;
            }
            return Ok(());
        }
        let others = folders.iter().filter(|&folder| folder != name);
        let harms = Vec::from_iter(
            others.map(|folder| Harm::Loss.of(format!("this also deletes {}", describe(folder)))),
        );
        self.consent.check(&harms, "deleted", io)?;
        let is_confirmed = self.yes || !harms.is_empty();
        confirm_named(&format!("deletes {}", describe(name)), is_confirmed, "deleted", io)?;
        Ok(Chain::delete_folders(target, &folders).await?)
    }
}

fn describe(folder: &str) -> String {
    let name = printable(folder);
    match Chain::is_name(folder) {
        true => format!("the continuous backup {name}, whose times can then no longer be restored"),
        false => format!("the backup {name}"),
    }
}
