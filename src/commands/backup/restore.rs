//! `backup restore`: asks for consent to the restore of a region, and says what it has done.

use std::io::Write;

use tombolo_archive::restore::{RegionRestore, is_incomplete};
use tombolo_text::printable;

use super::{restore_command::Deviations, verdict};
use crate::consent::{Consent, Harm};
use crate::exit::{Exit, Failure};
use crate::io::Io;

pub(super) async fn restore_region(
    restore: &RegionRestore<'_>,
    mut deviations: Deviations,
    consent: &Consent,
    io: &mut Io,
) -> Result<Exit, Failure> {
    let RegionRestore { summary, has_peers, ref plan, .. } = *restore;
    verdict::note_missing_namespaces(summary, io)?;
    verdict::note_partial_commits(summary, io)?;
    verdict::note_deleted(&restore.contents, io)?;
    let mut harms = Vec::from_iter(plan.losses.iter().map(|text| Harm::Loss.of(text)));
    harms.extend(verdict::lost_writes(summary).filter(|_| !has_peers));
    harms.extend(deviations.take_harms(None));
    consent.check(&harms, "restored", io)?;
    let has_changed = restore.run(&mut deviations.amendments).await?;
    let name = &restore.region;
    if has_changed {
        deviations.report(None, io)?;
    }
    for note in plan.notes.iter().filter(|_| has_changed) {
        writeln!(io.err, "{}", printable(note))?;
    }
    if !has_changed {
        writeln!(
            io.err,
            "nothing was restored: region {name} already has the writes of this backup, and keeps \
             all later ones; to return to the backup, start it with empty data directories"
        )?;
    }
    if has_peers {
        writeln!(
            io.err,
            "now run `tombolo ctl region recover {name} --wait` in another region: {name} then copies \
             what is newer there, and serves requests. If the backup has writes that the cluster has \
             given up, `tombolo ctl region review` in {name} lists them afterwards"
        )?;
    }
    // With peers, the region copies what the backup lacks.
    Ok(if !has_peers && is_incomplete(summary) { Exit::Other } else { Exit::Ok })
}
