//! Machines in virtual time: each has a runtime of its own, which runs when its turn comes, and clocks of its own.
//! One that is left out stands still.

use std::cell::Cell;
use std::time::Duration;

use futures_util::FutureExt;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::{Builder, RngSeed, Runtime};
use tokio::time::{Instant, advance, sleep};

use crate::clock;
use crate::cpu::{self, Work};
use crate::disk::{self, Disk};
use crate::fabric::{Nanos, nanos};

/// A machine, whose process can be killed and started anew.
pub(crate) struct Machine {
    name: String,
    runtime: Runtime,
    rng: SmallRng,
    /// Whether the order of a `select!` follows from the seed: only a test has it otherwise.
    is_seeded: bool,
    /// Whether a turn can end after any poll, as a CPU limit requires. That slows the simulation.
    is_preemptive: bool,
    /// Its CPU limit.
    pub(crate) millicores: Option<u32>,
    /// What its boot clock has counted since the world began.
    boot: Nanos,
    /// How much faster than the world's time its clocks run, as a factor.
    rate: f64,
    /// What its runtime has yet to run, by its own clock.
    owed: f64,
    /// How far its wall clock is off, in milliseconds.
    pub(crate) wall_off_ms: i64,
    /// What its runtime's clock jumps by when it runs again.
    jump: Duration,
    pub(crate) disk: Disk,
}

/// What a machine's clocks show.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clocks {
    /// The world's time.
    pub(crate) now: Nanos,
    pub(crate) boot: Nanos,
    pub(crate) wall_off_ms: i64,
}

/// A machine's turn.
#[derive(Clone, Copy)]
struct Turn {
    begin: Clocks,
    since: Instant,
    rate: f64,
    length: Nanos,
}

thread_local! {
    static TURN: Cell<Option<Turn>> = const { Cell::new(None) };
}

/// The clocks of the machine whose turn it is, if it is any's.
pub(crate) fn clocks() -> Option<Clocks> {
    let Turn { begin, since, rate, length } = TURN.get()?;
    let ran = nanos(since.elapsed());
    let passed = ((ran as f64 / rate) as Nanos).min(length);
    Some(Clocks { now: begin.now + passed, boot: begin.boot + ran, ..begin })
}

/// Which clocks go on while a machine stands still.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    /// All: its process does not run.
    Stopped,
    /// All but the one that timers go by: it is suspended.
    Suspended,
    /// None: it is virtual, and paused as a whole.
    Frozen,
}

impl Machine {
    pub(crate) fn new(name: &str, seed: u64, now: Nanos) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        Self {
            name: name.to_owned(),
            runtime: runtime(&mut rng, true, false),
            rng,
            is_seeded: true,
            is_preemptive: false,
            millicores: None,
            boot: now,
            rate: 1.0,
            owed: 0.0,
            wall_off_ms: 0,
            jump: Duration::ZERO,
            disk: Disk::Works,
        }
    }

    /// The order of a `select!` follows from what the program did before.
    pub(crate) fn forget_seed(&mut self) {
        self.is_seeded = false;
        self.kill();
    }

    /// Prepares for a CPU limit. Call it before a process starts.
    pub(crate) fn make_preemptive(&mut self) {
        self.is_preemptive = true;
        self.kill();
    }

    /// Starts a process.
    pub(crate) fn run(&self, process: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(process);
    }

    /// Ends its process: everything that it had is dropped.
    pub(crate) fn kill(&mut self) {
        self.runtime = runtime(&mut self.rng, self.is_seeded, self.is_preemptive);
        self.jump = Duration::ZERO;
    }

    /// Lets it run for a while, from the world's time `now` on.
    pub(crate) fn turn(&mut self, now: Nanos, length: Duration) {
        self.owed += nanos(length) as f64 * self.rate;
        if self.owed <= 0.0 {
            // The work of an earlier turn is still going on.
            return;
        }
        // Timers go by whole milliseconds.
        let whole = Duration::from_millis(self.owed as u64 / 1_000_000);
        let begin = Clocks { now, boot: self.boot, wall_off_ms: self.wall_off_ms };
        let (rate, length, jump) = (self.rate, nanos(length), std::mem::take(&mut self.jump));
        let _span = tracing::info_span!("node", name = self.name).entered();
        clock::set(now);
        disk::mount(self.disk);
        let ran = self.runtime.block_on(async {
            if !jump.is_zero() {
                // The clock jumps at once; nothing is to run before it shows the new time.
                let _ = advance(jump).now_or_never();
            }
            let since = Instant::now();
            TURN.set(Some(Turn { begin, since, rate, length }));
            cpu::limit(self.millicores);
            sleep(whole).await;
            cpu::limit(None);
            nanos(since.elapsed())
        });
        TURN.set(None);
        disk::mount(Disk::Off);
        self.boot += ran;
        self.owed -= ran as f64;
    }

    /// It has not run for so long.
    pub(crate) fn stood_still(&mut self, how: Stall, lasted: Duration) {
        match how {
            Stall::Stopped => {
                self.jump += lasted;
                self.boot += nanos(lasted);
            }
            Stall::Suspended => self.boot += nanos(lasted),
            Stall::Frozen => self.wall_off_ms -= lasted.as_millis() as i64,
        }
    }

    /// From now on its clocks run so much faster, as a part.
    pub(crate) fn drift(&mut self, by: f64) {
        self.rate = 1.0 + by;
    }
}

/// A runtime whose time passes only when nothing is left to do.
fn runtime(rng: &mut SmallRng, is_seeded: bool, is_preemptive: bool) -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    if is_preemptive {
        builder.event_interval(1).on_before_task_poll(|_| cpu::spend(Work::Poll));
    }
    let seed = RngSeed::from_bytes(&rng.random::<[u8; 32]>());
    if is_seeded {
        builder.rng_seed(seed);
    }
    let runtime = builder.build().unwrap_or_else(|error| panic!("no runtime: {error}"));
    // Its timers count milliseconds from before its clock starts.
    runtime.block_on(async { sleep(Duration::from_millis(1)).await });
    runtime
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::{Arc, Mutex};

    use super::*;

    const TURN: Duration = Duration::from_millis(5);

    /// What the clocks of a process show every 100 ms by its timers, in milliseconds: the world's, and its own.
    fn ticks(disturb: impl FnOnce(&mut Machine)) -> Vec<(u64, u64)> {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let mut machine = Machine::new("m", 1, 0);
        let noted = seen.clone();
        machine.run(async move {
            loop {
                sleep(Duration::from_millis(100)).await;
                let clocks = clocks().unwrap();
                noted.lock().unwrap().push((clocks.now / 1_000_000, clocks.boot / 1_000_000));
            }
        });
        let turns = |machine: &mut Machine, from: u64, until: u64| {
            (from..until).step_by(5).for_each(|ms| machine.turn(ms * 1_000_000, TURN));
        };
        turns(&mut machine, 0, 250);
        disturb(&mut machine);
        turns(&mut machine, 1250, 1510);
        drop(machine);
        Arc::into_inner(seen).unwrap().into_inner().unwrap()
    }

    #[test]
    fn who_stood_still_sees_it_by_the_clocks_that_went_on() {
        let second = Duration::from_secs(1);
        let stood = |how| ticks(|machine| machine.stood_still(how, second));
        let before = [(100, 100), (200, 200)];
        for (how, after) in [
            // The timer was due long ago.
            (Stall::Stopped, [(1250, 1250), (1350, 1350), (1450, 1450)].as_slice()),
            // The timer had 50 ms to go.
            (Stall::Suspended, &[(1300, 1300), (1400, 1400), (1500, 1500)]),
            (Stall::Frozen, &[(1300, 300), (1400, 400), (1500, 500)]),
        ] {
            assert_eq!(stood(how), [&before, after].concat(), "{how:?}");
        }
    }

    #[test]
    fn a_throttled_machine_does_as_much_work_as_its_limit_allows() {
        for (millicores, expected) in [(11, 200), (110, 2000)] {
            let done = Arc::new(Mutex::new(0_u32));
            let mut machine = Machine::new("m", 1, 0);
            machine.make_preemptive();
            machine.millicores = Some(millicores);
            let counted = done.clone();
            machine.run(async move {
                for _ in 0..10_000 {
                    cpu::spend(Work::Event);
                    *counted.lock().unwrap() += 1;
                    tokio::task::yield_now().await;
                }
            });
            (0..1000).step_by(5).for_each(|ms| machine.turn(ms * 1_000_000, TURN));
            let done = *done.lock().unwrap();
            assert!(done.abs_diff(expected) <= 3, "{done} events with {millicores} millicores");
        }
    }

    #[test]
    fn a_fast_clock_fires_early() {
        let seen = ticks(|machine| {
            machine.stood_still(Stall::Stopped, Duration::from_secs(1));
            machine.drift(0.25);
        });
        let own: Vec<u64> = seen.iter().map(|(_, own)| *own).collect();
        assert_eq!(own, [100, 200, 1250, 1350, 1450, 1550], "312 ms in 250");
        assert!(seen.last().unwrap().0 <= 1500, "{seen:?}");
    }
}
