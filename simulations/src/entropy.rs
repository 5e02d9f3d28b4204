//! Where randomness comes from. Whatever a simulated process asks of the system's `getrandom` is
//! drawn from the seed of the thread it runs on: nonces, session ids, the keys of hash maps.

#[cfg(target_os = "linux")]
mod linux;

use std::cell::RefCell;

use rand::SeedableRng;
use rand::rngs::SmallRng;

thread_local! {
    static SEEDED: RefCell<Option<SmallRng>> = const { RefCell::new(None) };
}

/// From now on this thread's randomness follows from the seed. Must come before anything on the
/// thread has drawn any: generators and hash maps keep what they were first given.
pub(crate) fn seed_this_thread(seed: u64) {
    SEEDED.with_borrow_mut(|seeded| *seeded = Some(SmallRng::seed_from_u64(seed)));
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, RandomState};
    use std::thread;

    use rand::RngExt;

    use super::*;

    fn drawn(seed: u64) -> (u64, u64) {
        thread::spawn(move || {
            seed_this_thread(seed);
            (rand::rng().random(), RandomState::new().hash_one("key"))
        })
        .join()
        .unwrap_or_default()
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: replaces C functions")]
    fn generators_and_hash_maps_follow_from_the_threads_seed() {
        assert_eq!(drawn(1), drawn(1));
        assert_ne!(drawn(1).0, drawn(2).0);
        assert_ne!(drawn(1).1, drawn(2).1);
    }

    #[test]
    fn a_thread_without_a_seed_draws_from_the_system() {
        let draw = || thread::spawn(|| rand::rng().random::<u64>()).join().unwrap_or_default();
        assert_ne!(draw(), draw());
    }
}
