//! `backup restore --at`: the time, and what the user learns about its replay.

use std::{io::Write, time::SystemTime};

use tombolo_archive::{Rebuilt, show};
use tombolo_text::{Warning, printable};

use crate::connection::Connection;
use crate::exit::Failure;
use crate::io::Io;

/// The value of `--at`.
#[derive(Clone, Copy, Debug)]
pub(super) enum RestoreTime {
    Latest,
    At(SystemTime),
}

impl RestoreTime {
    /// Also takes a time as the name of a backup spells it.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        match (text, tombolo_backup::begun_at(text)) {
            ("latest", _) => Ok(Self::Latest),
            (_, Some(time)) => Ok(Self::At(time)),
            (_, None) => crate::since::parse_moment(text).map(Self::At),
        }
    }
}

pub(super) fn note_replay(
    rebuilt: &Rebuilt,
    time: u64,
    connection: &Connection,
    io: &mut Io,
) -> Result<(), Failure> {
    let base = printable(&rebuilt.base);
    writeln!(io.err, "replayed the changes from backup {base} up to {}", show(time))?;
    let keys = connection.key_encoding;
    for (namespace, restored) in &rebuilt.torn {
        let restored = Vec::from_iter(restored.iter().map(|key| keys.show(key))).join(", ");
        let text = format!(
            "a commit in `{namespace}` has lost its other parts with a region; restored as it is: {restored}"
        );
        writeln!(io.err, "{}", Warning::KnownLoss.of(text))?;
    }
    Ok(())
}

/// Grants name a namespace by its id, so the new one has none.
pub(super) fn note_grants(
    rebuilt: &Rebuilt,
    new: &str,
    connection: &Connection,
    io: &mut Io,
) -> Result<(), Failure> {
    for (role, grants) in &rebuilt.grants {
        let grants = grants.iter().map(|grant| {
            let prefix = connection.key_encoding.show(&grant.prefix);
            let text = format!("{}:{new}:{prefix}", grant.verb.name());
            text.strip_suffix(':').filter(|_| grant.prefix.is_empty()).unwrap_or(&text).to_owned()
        });
        let text = format!(
            "role `{role}` had grants for the namespace; for `{new}`, they would be: {}",
            Vec::from_iter(grants).join(" ")
        );
        writeln!(io.err, "{}", printable(&text))?;
    }
    Ok(())
}
