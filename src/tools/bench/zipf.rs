//! Zipf's distribution, as YCSB uses it: the share of rank `k` is proportional to `k^-0.99`.

use rand::Rng;

const EXPONENT: f64 = 0.99;
const RISE: f64 = 1.0 - EXPONENT;
/// YCSB draws from this many ranks, however many keys there are.
const SCRAMBLED_RANKS: u64 = 10_000_000_000;

/// A rank from 1 to `count`.
///
/// Draws a point under the curve that is 1 up to `x = 1`, and `x^-0.99` from there. The point counts if it is
/// also under the bar of its rank, which holds for more than four in five.
#[expect(clippy::cast_possible_truncation, reason = "the rank is whole, and at most `count`")]
pub(crate) fn rank(count: u64, random: &mut impl Rng) -> u64 {
    let area = 1.0 + ((count as f64).powf(RISE) - 1.0) / RISE;
    loop {
        let beyond_first = area * random.random::<f64>() - 1.0;
        if beyond_first <= 0.0 {
            return 1;
        }
        let x = (1.0 + beyond_first * RISE).powf(1.0 / RISE);
        if random.random::<f64>() < (x / x.ceil()).powf(EXPONENT) {
            return (x.ceil() as u64).min(count);
        }
    }
}

/// A number below `count`. The popular numbers are scattered, and the same for all seeds.
pub(crate) fn scrambled(count: u64, random: &mut impl Rng) -> u64 {
    scatter(rank(SCRAMBLED_RANKS, random), count)
}

/// Hashes `number` to a number below `count`, with FNV-1a.
pub(crate) fn scatter(number: u64, count: u64) -> u64 {
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    number.to_le_bytes().into_iter().fold(0xcbf2_9ce4_8422_2325, add) % count
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;

    use super::*;

    /// The shares of the numbers below `count`.
    fn shares(count: usize, draw: impl Fn(&mut SmallRng) -> u64) -> Vec<f64> {
        let (mut random, mut shares) = (SmallRng::seed_from_u64(0), vec![0.0; count]);
        for _ in 0..100_000 {
            shares[usize::try_from(draw(&mut random)).unwrap()] += 1e-5;
        }
        shares
    }

    #[test]
    fn each_rank_has_the_share_of_the_formula() {
        let weights = Vec::from_iter((1..=10).map(|rank| f64::from(rank).powf(-0.99)));
        let total: f64 = weights.iter().sum();
        for (share, weight) in shares(10, |random| rank(10, random) - 1).iter().zip(weights) {
            assert!((share - weight / total).abs() < 0.005, "{share} for {}", weight / total);
        }
    }

    #[test]
    fn the_most_popular_keys_are_apart_and_as_popular_as_in_ycsb() {
        let shares = shares(10_000, |random| scrambled(10_000, random));
        let mut keys = Vec::from_iter(0..shares.len());
        keys.sort_by(|&left, &right| shares[right].total_cmp(&shares[left]));
        // The weights of 10^10 ranks add up to 26.469.
        for (key, expected) in keys.iter().zip([0.0378, 0.0190, 0.0127]) {
            assert!((shares[*key] - expected).abs() < 0.003, "{} for {expected}", shares[*key]);
        }
        assert!(keys[0].abs_diff(keys[1]) > 100, "{:?}", &keys[..2]);
    }
}
