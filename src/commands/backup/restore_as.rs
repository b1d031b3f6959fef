//! `backup restore --as`: writes the values of one namespace of a backup to another namespace.

mod target;

use std::io::Write;

use tombolo_archive::restore::{NamespaceWriter, Written, missing_text};
use tombolo_backup::{Backup, Contents, Summary, Target, shard_order};
use tombolo_client::{Client, Code};
use tombolo_core::erasure::ErasureSet;
use tombolo_health::show::counted;

use self::target::TargetNamespace;
use super::{restore_command::Deviations, verdict};
use crate::consent::{Consent, Harm};
use crate::exit::Failure;
use crate::io::Io;

/// The options of the command.
#[derive(Clone, Copy)]
pub(super) struct RestoreAs<'a> {
    pub(super) place: &'a Target,
    /// The namespace in the backup.
    pub(super) name: &'a str,
    pub(super) new: &'a str,
    /// The region to which the command is connected.
    pub(super) region: &'a str,
    /// Whether the backup is of that region's cluster.
    pub(super) is_own: bool,
    pub(super) may_list_erasures: bool,
    pub(super) rehome: bool,
    pub(super) consent: &'a Consent,
}

/// Writes the values of a namespace to another one.
pub(super) async fn restore_namespace(
    client: &Client,
    backup: &Backup<'_>,
    summary: &Summary,
    mut deviations: Deviations,
    options: &RestoreAs<'_>,
    io: &mut Io,
) -> Result<(), Failure> {
    let (RestoreAs { name, new, .. }, mut contents) = (*options, Contents::default());
    writeln!(io.err, "checking the backup")?;
    for shard in shard_order(&summary.shard_map()) {
        let visit = |mut message| deviations.amendments.apply(&mut message);
        contents.read_shard(backup, &backup.complete_shard(shard).await?, visit).await?;
    }
    let missing = missing_text(summary, name);
    let Some(source) = contents.named(name) else {
        let absent = || {
            format!(
                "the backup has no data of namespace `{name}`; if it was deleted, restore an earlier time with --at, or \
                 name an earlier backup"
            )
        };
        return Err(Failure::Absent(missing.unwrap_or_else(absent)));
    };
    let missing = missing
        .or_else(|| contents.is_partial(source).then(|| verdict::deleted_text(&contents, source)));
    let mut harms = Vec::from_iter(verdict::lost_writes(summary));
    harms.extend(deviations.take_harms(Some(source.id)));
    if let Some(text) = &missing {
        harms.push(Harm::Loss.of(text));
    } else if contents.deleted().any(|deleted| deleted.id == source.id) {
        writeln!(io.err, "this is the `{name}` that was deleted while the backup was made")?;
    }
    verdict::note_partial_commits(summary, io)?;
    let definition = contents.definition(source).map_err(Failure::Other)?;
    let target =
        Box::pin(TargetNamespace::prepare(client, options, source, definition, harms, io)).await?;
    if options.may_list_erasures {
        deviations.amendments.add_erasures(
            source.id,
            erasures_of(client, options, source.id).await?,
            options.is_own,
        );
    }
    Box::pin(deviations.amendments.read_heard(backup, summary)).await?;
    let writer =
        NamespaceWriter::connect(client, options.place, new, target.rule, target.may_read).await?;
    let Written { restored, failed, inexact } =
        writer.write(backup, summary, source.id, &mut deviations.amendments).await?;
    writeln!(io.err, "restored {} of `{name}` in `{new}`", counted(restored, "key"))?;
    deviations.report(Some(source.id), io)?;
    Box::pin(target.finish(client, io)).await?;
    if let Some(text) = missing {
        return Err(Failure::Other(format!("only some shards were restored: {text}")));
    }
    if failed > 0 {
        let text = match failed {
            1 => "1 key, which is named above, is missing or incomplete".to_owned(),
            _ => format!("{failed} keys, which are named above, are missing or incomplete"),
        };
        return Err(Failure::Other(text));
    }
    if inexact {
        return Err(Failure::Other(
            "the keys that are named above were not restored exactly".to_owned(),
        ));
    }
    Ok(())
}

/// What the cluster has erased from the namespace with this id, which may be deleted, and from those with its old and its new name.
async fn erasures_of(
    client: &Client,
    options: &RestoreAs<'_>,
    id: u32,
) -> Result<Vec<ErasureSet>, Failure> {
    let (by_id, mut all) = (options.is_own.then(|| format!("#{id}")), Vec::new());
    for name in by_id.as_deref().into_iter().chain([options.name, options.new]) {
        match client.admin().erasures(name).await {
            Err(error) if error.code() == Code::NotFound => {}
            erasures => all.push(erasures?.into_set()),
        }
    }
    Ok(all)
}
