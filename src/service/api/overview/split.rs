//! How far the regions have split their shards.

use tombolo_proto::v1 as pb;

/// The response to `GetSplit`.
pub(super) fn of_all_regions(regions: Vec<pb::RegionOverview>) -> pb::GetSplitResponse {
    let regions = Vec::from_iter(regions.into_iter().filter_map(of_region));
    let progress = || regions.iter().map(|it| it.progress.as_ref());
    let wanted_count = progress().flatten().map(|it| it.wanted_count).max().unwrap_or(0);
    let is_done = |it: &pb::SplitProgress| it.finished && it.wanted_count == wanted_count;
    let finished = progress().all(|it| it.is_some_and(is_done));
    pb::GetSplitResponse { wanted_count, finished, regions }
}

/// `None` if another region is fenced or removed.
fn of_region(overview: pb::RegionOverview) -> Option<pb::RegionSplit> {
    let pb::RegionOverview { region, report, report_outdated, report_error, .. } = overview;
    let region = region.filter(|it| {
        it.local || !matches!(it.membership(), pb::Membership::Fenced | pb::Membership::Removed)
    })?;
    let (progress, error) = match report.filter(|_| !report_outdated).map(|it| it.split) {
        Some(Some(progress)) => (Some(progress), String::new()),
        Some(None) => (None, "its release cannot split shards".to_owned()),
        None => (None, report_error),
    };
    Some(pb::RegionSplit { region: region.name, progress, error })
}
