//! Fencing numbers.
//!
//! A number is a sum of terms that never fall, so nothing is stored. It counts the writes of all regions in
//! the lock's shard and namespace. Each event that can lose writes adds more than can have been lost:
//!
//! | event | adds |
//! |---|---|
//! | a new epoch | 2^28 |
//! | a new incarnation of any region, or its removal | 2^48, as in the numbers of release 0.3 |
//! | a restore of the cluster, whose incarnation is random and large | 2^59, and 2^30 for each incarnation |
//! | the creation of the namespace | 2^12 for each millisecond since 2025 |
//!
//! So numbers are exact as floating-point numbers, up to a restore or several recoveries.

use crate::{
    hlc::HybridTime,
    id::{Actor, Dot, RegionId},
    members::{Member, MemberState, Members, RESTORED_INCARNATION_MIN},
    policy::Epoch,
    vector::VersionVector,
};

/// Clients read a dot as the number `(incarnation - 1) << SEQ_BITS | seq`.
const SEQ_BITS: u32 = 48;
const NUMBER_BITS: u32 = 63;
const EPOCH_BITS: u32 = 28;
const RESTORE_BITS: u32 = 59;
const RESTORED_INCARNATION_BITS: u32 = 30;
const MILLISECOND_BITS: u32 = 12;
const YEAR_2025_MS: u64 = 1_735_689_600_000;

/// A namespace in one shard, at a moment when an acquisition is the last write of its lock.
#[derive(Clone, Debug)]
pub struct FencingState {
    pub created: HybridTime,
    pub epoch: Epoch,
    pub members: Members,
    pub frontier: VersionVector,
}

impl FencingState {
    /// The number of release 0.3 for an acquisition with this dot; `None` if it has none.
    pub fn number_of_dot(dot: Dot) -> Option<u64> {
        let earlier = u64::from(dot.actor.incarnation.saturating_sub(1));
        let fits = dot.seq >> SEQ_BITS == 0 && earlier >> (NUMBER_BITS - SEQ_BITS) == 0;
        fits.then_some(earlier << SEQ_BITS | dot.seq)
    }

    /// The number of the acquisition `written`, as a dot of region 0. `None` above 63 bits.
    pub fn number(&self, written: Dot) -> Option<Dot> {
        let mut frontier = self.frontier.clone();
        frontier.add(written);
        let age_ms = self.created.physical_ms().saturating_sub(YEAR_2025_MS);
        let sum = frontier.iter().map(|(_, seq)| u128::from(seq)).sum::<u128>()
            + (u128::from(self.epoch.count()) << EPOCH_BITS)
            + self.members.iter().map(|(_, member)| weight(member)).sum::<u128>()
            + (u128::from(age_ms) << MILLISECOND_BITS);
        let sum = u64::try_from(sum).ok().filter(|it| it >> NUMBER_BITS == 0)?;
        // Release 0.3 has higher numbers only after a restore that drew a very low incarnation.
        let number = sum.max(Self::number_of_dot(written).unwrap_or(0));
        let incarnation = u32::try_from(number >> SEQ_BITS).ok()? + 1;
        Some(Dot {
            actor: Actor { region: RegionId(0), incarnation },
            seq: number % (1 << SEQ_BITS),
        })
    }
}

fn weight(Member { incarnation, state }: Member) -> u128 {
    let ended =
        u128::from(incarnation.saturating_sub(1)) + u128::from(state == MemberState::Removed);
    match incarnation < RESTORED_INCARNATION_MIN {
        true => ended << SEQ_BITS,
        false => (1 << RESTORE_BITS) + (ended << RESTORED_INCARNATION_BITS),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::EpochKind;

    const US: RegionId = RegionId(1);
    const EU: RegionId = RegionId(2);

    fn dot(region: RegionId, incarnation: u32, seq: u64) -> Dot {
        Dot { actor: Actor { region, incarnation }, seq }
    }

    /// The number of a write in a shard that has lost all other writes.
    fn number(epoch: Epoch, (incarnation, state): (u32, MemberState), written: Dot) -> Option<u64> {
        let members = [(US, Member { incarnation, state })].into_iter().collect();
        let (created, frontier) = (HybridTime::ZERO, VersionVector::new());
        FencingState::number_of_dot(
            FencingState { created, epoch, members, frontier }.number(written)?,
        )
    }

    #[test]
    fn numbers_grow_from_those_of_release_0_3_although_writes_are_lost() {
        use MemberState::{Active, Removed};
        let (first, many) = (Epoch::ZERO, 250_000_000);
        let second = first.next(EpochKind::Forced, EU);
        let numbers = [
            FencingState::number_of_dot(dot(US, 3, many)),
            number(first, (3, Active), dot(US, 3, many + 1)),
            number(second, (3, Active), dot(EU, 1, many)),
            number(second, (5, Active), dot(US, 5, 2)),
            number(second, (5, Removed), dot(EU, 1, 1)),
            number(first, (1 << 26, Active), dot(US, 1 << 26, many)),
            number(first, ((1 << 26) + 2, Active), dot(EU, 1, 1)),
            number(first, (u32::MAX, Active), dot(EU, 1, 1)),
        ];
        assert!(numbers.map(Option::unwrap).is_sorted_by(|a, b| a < b), "{numbers:?}");
        assert_eq!(number(Epoch::from_bits(u64::MAX), (1, Active), dot(US, 1, 1)), None);
    }
}
