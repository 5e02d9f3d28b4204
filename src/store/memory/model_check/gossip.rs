//! The cluster, reduced to its results: where a task loop starts and stops, and what each node sees.

use std::time::Duration;

use super::Bug;
use super::database::RUN;
use super::node::{Node, Task, Waiter, finish};
use super::world::{SESSIONS, World};
use crate::rules::machine::QUIET_PERIOD;
use crate::rules::rows::claimant::{ClaimContext, Claimant, Input};
use crate::rules::rows::placement::{PlacementResult, Step};
use crate::rules::rows::stale::{ROW_READ_INTERVAL, ReviewOutcome};
use crate::rules::rows::{GossipedRun, GossipedState, Liveness};

/// How gossip gives a task to a node.
#[derive(Clone, Copy, PartialEq)]
enum Arrival {
    Resumed,
    New,
    Quiet,
}

pub(super) const FAILURE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event {
    Handover,
    Crash,
    /// The nodes lose their link for a while. Both reach the store.
    Partition,
    /// The same, and each takes the other for dead, because its port refuses connections.
    Firewall,
    /// The task stops, and gossip starts it nowhere.
    Forgotten,
    /// The failover loses all changes from now on.
    StandbyLags,
    /// Late requests are lost with their connections.
    Failover,
    /// Late requests reach the new server.
    FailoverBehindProxy,
}

impl World {
    pub(super) fn is_linked(&self) -> bool {
        self.partition.is_none() && self.nodes.iter().all(|it| !it.is_dead)
    }

    pub(super) fn peer_of(&self, at: usize) -> Liveness {
        match self.partition {
            _ if self.nodes[1 - at].is_dead => Liveness::Ended,
            Some((Event::Firewall, _)) => Liveness::Ended,
            Some((_, since)) if self.now.since(since) >= FAILURE_TIMEOUT => Liveness::Silent,
            _ => Liveness::Reachable,
        }
    }

    pub(super) fn gossiped(&self, at: usize) -> Option<GossipedRun> {
        let state = match &self.nodes[at] {
            Node { task: Some(_), .. } | Node { sees_claim: true, .. } => GossipedState::Running,
            Node { sees_end: true, .. } => GossipedState::Finished,
            _ => return None,
        };
        Some(GossipedRun { run: RUN, state, has_row: true, is_expired: false })
    }

    pub(super) fn allows(&self, event: Event, at: usize) -> bool {
        match event {
            Event::Handover | Event::Forgotten => self.is_linked() && self.nodes[at].task.is_some(),
            Event::Crash => true,
            _ => at == 0,
        }
    }

    pub(super) fn cause(&mut self, event: Event, at: usize) {
        match event {
            Event::Handover => {
                self.stop_task(at);
                self.start_task(
                    1 - at,
                    ClaimContext {
                        predecessor: Some(SESSIONS[at].into()),
                        ..ClaimContext::default()
                    },
                    Arrival::Resumed,
                );
            }
            Event::Crash => self.kill(at),
            Event::Partition | Event::Firewall => self.partition = Some((event, self.now)),
            Event::Forgotten => self.stop_task(at),
            Event::StandbyLags => self.database.stop_replication(),
            Event::Failover | Event::FailoverBehindProxy => {
                self.late.retain(|_| event == Event::FailoverBehindProxy);
                self.database.fail_over(self.bug != Some(Bug::FailoverKeepsGeneration));
                self.may_rob_owner = true;
            }
        }
    }

    /// Gossip retracts no claim that has ended during the partition.
    pub(super) fn heal(&mut self) {
        self.partition = None;
        for at in 0..2 {
            self.nodes[at].has_relinked = true;
            self.nodes[at].sees_claim |= self.has_published(1 - at);
        }
        self.resolve_conflict();
    }

    fn has_published(&self, at: usize) -> bool {
        self.nodes[at].task.as_ref().is_some_and(|it| it.quiet_until.is_none())
    }

    /// Publishes the node's task, if it is quiet.
    pub(super) fn reveal(&mut self, at: usize) {
        if self.nodes[at].task.as_mut().and_then(|it| it.quiet_until.take()).is_some() {
            self.publish(at);
            self.resolve_conflict();
        }
    }

    /// A published claim makes its rival reveal itself. Then the lower epoch stops.
    fn resolve_conflict(&mut self) {
        if !(self.is_linked() && (0..2).any(|at| self.has_published(at))) {
            return;
        }
        (0..2).for_each(|at| self.reveal(at));
        if let [Some(a), Some(b)] = self.nodes.each_ref().map(|it| it.task.as_ref()) {
            let loser = usize::from(b.claim_epoch < a.claim_epoch);
            self.nodes[loser].has_lost_task = true;
            self.stop_task(loser);
        }
    }

    pub(super) fn may_take_over(&self, at: usize) -> bool {
        let node = &self.nodes[at];
        node.sees_claim && node.task.is_none() && self.peer_of(at) != Liveness::Reachable
    }

    pub(super) fn take_over(&mut self, at: usize) {
        let follows_refusal = self.peer_of(at) == Liveness::Ended;
        let predecessor = follows_refusal.then(|| SESSIONS[1 - at].into());
        self.nodes[at].sees_claim = false;
        self.start_task(
            at,
            ClaimContext {
                predecessor,
                only_port_refused: follows_refusal,
                ..ClaimContext::default()
            },
            Arrival::Resumed,
        );
    }

    /// Takes one step of a placement. An offered run starts on `target`.
    pub(super) fn place(&mut self, at: usize, target: usize) {
        let (now, gossiped) = (self.clocks(), self.gossiped(at));
        let node = &mut self.nodes[at];
        let (mut placement, _) = node.placement.take().unwrap();
        node.placed = Some(PlacementResult::Taken);
        let is_own = node.kept_grant.is_some() || placement.is_quiet();
        if is_own && target == at && placement.may_start_here(now, gossiped) {
            let arrival = if placement.is_quiet() { Arrival::Quiet } else { Arrival::New };
            return self.start_task(at, ClaimContext::default(), arrival);
        }
        node.release_kept_grant(Waiter::Nobody);
        match placement.step(now, gossiped) {
            Step::Offer => self.start_task(target, ClaimContext::default(), Arrival::New),
            Step::StoreEnd { .. } => node.write(finish(None), Waiter::Nobody),
            Step::AwaitGossip { until, .. } if self.now < until => {
                (node.placed, node.placement) = (None, Some((placement, Some(until))));
            }
            Step::End(placed)
            | Step::AwaitGossip { result: Some(placed), drops_claim: false, .. } => {
                node.placed = Some(placed);
            }
            other => unreachable!("nothing in this model causes {other:?}"),
        }
    }

    pub(super) fn review_claim(&mut self, at: usize) {
        let (review, _) = self.nodes[at].review.take().unwrap();
        let winner = SESSIONS[if self.nodes[at].task.is_some() { at } else { 1 - at }];
        let row = self.database.row().filter(|_| self.bug != Some(Bug::DropsClaimsUnread));
        match review.judge(row.as_ref(), Some(winner)) {
            ReviewOutcome::Keep => {}
            ReviewOutcome::Drop => {
                self.has_dropped_owners_claim |= self.is_owner(1 - at);
                self.nodes[at].sees_claim = false;
            }
            ReviewOutcome::ReadAgain(review) => {
                self.nodes[at].review = Some((review, self.now + ROW_READ_INTERVAL));
            }
        }
    }

    fn start_task(&mut self, at: usize, terms: ClaimContext, arrival: Arrival) {
        let (node, is_fresh) = (&mut self.nodes[at], arrival != Arrival::Resumed);
        if node.task.is_some() {
            return;
        }
        self.claim_epoch += 1;
        let token = node.kept_grant.take_if(|_| is_fresh);
        node.release_kept_grant(Waiter::Nobody);
        let (steps, writer) = node.replica.clone().filter(|_| !is_fresh).unzip();
        node.task = Some(Task {
            claim_epoch: self.claim_epoch,
            claimant: Claimant::new(ClaimContext {
                run: RUN,
                conflict_timeout: FAILURE_TIMEOUT,
                ..terms
            }),
            is_fresh,
            is_granted_by_poll: token.is_some(),
            token,
            is_on_standby: false,
            quiet_until: (arrival == Arrival::Quiet).then_some(self.now + QUIET_PERIOD),
            next_step: None,
            steps: steps.unwrap_or_default(),
            writer,
        });
        self.publish(at);
        self.tell_claimant(at, Input::Ready);
        if arrival != Arrival::Quiet && self.is_linked() {
            self.reveal(1 - at);
        }
    }

    fn stop_task(&mut self, at: usize) {
        let task = self.remove_task(at);
        if !task.is_on_standby {
            self.nodes[at].release(task.held(), Waiter::Nobody);
        }
    }

    /// The store has refused the task. It is released in gossip, and claimed again.
    pub(super) fn restart_task(&mut self, at: usize) {
        self.remove_task(at);
        self.start_task(at, ClaimContext::default(), Arrival::Resumed);
    }

    pub(super) fn end_task(&mut self, at: usize) {
        self.nodes[at].sees_end = true;
        self.remove_task(at);
    }

    fn remove_task(&mut self, at: usize) -> Task {
        let task = self.nodes[at].task.take().unwrap();
        self.nodes[at].has_freed_slot = true;
        self.publish(at);
        task
    }

    fn publish(&mut self, at: usize) {
        if self.is_linked() {
            self.nodes[1 - at].sees_claim = self.has_published(at);
            self.nodes[1 - at].sees_end |= self.nodes[at].sees_end;
            // The machine ignores the verdict on a claim that has changed.
            self.nodes[1 - at].review = None;
        }
    }
}
