//! Repair between regions: copies the differences that a comparison of Merkle trees finds.
//!
//! The receiver is the leader of a shard, the source the leader of the same shard in another
//! region. Two round trips precede the data: one for the middle level of the trees, one for the
//! digests in the leaves that differ. Both sides read from snapshots, in pages of bounded size.
//! The receiver stages the records through Raft in entries that take only a moment, and pauses when one
//! has delayed a local write. A broken connection is replaced (`resume`). After any other interruption, the next
//! repair from the same region copies only what is still missing.
//!
//! Not here: the merge rules (`tombolo_core::repair`), and when to repair (`puller`).

pub(crate) mod cause;
pub(crate) mod comparer;
mod late;
pub(crate) mod receiver;
mod results;
pub(crate) mod resume;
pub(crate) mod source;

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tombolo_core::{
    NamespaceId, VersionVector,
    merkle::{Block, FAN_OUT},
};
use tombolo_proto::internal::v1 as pb;
use tombolo_sabotage::Bug;
use tombolo_shard::Shard;

use crate::{
    config::{CHECKS_MAX, PACED_REPAIRS_MAX, REPAIRS_MAX, SEEDS_MAX},
    repair::receiver::Purpose,
};

/// Limits the concurrent repairs of a node. Routine checks have their own slots, so that no urgent
/// repair waits for them.
#[derive(Clone, Debug)]
pub(crate) struct RepairSlots {
    repairs: Arc<Semaphore>,
    checks: Arc<Semaphore>,
    /// For namespaces with a rate. Their repairs can take long, and mostly wait.
    paced: Arc<Semaphore>,
    /// For a region that joins. It has no clients to spare.
    seeds: Arc<Semaphore>,
}

impl Default for RepairSlots {
    fn default() -> Self {
        let slots = |count| Arc::new(Semaphore::new(count));
        Self {
            repairs: slots(REPAIRS_MAX),
            checks: slots(CHECKS_MAX),
            paced: slots(PACED_REPAIRS_MAX),
            seeds: slots(SEEDS_MAX),
        }
    }
}

impl RepairSlots {
    /// The slots that a namespace uses.
    pub(crate) fn of(&self, shard: &Shard, namespace: NamespaceId) -> Self {
        let repairs = match policy_rate(shard, namespace) {
            0 if shard.own_member().state.is_joining() => &self.seeds,
            0 => &self.repairs,
            _ => &self.paced,
        };
        Self { repairs: Arc::clone(repairs), ..self.clone() }
    }

    pub(crate) fn try_acquire(&self, purpose: Purpose) -> Option<OwnedSemaphorePermit> {
        Arc::clone(self.slots(purpose)).try_acquire_owned().ok()
    }

    pub(crate) async fn acquire(&self, purpose: Purpose) -> Option<OwnedSemaphorePermit> {
        Arc::clone(self.slots(purpose)).acquire_owned().await.ok()
    }

    fn slots(&self, purpose: Purpose) -> &Arc<Semaphore> {
        if purpose == Purpose::Check { &self.checks } else { &self.repairs }
    }
}

/// A shard's share of a namespace's `bytes_per_second`; 0 without a limit.
pub(crate) fn policy_rate(shard: &Shard, namespace: NamespaceId) -> u64 {
    let recorded = shard.store().policy(namespace);
    let rate = recorded.map_or(0, |it| it.version().settings.schedule.bytes_per_second);
    rate.div_ceil(rate_shares(shard).into())
}

/// Into how many shares a rate is divided for a shard. Its share is that of its keys, also during a split.
pub(crate) fn rate_shares(shard: &Shard) -> u16 {
    shard.topology().tree().position(shard.id()).map_or(1, |it| it.count)
}

/// Fails if the other side of a repair has writes beyond an incarnation that this shard has closed. A
/// repair would mix both histories. Only an earlier release recovers a region with such writes.
pub(crate) fn check_history(
    shard: &Shard,
    namespace: NamespaceId,
    other: &VersionVector,
) -> Result<(), String> {
    match shard.store().surviving_part(namespace, other) {
        Some(surviving) if !Bug::AbandonedBackup.is_on() => Err(format!(
            "the restored region has {} writes of a history that region `{}` has given up; fence the \
             restored region and add it again, which keeps these writes for review",
            other.events_beyond(&surviving),
            shard.topology().region_name
        )),
        Some(_) | None => Ok(()),
    }
}

pub(crate) fn encode_block(block: &Block) -> bytes::Bytes {
    block.iter().flat_map(|digest| digest.to_le_bytes()).collect::<Vec<u8>>().into()
}

pub(crate) fn decode_block(bytes: &[u8]) -> Option<Block> {
    decode_digests(bytes)?.try_into().ok()
}

/// A node without its empty leaves. For a receiver that `lacks_all`, it says only which leaves are not empty.
pub(crate) fn encode_sparse_node(high: u8, block: &Block, lacks_all: bool) -> pb::RepairNode {
    let bits =
        |leaves: &[u64]| leaves.iter().rev().fold(0, |bits, &leaf| bits << 1 | u8::from(leaf != 0));
    let leaves = block.iter().filter(|&&leaf| leaf != 0 && !lacks_all);
    pb::RepairNode {
        node: high.into(),
        leaves: leaves.flat_map(|leaf| leaf.to_le_bytes()).collect(),
        filled: block.chunks(8).map(bits).collect(),
        digest: if lacks_all { digest_of(block) } else { 0 },
    }
}

/// The number, the leaves and the digest of a node in either form. A leaf that is only known not to be empty is 1.
pub(crate) fn decode_node(node: &pb::RepairNode) -> Option<(u8, Block, u64)> {
    let high = u8::try_from(node.node).ok()?;
    if node.filled.is_empty() {
        return decode_block(&node.leaves).map(|block| (high, block, digest_of(&block)));
    }
    let filled: &[u8; FAN_OUT / 8] = node.filled[..].try_into().ok()?;
    let (mut block, mut leaves) = ([0; FAN_OUT], decode_digests(&node.leaves)?.into_iter());
    for low in (0..FAN_OUT).filter(|low| filled[low / 8] >> (low % 8) & 1 == 1) {
        block[low] = if node.leaves.is_empty() { 1 } else { leaves.next()? };
    }
    let digest = if node.leaves.is_empty() { node.digest } else { digest_of(&block) };
    leaves.next().is_none().then_some((high, block, digest))
}

fn digest_of(block: &Block) -> u64 {
    block.iter().fold(0, |digest, leaf| digest ^ leaf)
}

pub(crate) fn decode_digests(bytes: &[u8]) -> Option<Vec<u64>> {
    let (digests, []) = bytes.as_chunks::<8>() else { return None };
    Some(digests.iter().map(|digest| u64::from_le_bytes(*digest)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routine_checks_and_repairs_have_separate_slots() {
        let slots = RepairSlots::default();
        let check = slots.try_acquire(Purpose::Check);
        assert!(check.is_some() && slots.try_acquire(Purpose::Check).is_none());
        let repairs: Vec<_> = std::iter::from_fn(|| slots.try_acquire(Purpose::CatchUp)).collect();
        assert_eq!(repairs.len(), REPAIRS_MAX);
        drop(check);
        assert!(slots.try_acquire(Purpose::Check).is_some());
        assert!(slots.try_acquire(Purpose::Seed).is_none());
    }

    #[test]
    fn a_sparse_node_has_only_the_leaves_that_the_receiver_needs() {
        let (mut block, mut marks) = ([0; FAN_OUT], [0; FAN_OUT]);
        (block[3], block[255], marks[3], marks[255]) = (5, 9, 1, 1);
        let node = encode_sparse_node(7, &block, false);
        assert_eq!((decode_node(&node), node.leaves.len()), (Some((7, block, 12)), 16));
        assert_eq!(decode_node(&encode_sparse_node(7, &block, true)), Some((7, marks, 12)));
        assert_eq!(
            decode_node(&encode_sparse_node(7, &[0; FAN_OUT], false)),
            Some((7, [0; FAN_OUT], 0))
        );
        for leaves in [node.leaves.slice(8..), vec![1; 24].into()] {
            assert_eq!(decode_node(&pb::RepairNode { leaves, ..node.clone() }), None);
        }
    }

    #[test]
    fn blocks_round_trip_and_wrong_lengths_are_rejected() {
        let mut block = [0; 256];
        block[7] = u64::MAX - 3;
        let bytes = encode_block(&block);
        assert_eq!(decode_block(&bytes), Some(block));
        assert_eq!(decode_block(&bytes[1..]), None);
        assert_eq!(decode_block(&bytes[8..]), None);
        assert_eq!(decode_digests(&[]), Some(Vec::new()));
    }
}
