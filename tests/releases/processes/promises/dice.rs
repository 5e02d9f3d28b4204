//! Seeded random choices: SplitMix64.

use std::time::Duration;

pub struct Dice(pub u64);

impl Dice {
    pub const fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    /// Dice for one client, whose choices then do not depend on when the others choose.
    pub const fn fork(&mut self) -> Self {
        Self(self.below(u64::MAX))
    }

    pub const fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }

    pub fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last as u64 + 1) as usize);
        }
        items
    }

    pub const fn millis(&mut self, most: u64) -> Duration {
        Duration::from_micros(self.below(most * 1000))
    }

    /// A time just before or after the given one. A transition takes longer on a busy machine, so
    /// the scale varies too.
    pub fn around(&mut self, time: Duration) -> Duration {
        let scale = self.pick(&[3, 10, 30, 100]);
        (time + self.millis(scale * 3)).saturating_sub(Duration::from_millis(scale))
    }
}
