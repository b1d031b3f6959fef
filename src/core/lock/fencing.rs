//! Fencing numbers.
//!
//! Each shard of a region stores a *fencing counter* for all its locks. An acquisition raises it by one, and
//! at least to the time in microseconds. So the counter covers a wrong clock, and the clock a lost counter.
//!
//! Not here: which regions' counters an acquisition uses (`tombolo-service`).

use crate::{
    hlc::HybridTime,
    id::{Actor, Dot, RegionId},
    members::Members,
};

/// Clients read a dot as the number `(incarnation - 1) << SEQ_BITS | seq`.
const SEQ_BITS: u32 = 48;
const NUMBER_BITS: u32 = 63;
/// The last incarnation whose dots are numbers of release 0.3. A restore begins above it.
pub const INCARNATION_MAX: u32 = 1 << (NUMBER_BITS - SEQ_BITS);
/// Above the offset of every cluster that was never restored.
const RESTORED_OFFSET: u64 = 1 << 62;
/// No clock takes a counter further, so that it can always go on.
const TIME_MAX: u64 = 1 << 57;
/// No acquisition takes a counter further.
pub const COUNTER_MAX: u64 = 2 * TIME_MAX;

/// The counter after an acquisition at this time.
pub fn next_counter(last: u64, time: HybridTime) -> u64 {
    last.saturating_add(1).max((time.physical_ms() * 1000).min(TIME_MAX))
}

/// What a regional lock adds to its counter, to stay above the numbers of release 0.3 from any home.
pub fn regional_offset(members: &Members) -> u64 {
    let incarnations = || members.iter().map(|(_, member)| member.incarnation);
    // The incarnations of two restores have no order.
    if incarnations().any(|it| INCARNATION_MAX < it) {
        return RESTORED_OFFSET;
    }
    let ended: u64 = incarnations().map(|it| u64::from(it.saturating_sub(1))).sum();
    ended.saturating_mul(1 << SEQ_BITS)
}

/// The dot of region 0 that clients read as this number. `None` above 63 bits.
pub fn to_dot(number: u64) -> Option<Dot> {
    let incarnation = u32::try_from(number >> SEQ_BITS).ok()? + 1;
    let actor = Actor { region: RegionId(0), incarnation };
    (incarnation <= INCARNATION_MAX).then_some(Dot { actor, seq: number % (1 << SEQ_BITS) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::{Member, MemberState};

    fn offset(incarnations: [u32; 2]) -> u64 {
        let members = incarnations.map(|it| Member { incarnation: it, state: MemberState::Active });
        regional_offset(&[RegionId(1), RegionId(2)].into_iter().zip(members).collect())
    }

    #[test]
    fn a_counter_follows_the_clock_only_upwards() {
        let time = HybridTime::new(7, 0).unwrap();
        assert_eq!([0, 7000, 9000].map(|last| next_counter(last, time)), [7000, 7001, 9001]);
        assert_eq!(next_counter(0, HybridTime::MAX), TIME_MAX);
    }

    #[test]
    fn numbers_begin_above_those_of_release_0_3_and_all_restores_have_one_offset() {
        assert_eq!((offset([1, 1]), offset([3, 1]), offset([3, 5])), (0, 2 << 48, 6 << 48));
        assert!(offset([1023, 1023]) + COUNTER_MAX < offset([1 << 26, 1]));
        assert_eq!(offset([1 << 26, 5]), offset([1 << 20, 1]));
    }

    #[test]
    fn a_dot_holds_63_bits() {
        let parts = |number| to_dot(number).map(|it| (it.actor.incarnation, it.seq));
        assert_eq!((parts((2 << 48) + 7), parts(1 << 63)), (Some((3, 7)), None));
        assert!(parts(RESTORED_OFFSET + COUNTER_MAX).is_some());
    }
}
