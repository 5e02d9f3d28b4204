//! Decides whether a node is *busy* with a kind, and how many runs a busy node may keep (Rule 30).
//!
//! Every node pays for a run that is placed and enters gossip. So a node does that only for so many new runs of a kind
//! a second. Beyond that it is busy: it runs what it fetches, and keeps those runs quiet.
//!
//! They may be long, so they must be spread evenly without a placement, and the peers' loads arrive too late for that.
//! But the store notifies all nodes at once. So each node raises a *ceiling* on its own load at the same pace, from the
//! load of the emptiest node. A run that ends makes room for the next at once.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ids::Kind;
use crate::machine::QUIET_PERIOD;
use crate::planted::is_always_busy;
use crate::time::Time;

/// The new runs of a kind that a node announces at once after a calm period.
pub const MAX_ANNOUNCED: usize = 16;
/// After those, a node announces one run of the kind in this time.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(200);
/// In a steady stream of runs, the ceiling begins this far above the emptiest node. After a pause it begins at one run.
const STREAM_HEADROOM: usize = 8;
const STREAM_PAUSE: Duration = Duration::from_millis(250);
/// The ceiling rises at most this often. The nodes get a notification within much less.
const RISE_INTERVAL: Duration = Duration::from_millis(10);
/// The most runs in one poll of a busy node. It bounds the skew if runs turn long in the middle of a backlog.
const MAX_BATCH: usize = 64;
/// A poll and the write of its runs' ends cost as much as several runs. So a node polls only once in this time while it
/// has fewer than one free slot for each [`QUIET_RUNS_PER_IDLE_SLOT`] quiet runs, which are about to free more.
const GATHER_TIME: Duration = Duration::from_millis(20);
const QUIET_RUNS_PER_IDLE_SLOT: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Intake {
    max_announced: usize,
    /// When each kind has all its announcements back. Each new run postpones that.
    rested_at: BTreeMap<Kind, Time>,
    /// The stream of runs has paused if no further one comes by then.
    pauses_at: Time,
    gathers_until: Time,
    /// Exists while the node is busy, and the store may have runs.
    ceiling: Option<LoadCeiling>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LoadCeiling {
    base: usize,
    max_load: usize,
    rises_at: Time,
}

pub(super) enum FetchLimit {
    AtMost(usize),
    /// Fetch no runs. Decide again at this time, or when a run has ended.
    Wait(Time),
}

impl Intake {
    pub(super) fn new(max_announced: usize) -> Self {
        Self { max_announced, ..Self::default() }
    }

    /// How many more runs of the kind the node may announce now. With none left, it is busy.
    pub(super) fn announcements_left(&self, now: Time, kind: &Kind) -> usize {
        let rest = self.rested_at.get(kind).map_or(Duration::ZERO, |at| at.since(now));
        let used = rest.as_micros().div_ceil(ANNOUNCE_INTERVAL.as_micros());
        if is_always_busy() { 0 } else { self.max_announced.saturating_sub(used as usize) }
    }

    /// Counts a run that has left the queue. Returns whether the node was busy with its kind.
    pub(super) fn record_run(&mut self, now: Time, kind: &Kind) -> bool {
        let was_busy = self.announcements_left(now, kind) == 0;
        // Quiet runs count too, so that a node stays busy between two waves of runs that each fill its slots.
        let latest = now + ANNOUNCE_INTERVAL * self.max_announced as u32 + QUIET_PERIOD;
        let rested_at = self.rested_at.entry(kind.clone()).or_default();
        *rested_at = latest.min(now.max(*rested_at) + ANNOUNCE_INTERVAL);
        (self.pauses_at, self.gathers_until) = (now + STREAM_PAUSE, now + GATHER_TIME);
        was_busy
    }

    /// Until when a nearly full node waits for more free slots before it polls.
    pub(super) fn gathers_until(&self, now: Time, slots: usize, quiet_runs: usize) -> Option<Time> {
        (slots < quiet_runs / QUIET_RUNS_PER_IDLE_SLOT && now < self.gathers_until)
            .then_some(self.gathers_until)
    }

    /// The next runs are shared from the loads that the nodes have then.
    pub(super) const fn drop_ceiling(&mut self) {
        self.ceiling = None;
    }

    /// Limits a poll of a busy node, for which the store may have runs.
    pub(super) fn fetch_limit(&mut self, now: Time, load: usize, least_load: usize) -> FetchLimit {
        let base = load.min(least_load);
        let ceiling = self.ceiling.get_or_insert(LoadCeiling {
            base,
            max_load: base + if now < self.pauses_at { STREAM_HEADROOM } else { 1 },
            rises_at: now + RISE_INTERVAL,
        });
        ceiling.max_load = ceiling.max_load.max(base + 1);
        // Only a ceiling that is in the way rises, or it would grow without end in a backlog of short runs.
        if now >= ceiling.rises_at && ceiling.max_load < load + MAX_BATCH {
            ceiling.max_load += rise(ceiling.max_load - ceiling.base);
            ceiling.rises_at = now + RISE_INTERVAL;
        }
        match ceiling.max_load.saturating_sub(load) {
            0 => FetchLimit::Wait(ceiling.rises_at),
            headroom => FetchLimit::AtMost(headroom.min(MAX_BATCH)),
        }
    }
}

/// The next rise of a ceiling that is `height` above its base. The shares of a burst differ by about its last rise.
fn rise(height: usize) -> usize {
    (height / 2).clamp(1, 4).max(height / 8)
}
