//! Places with backups of other clusters and of copies, and with damaged backups.

use std::time::SystemTime;

use tombolo_core::{
    Actor, RegionId, VersionVector,
    branch::{Branch, Branches},
    codec::{Codec as _, Writer},
};
use tombolo_proto::v1::{NamespaceCut, Node};

use super::*;
use crate::{History, Instance, Recipients, ShardIndex, backup::SUMMARY, begun_at, delete_old};

fn region(cluster_id: &str, founding_id: u64) -> GetClusterResponse {
    let (cluster_id, region) = (cluster_id.to_owned(), "us".to_owned());
    GetClusterResponse {
        cluster_id,
        region,
        founding_id,
        nodes: vec![Node::default()],
        ..Default::default()
    }
}

fn name(day: u32) -> String {
    format!("2026-01-{day:02}T00-00-00Z")
}

fn begin_of(region: &GetClusterResponse) -> Begin {
    let begin = Begin::new(&region.cluster_id, "us", 1, &Recipients::default());
    Begin { instance: Instance::of(region), ..begin }
}

async fn begin<'a>(target: &'a Target, region: &GetClusterResponse) -> Backup<'a> {
    Backup::begin(target, begin_of(region)).await.unwrap()
}

/// Makes the backup of a day. Its catalog has one write of each of these processes.
async fn create(
    target: &mut Target,
    day: u32,
    region: &GetClusterResponse,
    processes: &[u32],
) -> (String, Summary) {
    let actor = Actor { region: RegionId(1), incarnation: 1 };
    let (mut frontier, mut branches) = (VersionVector::new(), Branches::default());
    for (since, &id) in (1..).zip(processes) {
        frontier.advance(actor, since);
        branches.add(actor, Branch { id, since, follows: 0 });
    }
    let branches = Writer::exact(|writer| branches.encode(writer));
    let catalog = NamespaceCut { frontier: frontier.to_bytes(), branches, ..Default::default() };
    target.set_time(begun_at(&name(day)).unwrap());
    let backup = begin(target, region).await;
    let index = ShardIndex { history: Some(History::of(&catalog)), ..Default::default() };
    backup.finish_shard(&index).await.unwrap();
    assert_eq!(backup.name()[..10], name(day)[..10], "the region's clock dates it");
    (backup.name().to_owned(), backup.finish("1").await.unwrap())
}

#[tokio::test]
async fn a_region_gets_its_own_backup_and_a_stranger_is_warned_or_refused() {
    for (staging, stranger) in
        [(region("staging", 1), region("new", 3)), (region("shop", 2), region("shop", 3))]
    {
        let (mut target, shop) = (Target::in_memory(), region("shop", 1));
        let own = create(&mut target, 1, &shop, &[]).await;
        assert!(choose(&target, Some(&staging)).await.unwrap().rival.is_none());
        let other = create(&mut target, 2, &staging, &[]).await;
        let choice = choose(&target, Some(&shop)).await.unwrap();
        assert_eq!((&choice.name, choice.rival), (&own.0, None));
        let choice = choose(&target, Some(&stranger)).await.unwrap();
        assert!(choice.name == other.0 && choice.rival.is_some() && choice.ambiguity.is_none());

        let latest = create(&mut target, 3, &shop, &[]).await;
        assert!(choose(&target, Some(&stranger)).await.unwrap().ambiguity.is_some());
        assert_eq!(delete_old(&target, &latest, 1, SystemTime::now()).await.unwrap(), [own.0]);
    }
}

#[tokio::test]
async fn a_copy_of_the_disks_keeps_the_backups_that_its_original_has_made_since() {
    let (mut target, shop) = (Target::in_memory(), region("shop", 1));
    let first = create(&mut target, 1, &shop, &[1, 7]).await;
    create(&mut target, 2, &shop, &[1, 2]).await;
    let latest = create(&mut target, 3, &shop, &[1, 7, 8]).await;
    assert!(choose(&target, Some(&shop)).await.unwrap().ambiguity.is_some());
    assert_eq!(delete_old(&target, &latest, 1, SystemTime::now()).await.unwrap(), [first.0]);
}

#[test]
fn only_the_same_servers_are_the_same_region() {
    let shop = region("shop", 1);
    let nodes = vec![Node { client_address: "clone:7101".to_owned(), ..Default::default() }];
    let cloned = GetClusterResponse { nodes, ..shop.clone() };
    let recovered = GetClusterResponse { incarnation: 2, ..shop.clone() };
    for (second, is_same) in
        [(&shop, true), (&cloned, false), (&recovered, false), (&region("shop", 2), false)]
    {
        assert_eq!(begin_of(&shop).is_of_same_region(&begin_of(second)), is_same, "{second:?}");
    }
}

#[tokio::test]
async fn the_backups_of_an_empty_region_hide_no_others() {
    let mut target = Target::in_memory();
    let new = region("shop", 2);
    let empty = create(&mut target, 2, &new, &[]).await;
    assert!(choose_for_restore(&target, &new, true).await.unwrap().is_of_empty_destination);

    target.set_time(begun_at(&name(1)).unwrap());
    let real = begin(&target, &region("shop", 1)).await;
    real.finish_shard(&ShardIndex { namespaces: [1].into(), ..Default::default() }).await.unwrap();
    real.finish("1").await.unwrap();
    for destination in [&new, &region("shop", 3)] {
        let choice = choose_for_restore(&target, destination, true).await.unwrap();
        assert_eq!((choice.name, choice.rival), (name(1), None));
    }

    // The changes after an empty backup may have keys, unless their region is the one to fill.
    Chain::begin(&target, begin_of(&new), 1).await.unwrap().set_base(&empty.0).await.unwrap();
    assert_eq!(choose_for_restore(&target, &new, true).await.unwrap().name, name(1));
    assert_eq!(choose_for_restore(&target, &new, false).await.unwrap().name, empty.0);
    assert!(choose_for_restore(&target, &region("shop", 3), true).await.unwrap().rival.is_some());
}

#[tokio::test]
async fn a_damaged_backup_affects_no_other_and_is_not_replaced_silently() {
    let (mut target, shop, mut all) = (Target::in_memory(), region("shop", 1), Vec::new());
    for day in 1..=4 {
        all.push(create(&mut target, day, &shop, &[]).await);
    }
    let foreign = create(&mut target, 5, &region("staging", 2), &[]).await;
    for (backup, object) in [(&all[2], SUMMARY), (&all[2], BEGIN), (&foreign, SUMMARY)] {
        target.put(&format!("{}/{object}", backup.0), "").await.unwrap();
    }
    assert_eq!(complete_backups(&target).await.unwrap().complete.len(), 3);
    assert_eq!(choose(&target, Some(&shop)).await.unwrap().name, all[3].0);
    assert_eq!(delete_old(&target, &all[3], 2, SystemTime::now()).await.unwrap(), [&*all[0].0]);
    target.put(&format!("{}/{SUMMARY}", all[3].0), "").await.unwrap();
    assert!(matches!(choose(&target, Some(&shop)).await, Err(BackupError::Damaged { .. })));
}

#[tokio::test]
async fn the_last_backup_with_whole_commits_is_kept() {
    let (mut target, shop) = (Target::in_memory(), region("shop", 1));
    let first = create(&mut target, 1, &shop, &[]).await;
    let (_, whole) = create(&mut target, 2, &shop, &[]).await;
    let torn = (name(3), Summary { partial_commits_of: vec!["eu".to_owned()], ..whole });
    assert_eq!(delete_old(&target, &torn, 1, SystemTime::now()).await.unwrap(), [first.0]);
}
