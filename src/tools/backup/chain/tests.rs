use super::*;
use crate::{Recipients, ShardIndex, backup::SUMMARY};

fn begin() -> Begin {
    Begin::new("shop", "us", 1, &Recipients::default())
}

fn index(number: u64) -> SegmentIndex {
    SegmentIndex { number, ..Default::default() }
}

/// A chain with three segments and a backup of one part, the name of that backup, and the bytes of the segments.
async fn chain(target: &Target) -> (Chain<'_>, String, u64) {
    let chain = Chain::begin(target, begin(), 1).await.unwrap();
    let mut bytes = 0;
    for number in 1..=3 {
        bytes += chain.add(&index(number), PartWriter::default()).await.unwrap().unwrap().1;
    }
    let backup = Backup::begin(target, begin()).await.unwrap();
    let mut shard = ShardIndex::default();
    let mut part = PartWriter::default();
    part.add(&ExportChangesResponse::default());
    backup.add_part(&mut shard, &mut part).await.unwrap();
    backup.finish_shard(&shard).await.unwrap();
    backup.finish("test").await.unwrap();
    chain.set_base(backup.name()).await.unwrap();
    (chain, backup.name().to_owned(), bytes)
}

#[tokio::test]
async fn a_check_finds_each_object_that_is_lost_or_cut_short() {
    let target = Target::in_memory();
    let (chain, backup, bytes) = chain(&target).await;
    let check = async |needed: &mut ObjectSizes| {
        chain.check(4, bytes, Some(BaseObjects { backup: &backup, needed })).await
    };
    let mut needed = ObjectSizes::new();
    check(&mut needed).await.unwrap();
    assert!(needed.len() == 5 && needed.contains_key(&format!("{backup}/{SUMMARY}")), "{needed:?}");

    let segments = (1..=3).map(|number| chain.object(number));
    for object in Vec::from_iter(needed.keys().cloned().chain(segments)) {
        let whole = target.get(&object, u64::MAX).await.unwrap().unwrap();
        target.put(&object, whole.slice(1..)).await.unwrap();
        assert!(matches!(check(&mut needed).await, Err(BackupError::Damaged { .. })), "{object}");
        target.delete(&object).await.unwrap();
        // The second is the first check after a restart.
        for needed in [&mut needed, &mut ObjectSizes::new()] {
            let error = check(needed).await.unwrap_err().to_string();
            assert!(error.starts_with(&object), "{object}: {error}");
        }
        target.put(&object, whole).await.unwrap();
        check(&mut needed).await.unwrap();
    }
}

#[tokio::test]
async fn a_segment_is_foreign_only_if_it_has_other_contents() {
    let target = Target::in_memory();
    let (chain, ..) = chain(&target).await;
    assert!(chain.add(&index(3), PartWriter::default()).await.unwrap().is_some());
    let other = SegmentIndex { is_checkpoint: true, ..index(3) };
    assert!(chain.add(&other, PartWriter::default()).await.unwrap().is_none());
}

#[test]
fn a_day_of_segments_is_fetched_in_few_batches_of_limited_size() {
    let batches = |sizes: Vec<u64>| {
        let end = 7 + sizes.len() as u64;
        let batches = Extent { end, has_gap: false, bytes: 0, sizes }.batches();
        assert!(batches.iter().cloned().flatten().eq(7..end));
        batches
    };
    assert_eq!(batches(vec![10_000; 28_800]).len(), 450);
    let large = BATCH_BYTES_MAX / 2;
    assert_eq!(batches(vec![4 * large, large, large, 1, 1]), [7..8, 8..10, 10..12]);
}
