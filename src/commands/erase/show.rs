//! The output of `erase`.

use std::io::{self, Write};

use serde_json::{Value, json};
use tombolo_client::{
    Erasure, Erasures,
    proto::{ErasureKind, ErasureState, GetErasureResponse, RegionErasure},
};
use tombolo_text::printable;

use crate::{
    io::Io,
    output::{Format, json, json_list, show_instant, show_timestamp, table},
};

const fn state_name(state: ErasureState) -> &'static str {
    match state {
        ErasureState::Unspecified | ErasureState::Running => "running",
        ErasureState::Cleared => "cleared",
        ErasureState::Finished => "finished",
        ErasureState::Excluded => "excluded",
    }
}

fn marked(state: &str, written_again: bool) -> String {
    if written_again { format!("{state}, written again") } else { state.to_owned() }
}

const fn kind_name(kind: ErasureKind) -> &'static str {
    match kind {
        ErasureKind::Unspecified => "unknown",
        ErasureKind::Key => "key",
        ErasureKind::Prefix => "prefix",
        ErasureKind::Expired => "expired",
    }
}

/// A line that changes whenever a region takes a step.
pub(super) fn progress(region: &RegionErasure) -> String {
    let (name, waits) = (&region.region, region.waits_for.join("; "));
    match region.state() {
        ErasureState::Finished => format!("{name} has finished"),
        ErasureState::Excluded if !waits.is_empty() => {
            format!("{name} is fenced, keeps the values, and waits for {waits}")
        }
        ErasureState::Excluded => format!("{name} is fenced or removed, and may keep the values"),
        ErasureState::Cleared => {
            format!("{name} has removed the values that it had, and waits for {waits}")
        }
        ErasureState::Unspecified | ErasureState::Running => format!("{name} waits for {waits}"),
    }
}

/// Which backups of a region may have the values.
fn backups(region: &RegionErasure) -> String {
    let name = &region.region;
    let which = match region.clean_backups_time {
        Some(time) => format!("backups of {name} that began before {}", show_timestamp(Some(time))),
        None => format!("all backups of {name}"),
    };
    let last = match &region.last_backup {
        None => "it has reported none".to_owned(),
        Some(last) if last.may_have_values => {
            format!("the last is {} in {}", last.name, last.place)
        }
        Some(last) => format!("they are older than {} in {}", last.name, last.place),
    };
    format!("{which} may have the values; {last}")
}

pub(super) fn status(status: &GetErasureResponse, format: Format, io: &mut Io) -> io::Result<()> {
    let erasure = status.erasure.clone().unwrap_or_default();
    if format.is_json() {
        let object = json!({
            "id": erasure.id,
            "kind": kind_name(erasure.kind()),
            "eraseTime": show_timestamp(erasure.erase_time),
            "finished": erasure.finished,
            "writtenAgain": erasure.written_again,
            "regions": Vec::from_iter(status.regions.iter().map(region_json)),
            "notConfirmed": status.not_confirmed,
        });
        return json(&mut io.out, format, &object);
    }
    let row = |it: &RegionErasure| {
        let waits = if it.waits_for.is_empty() { "-".to_owned() } else { it.waits_for.join("; ") };
        [
            erasure.id.clone(),
            it.region.clone(),
            marked(state_name(it.state()), it.written_again),
            waits,
        ]
    };
    table(
        &mut io.out,
        ["ERASURE", "REGION", "STATE", "WAITS FOR"],
        status.regions.iter().map(row),
    )?;
    for region in &status.regions {
        writeln!(io.out, "{}", printable(&backups(region)))?;
    }
    writeln!(io.out, "not reached: {}", printable(&status.not_confirmed.join("; ")))
}

fn region_json(region: &RegionErasure) -> Value {
    let last_backup = region.last_backup.as_ref().map(|backup| {
        json!({
            "name": backup.name,
            "place": backup.place,
            "beginTime": show_timestamp(backup.begin_time),
            "mayHaveValues": backup.may_have_values,
        })
    });
    json!({
        "region": region.region,
        "state": state_name(region.state()),
        "waitsFor": region.waits_for,
        "writtenAgain": region.written_again,
        "cleanBackupsTime": region.clean_backups_time.map(|time| show_timestamp(Some(time))),
        "lastBackup": last_backup,
    })
}

pub(super) fn list(erasures: &Erasures, format: Format, out: &mut dyn Write) -> io::Result<()> {
    let erasures = erasures.list().iter();
    if format.is_json() {
        let object = |it: &Erasure| {
            let (kind, time) = (kind_name(it.kind), show_instant(it.time));
            json!({ "id": it.id, "kind": kind, "eraseTime": time, "finished": it.finished, "writtenAgain": it.written_again })
        };
        return json_list(out, format, "erasures", erasures.map(object));
    }
    let row = |it: &Erasure| {
        let state = if it.finished { "finished" } else { "running" };
        [
            it.id.clone(),
            kind_name(it.kind).to_owned(),
            show_instant(it.time),
            marked(state, it.written_again),
        ]
    };
    table(out, ["ERASURE", "KIND", "TIME", "STATE"], erasures.map(row))
}
