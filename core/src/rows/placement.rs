//! Brings a run that the store has assigned to this node into gossip, which may be out of date.

use std::mem::replace;
use std::time::Duration;

use uuid::Uuid;

use super::{BEAT_INTERVAL, Clocks, GossipedRun, GossipedState, POLL_GRANT_TIMEOUT};
use crate::backoff::Backoff;
use crate::time::Time;

/// The delay before a run that no node has taken is offered again.
pub const OFFER_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// How long a node waits for gossip to catch up, when the store assigns it a task that gossip shows as running. Such a
/// task is moving, or has fallen asleep or failed, because the store assigns no task whose node may still write its
/// row.
const GOSSIP_UPDATE_TIMEOUT: Duration = Duration::from_secs(2);
/// After a stall this long, the store may have evicted this session, given its runs to other nodes, and forgotten which
/// runs the session watches.
pub const MAX_POLL_GAP: Duration = Duration::from_secs(5);

/// The reason why the store has assigned a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Origin {
    /// The run leaves the queue.
    Queued,
    /// The run had left the queue before, and has lost its assignee.
    Orphaned,
    /// The run had failed, and was retried.
    Retried,
    Woken,
}

/// The result of a placement. Unless the run is taken, the next poll returns it to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PlacementResult {
    Taken,
    /// The run has lost its slot to another task. If this node kept the run, other nodes would give
    /// their next free slots to tasks that are behind it in the queue.
    NoSlot,
    /// This node's view of the run may be out of date, and the store has to check that a node runs it.
    Unverified,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    End(PlacementResult),
    /// Offer the run to the cluster. If no node takes it, back off and ask for the next step.
    Offer,
    /// Cancel the earlier run that gossip shows, and then offer this one. The store has ended the earlier run, but a
    /// halted run makes no write from which it could learn that.
    CancelEarlier,
    /// Write the end that gossip shows to the row. Offer the run instead if gossip has lost the result, or if
    /// `unless_undoing` is set and the row has undos left.
    StoreEnd {
        unless_undoing: bool,
    },
    /// Ask for the next step when gossip changes. If nothing changes by `until`, drop the claim if `drops_claim` is
    /// set. Then end with `result`, or offer the run if that is `None`.
    AwaitGossip {
        until: Time,
        drops_claim: bool,
        result: Option<PlacementResult>,
    },
}

/// Decides the steps for one assigned run, until a node of the cluster has taken it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Placement {
    run: Uuid,
    origin: Origin,
    is_quiet: bool,
    /// The time of the last step on the boot clock, or of the poll before the first step.
    last_step_at: Time,
    first_step_at: Option<Time>,
    backoff: Backoff,
}

impl Placement {
    pub(super) const fn new(run: Uuid, origin: Origin, polled: Time) -> Self {
        Self {
            run,
            origin,
            is_quiet: false,
            last_step_at: polled,
            first_step_at: None,
            backoff: OFFER_BACKOFF,
        }
    }

    pub(super) const fn with_quiet(self, is_quiet: bool) -> Self {
        Self { is_quiet, ..self }
    }

    /// Whether this node is too busy to announce the run. It then starts here, even if the poll has not claimed it.
    pub const fn is_quiet(&self) -> bool {
        self.is_quiet
    }

    pub const fn origin(&self) -> Origin {
        self.origin
    }

    /// Whether the run may start on this node, because it is quiet or the poll has got its write permission (grant).
    /// If not, the node must release that grant before it calls [`step`](Self::step).
    pub fn may_start_here(&self, now: Clocks, gossiped: Option<GossipedRun>) -> bool {
        now.boot.since(self.last_step_at) < POLL_GRANT_TIMEOUT
            && gossiped.is_none_or(|it| it.run < self.run && it.state.is_ended())
    }

    /// Compares the assignment with what gossip shows under the run's name.
    pub fn step(&mut self, now: Clocks, gossiped: Option<GossipedRun>) -> Step {
        let until = *self.first_step_at.get_or_insert(now.timer) + GOSSIP_UPDATE_TIMEOUT;
        if now.boot.since(replace(&mut self.last_step_at, now.boot)) > MAX_POLL_GAP {
            return Step::End(PlacementResult::Unverified);
        }
        match gossiped {
            Some(it) if it.run == self.run => self.step_for_same_run(it, until),
            Some(it) if it.run < self.run && it.state.is_on_node() => {
                Step::AwaitGossip { until, drops_claim: true, result: None }
            }
            Some(it) if it.run < self.run && it.state == GossipedState::Halted => {
                Step::CancelEarlier
            }
            // Offering an outdated run for ever would keep the name's later runs waiting.
            Some(it) if it.run > self.run && now.timer >= until => {
                Step::End(PlacementResult::Unverified)
            }
            _ => Step::Offer,
        }
    }

    fn step_for_same_run(
        &self,
        GossipedRun { state, has_row, .. }: GossipedRun,
        until: Time,
    ) -> Step {
        let is_retried = self.origin == Origin::Retried;
        let drops_claim = self.origin == Origin::Woken && state.is_on_node();
        let doubt =
            Step::AwaitGossip { until, drops_claim, result: Some(PlacementResult::Unverified) };
        match state {
            GossipedState::Running => doubt,
            // The attempt before the retry may have failed before gossip reported its start.
            GossipedState::Starting | GossipedState::Released
                if matches!(self.origin, Origin::Retried | Origin::Woken) =>
            {
                doubt
            }
            GossipedState::Starting
            | GossipedState::InTransit
            | GossipedState::Released
            | GossipedState::Halted => Step::End(PlacementResult::Taken),
            GossipedState::Asleep | GossipedState::Superseded => Step::Offer,
            // The failure in gossip may predate a retry that this node has missed. Or a failover of the store has lost
            // it: then the run must fail again, because only its task loop writes the state for a retry.
            GossipedState::Failed if is_retried || has_row => Step::Offer,
            GossipedState::Failed | GossipedState::Finished => {
                Step::StoreEnd { unless_undoing: false }
            }
            // A node may have ended the run without knowing that it has work to undo.
            GossipedState::Cancelled => Step::StoreEnd { unless_undoing: is_retried },
        }
    }

    /// Whether a refused offer ends the placement with [`PlacementResult::NoSlot`] if this node is full. A
    /// node with a free slot keeps the run, because its next poll would only fetch the run again.
    pub fn is_overdue(&self, now: Clocks) -> bool {
        self.first_step_at.is_some_and(|began| now.timer.since(began) >= BEAT_INTERVAL)
    }

    /// Returns the pause after a refused offer.
    pub fn back_off(&mut self) -> Duration {
        self.backoff.next_delay()
    }
}
