//! `backup list`: the backups in a place, and the times that their changes can restore.

use std::{collections::BTreeMap, io::Write};

use indicatif::DecimalBytes;
use tombolo_archive::{Archive, Period, show};
use tombolo_backup::{Listing, Summary, Target, complete_backups};
use tombolo_text::Warning;

use crate::exit::Failure;
use crate::io::Io;
use crate::output::{Format, json_list, table_with_optional};

pub(super) async fn list(target: &Target, format: Format, io: &mut Io) -> Result<(), Failure> {
    let Listing { complete, mut unreadable } = complete_backups(target).await?;
    let periods = Archive::of(target, complete.clone()).await?.periods;
    print(&complete, &periods, format, io)?;
    io.out.flush()?;
    // By cluster and region, the last time that the periods so far can restore.
    let mut covered = BTreeMap::new();
    for period @ Period { summary, from, damage, .. } in &periods {
        let until = covered.entry((&summary.cluster_id, &summary.region)).or_insert(*from);
        // The follower may have stopped in the second in which it has completed a backup.
        if *until < *from && *from <= period.until(&[]) {
            let gap = format!(
                "region {} has a gap from {} to {}",
                summary.region,
                show(*until),
                show(*from)
            );
            writeln!(io.err, "{}", Warning::Finding.of(gap))?;
        }
        *until = period.until(&[]).max(*until);
        if let Some(damage) = damage {
            let text = format!("later changes after {} cannot be used: {damage}", period.backup);
            writeln!(io.err, "{}", Warning::Finding.of(text))?;
        }
    }
    let last = unreadable.pop();
    for (_, error) in unreadable {
        writeln!(io.err, "error: {}", Failure::from(error))?;
    }
    last.map_or(Ok(()), |(_, error)| Err(error.into()))
}

/// The first and the last time that a backup and its changes can restore.
fn restorable(periods: &[Period], backup: &str) -> Option<(u64, u64)> {
    let period = periods.iter().find(|period| period.backup == backup)?;
    Some((period.from, period.until(&[]))).filter(|(from, until)| from <= until)
}

pub(super) fn print(
    backups: &[(String, Summary)],
    periods: &[Period],
    format: Format,
    io: &mut Io,
) -> Result<(), Failure> {
    match format {
        Format::Json | Format::Jsonl => {
            let with_period = |backup: &(String, Summary)| {
                let mut row = row(backup);
                if let Some((from, until)) = restorable(periods, &backup.0) {
                    row["restorable"] =
                        serde_json::json!({"from": show(from), "until": show(until)});
                }
                row
            };
            json_list(&mut io.out, format, "backups", backups.iter().map(with_period))?;
        }
        Format::Table | Format::Raw => {
            let row = |(name, summary): &(String, Summary)| {
                let Summary {
                    mut region, complete_time, records, bytes, cluster_id, instance, ..
                } = summary.clone();
                if summary.from_survivors {
                    region += " (from survivors)";
                }
                let node = instance
                    .and_then(|instance| instance.nodes.into_iter().next())
                    .unwrap_or_default();
                let (size, partial) =
                    (DecimalBytes(bytes).to_string(), summary.partial_commits_of.join(","));
                [
                    name.clone(),
                    region,
                    complete_time,
                    records.to_string(),
                    size,
                    cluster_id,
                    node,
                    partial,
                    restorable(periods, name)
                        .map(|(_, until)| show(until - until % 1000))
                        .unwrap_or_default(),
                ]
            };
            let header = [
                "NAME",
                "REGION",
                "COMPLETE",
                "RECORDS",
                "SIZE",
                "CLUSTER",
                "NODE",
                "PARTIAL COMMITS OF",
                "RESTORABLE UNTIL",
            ];
            table_with_optional(
                &mut io.out,
                header,
                backups.iter().map(row),
                &["NODE", "PARTIAL COMMITS OF", "RESTORABLE UNTIL"],
            )?;
        }
    }
    Ok(())
}

/// A backup in JSON.
pub(super) fn row((name, summary): &(String, Summary)) -> serde_json::Value {
    let mut row =
        serde_json::to_value(Summary { history: None, ..summary.clone() }).unwrap_or_default();
    row["name"] = name.clone().into();
    row
}
