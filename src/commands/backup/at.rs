//! `backup restore --at`: rebuilds a backup of that time, from which the restore then proceeds.

use std::{io::Write, path::Path, time::SystemTime};

use tombolo_archive::{Archive, Rebuilt, RestoreAt, millis, rebuild, show};
use tombolo_backup::{Backup, Identities, Target};
use tombolo_client::Client;
use tombolo_text::{Warning, printable};

use crate::connection::Connection;
use crate::exit::Failure;
use crate::io::Io;

/// The options of the command.
pub(super) struct At<'a> {
    pub(super) time: SystemTime,
    pub(super) without: &'a [String],
    /// With `--as`, the namespace that is restored.
    pub(super) namespace: Option<&'a str>,
    pub(super) identity: Option<&'a Path>,
    pub(super) connection: &'a Connection,
}

impl At<'_> {
    /// Uses the chains of the region that has made the backup `like`.
    pub(super) async fn rebuild(
        &self,
        client: &Client,
        target: &Target,
        like: &str,
        io: &mut Io,
    ) -> Result<Rebuilt, Failure> {
        if self.namespace.is_none()
            && client.admin().list_regions().await?.regions.iter().any(|region| !region.local)
        {
            let text = "this region has others, which would send it the later writes again: restore a time in a new \
                        cluster, or one namespace with --as";
            return Err(Failure::Usage(text.to_owned()));
        }
        let identities = self.identity.map(Identities::read).transpose()?;
        let (mut archive, (_, chosen)) =
            (Archive::open(target).await?, Backup::open(target, Some(like)).await?);
        archive.periods.retain(|period| period.summary.is_of_same_cluster(&chosen));
        let is_known = |name: &&String| {
            archive.periods.iter().any(|period| {
                period.horizons.contains_key(*name) && period.summary.region != **name
            })
        };
        if let Some(name) =
            self.without.iter().find(|name| !is_known(name)).filter(|_| !archive.periods.is_empty())
        {
            return Err(Failure::Usage(format!(
                "--without needs another active region than the one that was backed up, but `{name}` is none"
            )));
        }
        let (time, without, namespace) = (millis(self.time), self.without, self.namespace);
        let rebuilt = rebuild(
            &archive,
            &RestoreAt { time, without, namespace, identities: identities.as_ref() },
        )
        .await?;
        writeln!(
            io.err,
            "replayed the changes from backup {} up to {}",
            printable(&rebuilt.base),
            show(time)
        )?;
        let keys = self.connection.key_encoding;
        for (namespace, restored) in &rebuilt.torn {
            let restored = Vec::from_iter(restored.iter().map(|key| keys.show(key))).join(", ");
            let text = format!(
                "a commit in `{namespace}` has lost its other parts with a region; restored as it is: {restored}"
            );
            writeln!(io.err, "{}", Warning::KnownLoss.of(text))?;
        }
        Ok(rebuilt)
    }

    /// Grants name a namespace by its id, so the new one has none.
    pub(super) fn note_grants(
        &self,
        rebuilt: &Rebuilt,
        new: &str,
        io: &mut Io,
    ) -> Result<(), Failure> {
        for (role, grants) in &rebuilt.grants {
            let grants = grants.iter().map(|grant| {
                let text = format!(
                    "{}:{new}:{}",
                    grant.verb.name(),
                    self.connection.key_encoding.show(&grant.prefix)
                );
                text.strip_suffix(':')
                    .filter(|_| grant.prefix.is_empty())
                    .unwrap_or(&text)
                    .to_owned()
            });
            let text = format!(
                "role `{role}` had grants for the namespace; for `{new}`, they would be: {}",
                Vec::from_iter(grants).join(" ")
            );
            writeln!(io.err, "{}", printable(&text))?;
        }
        Ok(())
    }
}
