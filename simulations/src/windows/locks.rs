//! The table of locks: for each fault and mode, how long two holders can work, and how long waiters get no lock.

use std::fmt::Write;
use std::time::Duration;

use handover::nodes::Pace;
use handover::{Mode, Timing};

use super::duration;
use super::situations::P;
use crate::verdict::{lock_after_heal, lock_handover};

const MODES: [Mode; 3] = [Mode::Available, Mode::Lonely, Mode::Quorum];

type Bound = fn(&Timing, &Pace) -> Duration;

/// A fault of length `P`, and its bounds in each of `MODES`.
struct Row {
    event: &'static str,
    /// The lines of a `[[fault]]`, with which a test checks the bounds.
    #[cfg_attr(not(test), expect(dead_code))]
    fault: &'static str,
    twice: [Bound; 3],
    free: [Bound; 3],
}

const NEVER: Bound = |_, _| Duration::ZERO;
const HEAL: Bound = lock_after_heal;
/// Both sides can acquire a lock that was free when the fault began.
const FAULT: Bound = |timing, pace| P + lock_after_heal(timing, pace);
/// The holder is declared dead, and gossip spreads that.
const SILENCE: Bound =
    |timing, pace| timing.silence_floor + timing.convergence() + lock_handover(pace);
/// The holder's link breaks after half a failure timeout, and its peers then wait for a whole one.
const DEAF: Bound = |timing, pace| timing.silence_floor / 2 + SILENCE(timing, pace);
/// The waiters need no failure timeout, but may wait once for an answer of the node that is gone.
const GONE: Bound = |timing, pace| timing.convergence() + lock_handover(pace);

const ROWS: &[Row] = &[
    Row {
        event: "SIGTERM",
        fault: "kind = 'drain'\nnode = 'holder'",
        twice: [NEVER; 3],
        free: [GONE; 3],
    },
    Row {
        event: "SIGKILL",
        fault: "kind = 'crash'\nnode = 'holder'",
        twice: [NEVER; 3],
        free: [GONE, SILENCE, SILENCE],
    },
    Row {
        event: "Power loss",
        fault: "kind = 'power-off'\nnode = 'holder'",
        twice: [NEVER; 3],
        free: [SILENCE; 3],
    },
    Row {
        event: "Stall (SIGSTOP)",
        fault: "kind = 'pause'\nnode = 'holder'",
        twice: [HEAL; 3],
        free: [SILENCE; 3],
    },
    Row {
        event: "Paused virtual machine",
        fault: "kind = 'freeze'\nnode = 'holder'",
        twice: [HEAL; 3],
        free: [SILENCE; 3],
    },
    Row {
        event: "Isolated",
        fault: "kind = 'cut'\na = ['holder']",
        twice: [FAULT, NEVER, NEVER],
        free: [SILENCE; 3],
    },
    Row {
        event: "Cannot send",
        fault: "kind = 'cut-one-way'\na = ['holder']",
        twice: [FAULT, NEVER, NEVER],
        free: [SILENCE; 3],
    },
    Row {
        event: "Cannot receive",
        fault: "kind = 'cut-one-way'\nb = ['holder']",
        twice: [FAULT, NEVER, NEVER],
        free: [DEAF; 3],
    },
    Row {
        event: "Network split",
        fault: "kind = 'cut'\na = ['holder', 'any']",
        twice: [FAULT, FAULT, NEVER],
        free: [SILENCE; 3],
    },
    Row {
        event: "TCP blocked",
        fault: "kind = 'black-hole'\na = ['holder']\ndrops = 'streams'",
        twice: [NEVER; 3],
        free: [FAULT; 3],
    },
    Row {
        event: "UDP blocked",
        fault: "kind = 'black-hole'\na = ['holder']\ndrops = 'datagrams'",
        twice: [FAULT, NEVER, NEVER],
        free: [SILENCE; 3],
    },
];

pub(super) fn table() -> String {
    let mut text = String::from(
        "| event at the holder | `available` | `lonely` | `quorum` |\n|---|---|---|---|\n",
    );
    for row in ROWS {
        let _ = write!(text, "| {} |", row.event);
        for ((mode, twice), free) in MODES.into_iter().zip(row.twice).zip(row.free) {
            let [twice, free] =
                [twice, free].map(|it| it(&Timing::of_mode(mode), &Pace::default()));
            let twice = if twice.is_zero() { "-".to_owned() } else { duration(twice) };
            let _ = write!(text, " {twice} / {} |", duration(free));
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::scenario::Scenario;
    use crate::world;

    /// The table `[locks]`, and whether the fault begins just as the lock is acquired: a leader that keeps its lock, and
    /// turns that end before a node can fence itself.
    const USES: [(&str, bool); 2] = [
        ("long_percent = 100\nlong_ms = [200000, 200000]", false),
        ("long_percent = 0\nwork_ms = [3000, 4000]", true),
    ];

    fn scenario(row: &Row, mode: Mode, (usage, on_acquire): (&str, bool)) -> String {
        let voters = if mode == Mode::Quorum { 5 } else { 0 };
        format!(
            "about = ''\nnodes = 5\nminutes = 2\nmode = '{mode}'\nvoters = {voters}\n\
            [tasks]\ncount = 0\n[locks]\ncount = 1\n{usage}\n\
            [network]\nlatency_ms = [10, 40]\ntick_ms = 20\n\
            [[fault]]\nat = 25\njitter = 2\non_acquire = {on_acquire}\nlasts = {}\n{}",
            P.as_secs(),
            row.fault
        )
    }

    #[test]
    #[ignore = "slow unless optimised: .ci/full simulations"]
    fn simulated_locks_stay_within_each_cell() {
        let mut broken = Vec::new();
        for row in ROWS {
            for ((mode, twice), free) in MODES.into_iter().zip(row.twice).zip(row.free) {
                for usage in USES {
                    let scenario = Scenario::parse("locks", &scenario(row, mode, usage)).unwrap();
                    let verdict = world::run(&scenario, 1).verdict;
                    let bounds = [twice, free].map(|it| it(&scenario.timing(), &scenario.pace()));
                    let found = [verdict.locks.twice, verdict.locks.free].map(Duration::from_nanos);
                    let case = format!("{}, {mode}: {found:?} of {bounds:?}", row.event);
                    println!("{case}");
                    if found[0] > bounds[0] || found[1] > bounds[1] {
                        broken.push(case.clone());
                    }
                    broken.extend(verdict.violations.iter().map(|it| format!("{case}: {it}")));
                }
            }
        }
        assert!(broken.is_empty(), "{broken:#?}");
    }
}
