//! `backup delete`: deletes a backup, and the changes that cannot be restored without it.

use std::io::Write;

use tombolo_backup::Chain;
use tombolo_text::printable;

use super::open_target;
use crate::connection::Connection;
use crate::consent::{Consent, Harm};
use crate::ctl::confirm::confirm_named;
use crate::exit::Failure;
use crate::io::Io;

/// Deletes a backup, with the changes that `backup follow` has added to it
///
/// It asks on a terminal. A script needs --accept loss if the backup has such changes.
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Example:
  tombolo backup delete /mnt/backups 2026-12-24T02-50-11Z")]
pub struct Delete {
    /// A directory, or a URL such as s3://bucket/folder
    #[arg(value_name = "PLACE")]
    place: String,
    /// The backup, by its name in `backup list`
    #[arg(value_name = "NAME")]
    name: String,
    /// Only show what would be deleted
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before the named backup is deleted
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    pub(super) connection: Connection,
}

impl Delete {
    pub(super) async fn run(&self, io: &mut Io) -> Result<(), Failure> {
        let target = &open_target(&self.place, io)?;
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
