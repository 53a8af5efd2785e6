//! Seeded random numbers, so that the same trace always gives the same arrivals.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

#[derive(Clone)]
pub(crate) struct SeededDraws(ChaCha8Rng);

impl SeededDraws {
    pub(crate) fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }

    /// Returns 0 to `bound - 1`.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.0.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns a number from 0 up to, but not including, 1.
    pub(crate) fn fraction(&mut self) -> f64 {
        (self.0.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Rounds up or down, so that the mean of many results is `value`.
    pub(crate) fn round(&mut self, value: f64) -> u64 {
        let rounds_up = value.fract() > 0.0 && self.fraction() < value.fract();
        (value as u64).saturating_add(rounds_up.into())
    }
}
