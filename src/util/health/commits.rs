//! The rule for commits over several shards.

use std::collections::{BTreeMap, BTreeSet};

use tombolo_proto::v1::{Problem, ProblemSubject};

use crate::{
    code::Code,
    rules,
    show::{list, show_seconds},
};

/// One problem for each shard that commits wait for. None has a `since_time`.
///
/// A row has the shard with the locked keys, the shard that decides, and the seconds that it has waited.
pub fn stuck_commits(
    rows: impl IntoIterator<Item = (u32, u32, f64)>,
    region: &str,
) -> Vec<Problem> {
    let mut deciders = BTreeMap::<u32, (BTreeSet<u32>, f64)>::new();
    for (shard, decider, seconds) in rows {
        let (locked, longest) = deciders.entry(decider).or_default();
        locked.insert(shard);
        *longest = longest.max(seconds);
    }
    let describe = |(decider, (locked, seconds)): (u32, (BTreeSet<u32>, f64))| {
        let text = format!(
            "commits have waited for shard {decider} for {}, and keep keys of {} locked; start or \
             reconnect a majority of the nodes of shard {decider}",
            show_seconds(seconds),
            list("shard", locked)
        );
        let subject = ProblemSubject { shard: Some(decider), ..rules::region(region) };
        Problem { reporter_region: region.to_owned(), ..Code::CommitsStuck.problem(subject, text) }
    };
    deciders.into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stuck_commits_are_one_problem_for_each_shard_that_they_wait_for() {
        let problems = stuck_commits([(1, 3, 12.0), (2, 3, 75.0), (1, 0, 11.0)], "us");
        let found = problems.iter().map(|it| {
            (it.subject.as_ref().unwrap().shard.unwrap(), it.text.split("; ").next().unwrap())
        });
        let expected = [
            (0, "commits have waited for shard 0 for 11.0s, and keep keys of shard 1 locked"),
            (
                3,
                "commits have waited for shard 3 for 1m 15s, and keep keys of shards 1 and 2 locked",
            ),
        ];
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }
}
