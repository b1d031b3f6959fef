//! The rule for a split of the shards.

use tombolo_proto::v1::{Problem, SplitProgress};

use crate::{code::Code, rules, show::show_seconds};

/// Longer than the restart of a node. The alert `TomboloSplitStalled` has the same limit.
const IDLE_SECONDS_MAX: f64 = 600.0;

/// The problem of a region whose split does not advance. It has no `since_time`.
pub fn stalled_split(progress: &SplitProgress, region: &str) -> Option<Problem> {
    let SplitProgress { shard_count, wanted_count, finished, shards, idle_seconds, .. } = progress;
    if *finished || *idle_seconds < IDLE_SECONDS_MAX {
        return None;
    }
    let waiting = shards.iter().find(|it| !it.waits_for.is_empty());
    let text = format!(
        "the split of region {region} has been at {shard_count} of {wanted_count} shards without \
         progress for {}{}; see `tombolo ctl shards list`",
        show_seconds(*idle_seconds),
        waiting.map(|it| format!(": {}", it.waits_for)).unwrap_or_default()
    );
    let problem = Code::SplitStalled.problem(rules::region(region), text);
    Some(Problem { reporter_region: region.to_owned(), ..problem })
}

#[cfg(test)]
mod tests {
    use tombolo_proto::v1;

    use super::*;
    use crate::Facts;

    #[test]
    fn a_split_is_stalled_after_ten_idle_minutes_and_names_what_it_waits_for() {
        let text = |idle_seconds, finished| {
            let shard =
                |it: &str| v1::ShardSplit { waits_for: it.to_owned(), ..Default::default() };
            let progress = SplitProgress {
                shard_count: 9,
                wanted_count: 12,
                shards: ["", "region eu has not prepared shard 7"].map(shard).into(),
                idle_seconds,
                finished,
                ..Default::default()
            };
            stalled_split(&progress, "us").map(|it| it.text)
        };
        assert_eq!([text(599.0, false), text(600.0, true)], [None, None]);
        let expected = "the split of region us has been at 9 of 12 shards without progress for 10m: \
                        region eu has not prepared shard 7; see `tombolo ctl shards list`";
        assert_eq!(text(600.0, false).unwrap(), expected);
    }

    #[test]
    fn a_shard_without_a_leader_is_no_problem_while_it_starts() {
        for (starting, problems) in [(true, 0), (false, 1)] {
            let shards = [v1::Shard { starting, voters: vec![1], ..Default::default() }];
            assert_eq!(Facts { shards: &shards, ..Default::default() }.problems().len(), problems);
        }
    }
}
