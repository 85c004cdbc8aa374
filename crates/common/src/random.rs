//! Pseudo-random numbers that repeat for the same seed. Not for secrets.

/// The SplitMix64 generator (Steele, Lea, Flood 2014).
#[derive(Clone, Copy, Debug)]
pub struct SeededRandom(u64);

impl SeededRandom {
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub const fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix_bits(self.0)
    }

    /// Returns a number from 0 to `bound` − 1, or 0 if `bound` is 0.
    pub const fn next_below(&mut self, bound: u64) -> u64 {
        ((self.next_u64() as u128 * bound as u128) >> 64) as u64
    }
}

/// SplitMix64's output function: each bit of the input changes half of the output's bits.
pub const fn mix_bits(mut x: u64) -> u64 {
    x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_evenly_distributed_and_below_their_bound() {
        let mut random = SeededRandom::new(7);
        let mut counts = [0; 5];
        (0..10_000).for_each(|_| counts[random.next_below(5) as usize] += 1);
        assert!(counts.iter().all(|n| (1800..2200).contains(n)), "{counts:?}");
        assert_eq!(random.next_below(0), 0);
    }
}
