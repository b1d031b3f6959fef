//! The chapters of a past, and their order. They depend only on the plan.

use crate::plan::Plan;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// One event in the past of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Chapter {
    /// The first region starts with one node.
    Found(String),
    /// The only region is lost, and restored from the older of two backups.
    RestoreCluster,
    /// A region grows from one node to all its hosts.
    Grow(String),
    AddRegion(String),
    BackUp(String),
    RevokeToken,
    /// A region is lost, and returns with one node and a backup.
    RestoreRegion(String),
    /// The node at this position in a region loses its disk.
    Replace(String, usize),
    /// The encrypted nodes of a region get new master keys, and renew their data keys.
    ChangeKeys(String),
    /// The first region leaves release level 5. The others have begun at the newest level.
    FinishUpgrade,
    Purge,
    /// The shards double. The new ones begin with purged logs.
    Split,
}

/// Returns the past of a plan. At its end, a node runs on every host, and all logs are purged.
pub(super) fn chapters(plan: &Plan) -> Vec<Chapter> {
    use Chapter::*;
    let mut rng = StdRng::seed_from_u64(plan.seed);
    let regions = plan.region_names();
    let Some((home, others)) = regions.split_first() else { return Vec::new() };
    let any = |regions: &[String], rng: &mut StdRng| regions.choose(rng).cloned();

    // Every seed restores a backup of an abandoned history, in one of two ways: see `restores`.
    let mut done = vec![Found(home.clone())];
    done.extend((others.is_empty() || plan.seed.is_multiple_of(2)).then_some(RestoreCluster));
    let mut open: Vec<Chapter> = regions.iter().cloned().map(Grow).collect();
    open.extend(others.iter().cloned().map(AddRegion));
    open.extend(any(&regions, &mut rng).map(BackUp));
    open.push(RevokeToken);
    open.extend(any(others, &mut rng).map(RestoreRegion));
    let position = rng.random_range(0..usize::from(plan.nodes));
    open.extend(any(&regions, &mut rng).map(|region| Replace(region, position)));
    open.extend(rng.random::<bool>().then_some(Purge));
    open.extend(any(&regions, &mut rng).map(ChangeKeys));

    loop {
        let possible: Vec<usize> =
            (0..open.len()).filter(|index| is_possible(&open[*index], &open, &done)).collect();
        let Some(index) = possible.choose(&mut rng) else { break };
        let chapter = open.remove(*index);
        if let RestoreRegion(region) = &chapter
            && !open.contains(&Grow(region.clone()))
        {
            open.push(Grow(region.clone()));
        }
        done.push(chapter);
    }
    if done.last() != Some(&Purge) {
        done.push(Purge);
    }
    done.insert(done.len() - 1, FinishUpgrade);
    done.extend(rng.random::<bool>().then_some(Split));
    done
}

fn is_possible(chapter: &Chapter, open: &[Chapter], done: &[Chapter]) -> bool {
    use Chapter::*;
    let exists = |region: &String| !open.contains(&AddRegion(region.clone()));
    let has_backup = done.iter().any(|it| matches!(it, BackUp(_)));
    match chapter {
        Found(_) | RestoreCluster | FinishUpgrade | Purge | Split => true,
        // In the order of their numbers.
        AddRegion(_) => open.iter().find(|it| matches!(it, AddRegion(_))) == Some(chapter),
        Grow(region) | BackUp(region) => exists(region),
        RevokeToken => has_backup,
        RestoreRegion(region) => exists(region) && done.contains(&RevokeToken),
        // These must remain a part of the region's past.
        Replace(region, _) | ChangeKeys(region) => {
            !open.contains(&Grow(region.clone())) && !open.contains(&RestoreRegion(region.clone()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_past_has_all_chapters_and_ends_with_all_nodes() {
        let mut orders = BTreeSet::new();
        for (seed, regions) in (0..100).zip([2, 3].into_iter().cycle()) {
            let plan = Plan { seed, regions, ..Plan::example() };
            let past = chapters(&plan);
            let text = format!("{past:?}");
            for name in
                ["AddRegion", "BackUp", "RevokeToken", "RestoreRegion", "Replace", "ChangeKeys"]
            {
                assert!(text.contains(name), "{name} is missing in {text}");
            }
            for region in plan.region_names() {
                let last = |chapter| past.iter().rposition(|it| *it == chapter);
                let grown = last(Chapter::Grow(region.clone()));
                assert!(grown > last(Chapter::RestoreRegion(region.clone())), "{text}");
                assert!(grown > last(Chapter::AddRegion(region)), "{text}");
            }
            let unsplit = past.strip_suffix(&[Chapter::Split]).unwrap_or(&past);
            assert!(unsplit.ends_with(&[Chapter::FinishUpgrade, Chapter::Purge]), "{text}");
            assert_eq!(past, chapters(&plan));
            orders.insert(text);
        }
        assert!(orders.iter().any(|it| it.contains("Split")));
        assert!(orders.len() > 90, "{} different pasts", orders.len());
    }
}
