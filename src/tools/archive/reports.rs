//! What a region is told about its backups. No report has the credentials of a place.

use std::time::{Duration, SystemTime};

use tombolo_backup::{Summary, begun_at};
use tombolo_client::Client;
use tombolo_proto::v1::{self, record_backup_request::Report};

/// Limit on a report. The region may be the reason why a backup failed.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Of the name of a reader of the change log.
const READER_BYTES_MAX: usize = 128;

/// Returns the problem if the region has not recorded the report.
pub async fn send(client: &Client, report: Report) -> Option<String> {
    match tokio::time::timeout(TIMEOUT, client.admin().record_backup(report)).await {
        Ok(recorded) => {
            recorded.err().map(|error| format!("the region did not record the outcome: {error}"))
        }
        Err(_) => Some("the region did not record the outcome in time".to_owned()),
    }
}

pub(crate) fn continuous(place: &str, archived: SystemTime, restorable: SystemTime) -> Report {
    let (archive_time, restorable_time) = (Some(archived.into()), Some(restorable.into()));
    Report::Continuous(v1::ContinuousBackup {
        place: public_place(place),
        archive_time,
        restorable_time,
    })
}

pub fn complete(place: &str, name: &str, summary: &Summary) -> Report {
    Report::Complete(v1::CompleteBackup {
        name: name.to_owned(),
        place: public_place(place),
        begin_time: begun_at(name).map(Into::into),
        records: summary.records,
        bytes: summary.bytes,
    })
}

pub fn verified(place: &str, name: &str) -> Report {
    let (name, place) = (name.to_owned(), public_place(place));
    Report::Verified(v1::VerifiedBackup { name, place, verify_time: None })
}

pub fn failed(place: &str, problem: &str) -> Report {
    let problem = without_credentials(problem);
    Report::Failed(v1::FailedBackup { place: public_place(place), fail_time: None, problem })
}

/// The damage that a verification has reported for this backup, unless a later backup is complete.
pub(crate) async fn damage_of(client: &Client, backup: &str) -> Option<String> {
    let regions = tokio::time::timeout(TIMEOUT, client.admin().list_regions()).await.ok()?.ok()?;
    let failed = regions.regions.into_iter().find(|region| region.local)?.backups?.failed?;
    failed.problem.starts_with(&damage_prefix(backup)).then_some(failed.problem)
}

/// Reports that a verification has found damage in a follower's backup, or in the changes after it.
pub fn damaged(place: &str, backup: &str, problem: &str) -> Report {
    failed(place, &format!("{}{problem}", damage_prefix(backup)))
}

fn damage_prefix(backup: &str) -> String {
    format!("the verification of {backup} has failed: ")
}

/// The name under which the region keeps its change log for the follower of a place.
pub(crate) fn reader_name(place: &str) -> String {
    let place = public_place(place);
    let start = place.ceil_char_boundary(place.len().saturating_sub(READER_BYTES_MAX));
    place[start..].to_owned()
}

/// The place as others may see it: an absolute path, or a URL without credentials.
fn public_place(place: &str) -> String {
    if place.contains("://") {
        return without_credentials(place);
    }
    let path = std::path::absolute(place);
    path.map_or_else(|_| place.to_owned(), |path| path.display().to_string())
}

/// Removes users, passwords and queries from the URLs in a text.
fn without_credentials(text: &str) -> String {
    let mut parts = text.split("://");
    let mut public = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_end = |it: char| it.is_whitespace() || "\"'`<>()".contains(it);
        let (url, rest) = part.split_at(part.find(is_end).unwrap_or(part.len()));
        let url = url.split('?').next().unwrap_or_default();
        let (authority, path) = url.split_at(url.find('/').unwrap_or(url.len()));
        let host = authority.rsplit('@').next().unwrap_or_default();
        public.extend(["://", host, path, rest]);
    }
    public
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_have_no_credentials() {
        assert_eq!(public_place("s3://key:secret@bucket/a@b?token=x"), "s3://bucket/a@b");
        let text = "PUT `https://me:pass@host:9000/b/c?sig=1`: 403, see http://host";
        assert_eq!(without_credentials(text), "PUT `https://host:9000/b/c`: 403, see http://host");
        assert!(std::path::Path::new(&public_place("backups")).is_absolute());
    }
}
