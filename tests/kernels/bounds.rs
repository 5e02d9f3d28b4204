//! What the timing of a cluster allows for a fault, by the formulas that the library publishes.

use std::time::Duration;

use handover::nodes::Pace;
use handover::{Mode, Timing};

use crate::scenario::{Cut, Fault, Kind, STEP, Scenario};
use crate::support::timing::timing;

/// ε: how late a busy machine may run what is due. Added to every bound but that of a node that has to stop, which
/// has one of its own.
pub const LATENESS: Duration = Duration::from_millis(500);

/// What is allowed because of one fault.
pub struct Allowed {
    /// For how long two copies may run together.
    pub overlap: u64,
    /// And until when.
    pub until: u64,
}

pub struct Bounds {
    mode: Mode,
    nodes: usize,
    timing: Timing,
    pace: Pace,
}

impl Bounds {
    pub fn of(scenario: &Scenario) -> Self {
        let setup = scenario.setup();
        let mut pace = Pace { step: STEP, ..Pace::default() };
        if let Some(delay) = scenario.delay {
            pace.delay = Duration::from_millis(2 * u64::from(delay.ms + delay.jitter_ms));
        }
        let timing = timing(setup.mode, setup.silence_floor, setup.stop_grace, setup.alone_after);
        Self { mode: setup.mode, nodes: scenario.nodes, timing, pace }
    }

    pub fn after_heal(&self) -> u64 {
        nanos(self.timing.overlap_after_heal(&self.pace) + LATENESS)
    }

    pub fn gap(&self) -> u64 {
        nanos(self.timing.gap_of_silence(&self.pace) + STEP + LATENESS)
    }

    /// For how long a task runs nowhere whose process is dead, and whose kernel says so: nobody waits for its silence.
    pub fn refused(&self) -> u64 {
        self.gap() - nanos(self.timing.silence_floor)
    }

    /// The same where ICMP is filtered, so that only connections are refused. The step that was killed counts as a gap.
    pub fn refused_without_icmp() -> u64 {
        nanos(Duration::from_secs(2) + STEP)
    }

    /// For how long a task that is handed over runs nowhere: one and a half round trips, and its start.
    pub fn handover(&self) -> u64 {
        nanos(self.pace.delay * 3 + self.pace.start + LATENESS)
    }

    /// How soon a node has stopped that is cut off.
    pub fn fenced(&self) -> u64 {
        nanos(self.timing.fenced_within(&self.pace))
    }

    /// Whether a node has to stop what it runs while a cut lasts: those that it hears, and that hear it, are too few.
    pub fn is_fenced(&self, fault: &Fault, node: &str) -> bool {
        let needed = match self.mode {
            Mode::Quorum => self.nodes / 2 + 1,
            Mode::Lonely => 2,
            _ => 0,
        };
        let missed = match fault.kind {
            Kind::Apart(one, other, _) if one.contains(&node) => other.len(),
            Kind::Apart(one, other, _) if other.contains(&node) => one.len(),
            _ => 0,
        };
        self.nodes - missed < needed
    }

    /// What two copies on these nodes may do that run together from `start` on.
    pub fn allow(&self, fault: &Fault, nodes: [&str; 2], start: u64) -> Option<Allowed> {
        let within = |side: &[&str], node| side.contains(&node);
        match fault.kind {
            Kind::Apart(a, b, cut) => {
                let [one, other] = nodes;
                let apart =
                    within(a, one) && within(b, other) || within(a, other) && within(b, one);
                let until = fault.until.saturating_add(self.after_heal());
                let length = Duration::from_nanos(fault.until - fault.from);
                let overlap = match self.mode {
                    Mode::Quorum => Duration::ZERO,
                    _ if nodes.iter().any(|node| self.is_fenced(fault, node)) => {
                        self.timing.overlap_unheard(&self.pace)
                    }
                    // Nobody waits for the silence of who seems dead.
                    _ if cut == Cut::Refused => self.timing.overlap_of_starts(length, &self.pace),
                    _ => self.timing.overlap_of_cut(length, &self.pace),
                };
                let explained = apart && !overlap.is_zero() && (fault.from..until).contains(&start);
                explained.then(|| Allowed { overlap: nanos(overlap + LATENESS), until })
            }
            Kind::Still(node) => {
                // What wakes ends the step that it was in; in `quorum` it drops it, once it is awake.
                let rest = match self.mode {
                    Mode::Quorum => Duration::ZERO,
                    _ => self.timing.stop_within(&self.pace),
                };
                let overlap = nanos(rest + LATENESS);
                let until = fault.until.saturating_add(overlap);
                let explained = nodes.contains(&node) && (fault.until..until).contains(&start);
                explained.then_some(Allowed { overlap, until })
            }
            Kind::Dead(_) | Kind::Leaving => None,
        }
    }
}

pub fn nanos(duration: Duration) -> u64 {
    duration.as_nanos().try_into().unwrap_or(u64::MAX)
}
