//! Lets a node run the short runs that it fetches itself, while long runs are spread over the cluster (Rule 30).
//!
//! A run's duration is not known in advance. So the end of a short run earns a *credit*, which lets a poll claim one
//! more run of its kind for this node. A long run uses a credit, and earns none.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Assignment;
use crate::ids::Kind;
use crate::time::Time;

/// The most credits (runs that polls may claim) of a kind without a backlog. Few, so long runs are still spread.
const IDLE_CREDITS: usize = 8;
/// The most credits of a kind in a backlog: enough for one poll's runs to execute while the next are fetched.
const MAX_CREDITS: usize = 2 * MAX_BATCH;
/// The most short runs in one poll. With few, nodes take turns, and the runs end before they enter gossip.
const MAX_BATCH: usize = 32;
/// In a backlog, a node that may claim few more runs waits up to this long for short runs to end before it polls.
const CREDIT_TIMEOUT: Duration = Duration::from_millis(100);
/// A node expects further short runs for this long after it has fetched some, or one has ended.
const BUSY_WINDOW: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ShortRuns {
    credits: BTreeMap<Kind, Credits>,
    /// The last poll that asked for runs got as many as it asked for.
    pub(super) has_backlog: bool,
    /// The last poll that asked for runs was a heartbeat, which never claims the runs that it fetches.
    pub(super) last_was_beat: bool,
    /// The last poll that fetched runs, if most of them were of kinds with short runs.
    last_batch: Option<Batch>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Credits {
    count: usize,
    earned_at: Time,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Batch {
    fetched_at: Time,
    used_credits: BTreeMap<Kind, usize>,
}

pub(super) enum FetchLimit {
    AtMost(usize),
    /// Fetch no runs. Decide again at this time, or when a run has ended.
    Wait(Time),
}

impl ShortRuns {
    pub(super) fn credits(&self, kind: &Kind) -> usize {
        self.credits.get(kind).map_or(0, |it| it.count)
    }

    /// Allows one more claim (a credit) for each short run that has ended, or two in a backlog, so that polls grow.
    pub(super) fn earn_credits(&mut self, now: Time, kind: &Kind, ends: usize) {
        let (each, most) = if self.has_backlog { (2, MAX_CREDITS) } else { (1, IDLE_CREDITS) };
        // After a pause the next runs may be long, so allow only one claim: one long run does not unbalance the nodes.
        if let Some(old) = self.credits.get_mut(kind).filter(|it| now >= it.earned_at + BUSY_WINDOW)
        {
            old.count = old.count.min(1);
        }
        if ends > 0 {
            let count = most.min(self.credits(kind) + ends * each);
            self.credits.insert(kind.clone(), Credits { count, earned_at: now });
            if !self.has_backlog {
                // Expect more short runs even if this node has fetched none: other nodes may have placed these here.
                self.last_batch.get_or_insert_with(|| Batch {
                    fetched_at: Time::ZERO,
                    used_credits: [(kind.clone(), 0)].into(),
                });
            }
        }
    }

    /// Deducts a credit for each run that the poll has claimed, while any are left. Returns which runs used one.
    pub(super) fn spend_credits(&mut self, now: Time, runs: &[Assignment]) -> Vec<bool> {
        let mut used = BTreeMap::new();
        let mut spend = |Assignment { kind, grant, .. }: &Assignment| {
            self.credits.get_mut(kind).filter(|it| grant.is_some() && it.count > 0)?.count -= 1;
            *used.entry(kind.clone()).or_default() += 1;
            Some(())
        };
        let are_short = runs.iter().map(|run| spend(run).is_some()).collect();
        if !self.has_backlog {
            self.credits.values_mut().for_each(|it| it.count = it.count.min(IDLE_CREDITS));
        }
        if !runs.is_empty() && !self.last_was_beat {
            let is_short =
                runs.iter().filter(|run| used.contains_key(&run.kind)).count() * 2 > runs.len();
            self.last_batch = is_short.then_some(Batch { fetched_at: now, used_credits: used });
        }
        are_short
    }

    /// Limits a poll to the runs that it can claim, because placing the others costs several times as much. The limit
    /// is for all kinds together, because a limit for one kind would give its slots to runs of a lower priority.
    pub(super) fn fetch_limit(&self, now: Time, is_beat: bool) -> FetchLimit {
        let Some(Batch { fetched_at: at, used_credits: used }) = &self.last_batch else {
            return FetchLimit::AtMost(usize::MAX);
        };
        let credits: usize = used.keys().map(|kind| self.credits(kind)).sum();
        let expects_credits = self.has_backlog && used.values().sum::<usize>() >= IDLE_CREDITS;
        if credits < IDLE_CREDITS && expects_credits && now < *at + CREDIT_TIMEOUT {
            FetchLimit::Wait(*at + CREDIT_TIMEOUT)
        } else if is_beat && now < *at + BUSY_WINDOW {
            // A heartbeat claims nothing, so leave the runs to the poll that follows it.
            FetchLimit::Wait(now)
        } else {
            FetchLimit::AtMost(credits.clamp(IDLE_CREDITS, MAX_BATCH))
        }
    }
}
