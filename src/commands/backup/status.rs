//! The last backups of each region, as the commands show them.
//!
//! Not here: the reports (`tombolo_archive::reports`), and where regions store them (`tombolo_core::catalog`).

use std::io::Write;

use indicatif::DecimalBytes;
use prost_types::Timestamp;
use serde::Serialize;
use tombolo_archive::reports::send;
use tombolo_client::{
    Client,
    proto::{self as v1, record_backup_request::Report},
};
use tombolo_health::show::show_age;
use tombolo_text::printable;

use crate::io::Io;
use crate::output::{Format, MessageJson, json_list, show_timestamp, table_with_optional};

/// Reports the outcome of a backup. If the region does not record it, the command prints the reason
/// and does not fail.
pub(super) async fn report(client: &Client, report: Report, io: &mut Io) -> std::io::Result<()> {
    send(client, report).await.map_or(Ok(()), |problem| writeln!(io.err, "{}", printable(&problem)))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RegionBackupsJson {
    region: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    complete: Option<CompleteJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    verified: Option<MessageJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failed: Option<MessageJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    continuous: Option<MessageJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CompleteJson {
    name: String,
    place: String,
    begin_time: String,
    records: u64,
    bytes: u64,
}

impl From<&v1::Region> for RegionBackupsJson {
    fn from(region: &v1::Region) -> Self {
        let v1::RegionBackups { complete, verified, failed, continuous } =
            region.backups.clone().unwrap_or_default();
        Self {
            region: region.name.clone(),
            complete: complete.map(|it| CompleteJson {
                name: it.name,
                place: it.place,
                begin_time: show_timestamp(it.begin_time),
                records: it.records,
                bytes: it.bytes,
            }),
            verified: verified.as_ref().map(MessageJson::coarse),
            failed: failed.as_ref().map(MessageJson::coarse),
            continuous: continuous.as_ref().map(MessageJson::coarse),
        }
    }
}

/// Prints one row per region.
pub(super) fn print(
    regions: &[v1::Region],
    format: Format,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    if format.is_json() {
        return json_list(out, format, "regions", regions.iter().map(RegionBackupsJson::from));
    }
    let row = |region: &v1::Region| {
        let v1::RegionBackups { complete, verified, failed, continuous } =
            region.backups.clone().unwrap_or_default();
        let age = complete.as_ref().map_or("none".to_owned(), |it| show_age(it.begin_time));
        let last = complete.unwrap_or_default();
        let size = DecimalBytes(last.bytes).to_string();
        let verified = verified.map_or("never".to_owned(), |it| show_age(it.verify_time));
        let failure = failed.map(|it| format!("{}: {}", show_age(it.fail_time), it.problem));
        let followed = continuous.map(|it| show_age(it.restorable_time)).unwrap_or_default();
        let (region, failure) = (region.name.clone(), failure.unwrap_or_default());
        [region, age, last.records.to_string(), size, last.place, verified, failure, followed]
    };
    let header = [
        "REGION",
        "LAST BACKUP",
        "RECORDS",
        "SIZE",
        "PLACE",
        "VERIFIED",
        "FAILED",
        "RESTORABLE UNTIL",
    ];
    table_with_optional(out, header, regions.iter().map(row), &["RESTORABLE UNTIL"])
}

/// The newest backup of all regions, in a few words.
pub(crate) fn summarize(regions: &[v1::Region]) -> String {
    let seconds = |time: &Option<Timestamp>| time.map_or(0, |time| time.seconds);
    let backups = || regions.iter().filter_map(|it| Some((it, it.backups.as_ref()?)));
    let complete = backups().filter_map(|(region, it)| Some((region, it.complete.as_ref()?)));
    let Some((region, last)) = complete.max_by_key(|(_, it)| seconds(&it.begin_time)) else {
        return "no backup".to_owned();
    };
    let verified = backups().filter_map(|(_, it)| Some(it.verified.as_ref()?.verify_time));
    let verified = match verified.max_by_key(seconds) {
        Some(time) => format!("verified {}", show_age(time)),
        None => "never verified".to_owned(),
    };
    let of = if region.local { String::new() } else { format!(" of region {}", region.name) };
    let (age, size) = (show_age(last.begin_time), DecimalBytes(last.bytes));
    format!("last backup{of} {age}, {size}, {verified}")
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    /// The warnings of `ctl status`.
    fn failures(regions: &[v1::Region]) -> impl Iterator<Item = String> {
        let facts = tombolo_health::Facts { regions, ..Default::default() };
        facts.problems().into_iter().filter(tombolo_health::is_warning).map(|it| it.text)
    }

    fn ago(seconds: u64) -> Option<Timestamp> {
        Some((SystemTime::now() - Duration::from_secs(seconds)).into())
    }

    fn region(name: &str, begun: u64, verified: Option<u64>) -> v1::Region {
        let complete = v1::CompleteBackup {
            place: "/mnt/backups".to_owned(),
            begin_time: ago(begun),
            records: 1_000,
            bytes: 7_300_000_000,
            ..Default::default()
        };
        let verified = verified
            .map(|seconds| v1::VerifiedBackup { verify_time: ago(seconds), ..Default::default() });
        let backups =
            v1::RegionBackups { complete: Some(complete), verified, ..Default::default() };
        let (name, local) = (name.to_owned(), name == "us");
        v1::Region { name, local, backups: Some(backups), ..Default::default() }
    }

    #[test]
    fn the_newest_backup_of_all_regions_counts() {
        let none = v1::Region { name: "ap".to_owned(), ..Default::default() };
        assert_eq!(summarize(std::slice::from_ref(&none)), "no backup");
        let us = region("us", 2 * 3_600, None);
        let text = "last backup 2 h ago, 7.30 GB, never verified";
        assert_eq!(summarize(&[none.clone(), us.clone()]), text);
        let eu = region("eu", 90, Some(3 * 86_400));
        let text = "last backup of region eu 1 min ago, 7.30 GB, verified 3 days ago";
        assert_eq!(summarize(&[none, us, eu]), text);
    }

    #[test]
    fn a_failed_attempt_is_shown_beside_the_last_backup() {
        let mut us = region("us", 47 * 3_600, Some(330));
        let problem = "PUT 403 AccessDenied".to_owned();
        let failed = v1::FailedBackup { fail_time: ago(700), problem, ..Default::default() };
        us.backups.as_mut().unwrap().failed = Some(failed);
        let regions = [us];
        let failures: Vec<_> = failures(&regions).collect();
        assert_eq!(failures, ["the backup of region us failed 11 min ago: PUT 403 AccessDenied"]);
        let mut out = Vec::new();
        print(&regions, Format::Table, &mut out).unwrap();
        insta::assert_snapshot!(String::from_utf8(out).unwrap(), @"
        REGION  LAST BACKUP  RECORDS  SIZE     PLACE         VERIFIED   FAILED
        us      47 h ago     1000     7.30 GB  /mnt/backups  5 min ago  11 min ago: PUT 403 AccessDenied
        ");
    }

    #[test]
    fn reported_texts_cannot_act_on_the_terminal() {
        let mut regions = [region("us", 0, None)];
        let (backups, text) = (regions[0].backups.as_mut().unwrap(), "a\x1b[2J\nb");
        backups.complete.as_mut().unwrap().place = text.to_owned();
        backups.failed = Some(v1::FailedBackup { problem: text.to_owned(), ..Default::default() });
        let mut out = Vec::new();
        print(&regions, Format::Table, &mut out).unwrap();
        let shown = String::from_utf8(out).unwrap() + &failures(&regions).collect::<String>();
        assert_eq!(shown.matches(r"a\x1b[2J\nb").count(), 3, "{shown}");
    }
}
