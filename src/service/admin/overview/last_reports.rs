//! Keeps the last report of every other region, so that there is one when the region is lost.
//!
//! Each node fetches the reports although nobody asks, and stores them in a file. After its start, it also
//! takes those that the other nodes and regions have, because it may be new or have been down.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use prost::Message as _;
use tokio::time::Instant;
use tombolo_core::RegionId;
use tombolo_edge::convert::to_millis;
use tombolo_encryption::{SmallFile, SmallFiles};
use tombolo_proto::internal::v1 as internal;
use tombolo_shard::catalog::Region;

use super::{Overview, RESPONSE_TIME, assemble::REPORT_LIFETIME, exchange::Contact};

const FILE: SmallFile = SmallFile::LastReports;
/// The time between two fetches doubles from the first value to the second.
const INTERVALS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(10)];
/// The same while nothing is written, and no region has a problem.
const IDLE_INTERVAL: Duration = Duration::from_secs(120);
/// The file is also written whenever a region begins or ceases to answer.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

impl Overview {
    pub(super) async fn keep_last_reports(self: Arc<Self>, files: SmallFiles) {
        let (mut interval, mut saved) = (INTERVALS[0], (BTreeMap::new(), Instant::now()));
        // What this node had applied when it last found all regions without problems, and when that was.
        let mut idle: Option<(u64, Instant)> = None;
        let mut worker = self.tasks.node.worker("last reports").after(interval);
        while let Some(mut pass) = worker.next_pass().await {
            interval = INTERVALS[1].min(interval * 2);
            pass.pause_for(interval);
            let applied: u64 = self
                .gateway
                .shards()
                .local_replicas()
                .filter_map(|shard| shard.group().metrics().applied)
                .sum();
            if interval == INTERVALS[1]
                && idle
                    .is_some_and(|(before, at)| before == applied && at.elapsed() < IDLE_INTERVAL)
            {
                continue;
            }
            self.fetch_regions(false, true, Instant::now() + RESPONSE_TIME).await;
            let is_fine = |region: &Region| self.peer(region.id).is_fine();
            let all_are_fine = self.gateway.topology().peers().iter().all(is_fine);
            idle = all_are_fine.then(|| (applied, Instant::now()));
            let reports = self.last_reports();
            let answers = |id| Some(self.peer(region_id(id)?).contact() == Some(Contact::Answered));
            let contacts =
                BTreeMap::from_iter(reports.iter().map(|it| (it.region, answers(it.region))));
            if reports.is_empty() || (contacts == saved.0 && saved.1.elapsed() < SAVE_INTERVAL) {
                continue;
            }
            let stored = internal::LastReports { saved_ms: to_millis(SystemTime::now()), reports };
            let (files, content) = (files.clone(), stored.encode_to_vec());
            let write = move || files.write(FILE, &content);
            let written =
                tombolo_tasks::try_blocking(write).await.map_err(io::Error::other).flatten();
            if pass.check("store the last reports of the other regions", written).is_some() {
                saved = (contacts, Instant::now());
            }
        }
    }

    /// Reads the file. Nothing depends on it, so a damaged one is ignored.
    pub(super) fn load_last_reports(&self, files: &SmallFiles) {
        let decode = |it: Vec<u8>| internal::LastReports::decode(&*it).map_err(io::Error::other);
        match files.read(FILE).and_then(decode) {
            Ok(stored) => {
                let age_ms = to_millis(SystemTime::now()).saturating_sub(stored.saved_ms);
                // Even if the clock has gone back, they are not current.
                self.remember(stored.reports, Duration::from_millis(age_ms).max(REPORT_LIFETIME));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tombolo_log::warn!(%error, file = %files.path(FILE).display(), "ignoring the last reports")
            }
        }
    }

    pub(super) fn last_reports(&self) -> Vec<internal::LastReport> {
        let of_region = |id: RegionId| {
            Some(internal::LastReport { region: id.0.into(), summary: Some(self.peer(id).last()?) })
        };
        self.gateway.topology().others().iter().filter_map(|it| of_region(it.id)).collect()
    }

    /// Takes those of the reports that are newer than this node's. They have aged by `delay` on their way.
    pub(super) fn remember(&self, reports: Vec<internal::LastReport>, delay: Duration) {
        let Some(sent_at) = Instant::now().checked_sub(delay) else { return };
        for report in reports {
            if let Some((region, summary)) = region_id(report.region).zip(report.summary) {
                self.peer(region).remember(summary, sent_at);
            }
        }
    }
}

fn region_id(number: u32) -> Option<RegionId> {
    number.try_into().ok().map(RegionId)
}
