//! One state of the model, and the moves that lead on from it.
//!
//! All moves that are due happen in every order. Time passes only when none is due.

use std::time::Duration;

use super::database::{Database, Reply, Request};
use super::gossip::{Event, FAILURE_TIMEOUT};
use super::node::{Channel, Node};
use super::{Bug, Case, Start};
use crate::rules::rows::{
    BEAT_INTERVAL, Clocks, GossipedState, MAX_ANNOUNCED, Reconciler, Settings,
};
use crate::rules::time::Time;
use crate::store::MAX_WOKEN;

pub(super) const SESSIONS: [&str; 2] = ["a", "b"];
/// Long enough for the other node to evict the node that waits, if they have no link.
const LATEST_ANSWER: Duration = Duration::from_secs(4);
const LONGEST_PARTITION: Duration = Duration::from_secs(5);

/// A node repeats a request that has failed. So with a lost answer or a late request, the store serves it twice.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    LostRequest,
    LostAnswer,
    /// The node gets an error, and the store gets the request at any later moment.
    LateRequest,
    /// The node gets the answer at any later moment.
    LateAnswer,
}

/// The numbers are those of nodes, except in `ServeLate`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Move {
    /// The store serves the request, and the node gets the answer.
    Serve(usize, Channel),
    Disturb(usize, Channel, Fault),
    ServeLate(usize),
    ReceiveLate(usize, Channel),
    Place {
        at: usize,
        target: usize,
    },
    ReviewClaim(usize),
    EndStep(usize),
    TakeOver(usize),
    Reveal(usize),
    Cause(Event, usize),
    Heal,
    WaitUntil(Time),
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(super) struct World {
    pub(super) now: Time,
    pub(super) nodes: [Node; 2],
    pub(super) database: Database,
    /// The late requests: the sender, the request, and the time by which it reaches the store.
    pub(super) late: Vec<(usize, Request, Time)>,
    /// The kind of the current partition, and the time at which it began.
    pub(super) partition: Option<(Event, Time)>,
    pub(super) claim_epoch: u8,
    pub(super) start: Start,
    pub(super) bug: Option<Bug>,
    events: &'static [Event],
    budget: u8,
    pub(super) unowned_for: Duration,
    /// A failover, or a stalled poll during a partition, may cost the owner its row (Rule 30).
    pub(super) may_rob_owner: bool,
    pub(super) has_robbed_owner: bool,
    pub(super) has_dropped_owners_claim: bool,
    pub(super) is_hidden_in_outage: bool,
}

impl World {
    /// The nodes beat half a second apart, and have just been notified of the run.
    pub(super) fn new(case: &Case, start: Start) -> Self {
        let mut world = Self {
            now: Time::ZERO,
            nodes: Default::default(),
            database: Database::new(case.bug != Some(Bug::NoFencing)),
            late: Vec::new(),
            partition: None,
            claim_epoch: 0,
            start,
            bug: case.bug,
            events: case.events,
            budget: case.budget,
            unowned_for: Duration::ZERO,
            may_rob_owner: false,
            has_robbed_owner: false,
            has_dropped_owners_claim: false,
            is_hidden_in_outage: false,
        };
        for at in 0..2 {
            let is_busy = matches!(start, Start::Quiet | Start::QuietWithKey);
            let settings = Settings {
                max_woken: MAX_WOKEN,
                max_announced: if is_busy { 0 } else { MAX_ANNOUNCED },
                predecessors: Vec::new(),
            };
            world.nodes[at].reconciler = Reconciler::new(settings);
            world.now = Time::ZERO + BEAT_INTERVAL / 2 * at as u32;
            world.take_turn(at);
            world.exchange(at, Channel::Polls);
            world.nodes[at].is_notified = true;
        }
        world.database.enqueue(start == Start::QuietWithKey);
        world.run_pollers();
        world
    }

    pub(super) const fn clocks(&self) -> Clocks {
        Clocks { timer: self.now, boot: self.now }
    }

    pub(super) const fn age(&self) -> Duration {
        self.now.since(Time::ZERO)
    }

    /// Whether the node runs the task, with a token that the store accepts.
    pub(super) fn is_owner(&self, at: usize) -> bool {
        self.nodes[at]
            .task
            .as_ref()
            .is_some_and(|it| self.database.accepts(SESSIONS[at], it.held()))
    }

    fn has_settled(&self) -> bool {
        let is_idle = |it: &Node| {
            it.task.is_none()
                && it.placement.is_none()
                && it.writes.is_empty()
                && it.poll.is_none()
                && !it.sees_claim
        };
        self.database.has_end() && self.late.is_empty() && self.nodes.iter().all(is_idle)
    }

    pub(super) fn moves(&self, case: &Case, moves: &mut Vec<Move>) {
        let may_disturb = self.age() < case.window;
        if let Some(&event) = self.events.first().filter(|_| may_disturb) {
            moves.extend(
                (0..2).filter(|at| self.allows(event, *at)).map(|at| Move::Cause(event, at)),
            );
        }
        if self.has_settled() {
            return;
        }
        let (now, mut deadlines) = (self.now, Vec::new());
        let mut between = |from: Time, until: Time, next: Move| {
            deadlines.push(until);
            moves.extend((from <= now).then_some(next));
        };
        for (at, node) in self.nodes.iter().enumerate().filter(|(_, it)| !it.is_dead) {
            for channel in [Channel::Polls, Channel::Writes] {
                if let Some((_, until)) = node.late_replies[channel as usize] {
                    between(now, until, Move::ReceiveLate(at, channel));
                } else if node.request(channel).is_some() {
                    between(now, now, Move::Serve(at, channel));
                    for fault in case.faults.iter().filter(|_| may_disturb && self.budget > 0) {
                        between(now, now, Move::Disturb(at, channel, *fault));
                    }
                }
            }
            for (due, next) in self.timers_of(at) {
                due.inspect(|due| between(*due, *due, next));
            }
        }
        for (index, (.., until)) in self.late.iter().enumerate() {
            between(now, *until, Move::ServeLate(index));
        }
        if let Some((_, since)) = self.partition {
            between(now, since + LONGEST_PARTITION, Move::Heal);
            deadlines.extend(Some(since + FAILURE_TIMEOUT).filter(|at| *at > now));
        }
        deadlines.extend((0..2).filter_map(|at| self.next_turn(at)));
        let next = deadlines.into_iter().min().unwrap();
        moves.extend((next > now).then_some(Move::WaitUntil(next)));
        assert!(next > now || !moves.is_empty(), "a feeder spins: {self:?}");
    }

    fn timers_of(&self, at: usize) -> [(Option<Time>, Move); 6] {
        let node = &self.nodes[at];
        let has_no_news = self.gossiped(at).is_some_and(|it| it.state == GossipedState::Running);
        let place = node
            .placement
            .as_ref()
            .map(|(_, until)| until.filter(|_| has_no_news).unwrap_or(self.now));
        [
            (place, Move::Place { at, target: at }),
            (place.filter(|_| self.is_linked()), Move::Place { at, target: 1 - at }),
            (node.review.as_ref().map(|(_, due)| *due), Move::ReviewClaim(at)),
            (node.task.as_ref().and_then(|it| it.next_step), Move::EndStep(at)),
            (node.task.as_ref().and_then(|it| it.quiet_until), Move::Reveal(at)),
            (self.may_take_over(at).then_some(self.now), Move::TakeOver(at)),
        ]
    }

    pub(super) fn apply(&mut self, case: &Case, next: Move) {
        match next {
            Move::Serve(at, channel) => self.exchange(at, channel),
            Move::Disturb(at, channel, fault) => self.disturb(at, channel, fault, case.delay),
            Move::ServeLate(index) => {
                let (at, request, _) = self.late.remove(index);
                self.database.serve(SESSIONS[at], &request);
            }
            Move::ReceiveLate(at, channel) => {
                let (reply, _) = self.nodes[at].late_replies[channel as usize].take().unwrap();
                self.receive(at, channel, reply);
            }
            Move::Place { at, target } => self.place(at, target),
            Move::ReviewClaim(at) => self.review_claim(at),
            Move::EndStep(at) => self.end_step(at),
            Move::TakeOver(at) => self.take_over(at),
            Move::Reveal(at) => self.reveal(at),
            Move::Cause(event, at) => {
                self.events = &self.events[1..];
                self.cause(event, at);
            }
            Move::Heal => self.heal(),
            Move::WaitUntil(time) => {
                self.unowned_for =
                    match (0..2).any(|at| self.is_owner(at)) || self.database.has_end() {
                        true => Duration::ZERO,
                        false => self.unowned_for + time.since(self.now),
                    };
                let misses_beats = |it: &Node| it.late_replies[Channel::Polls as usize].is_some();
                self.may_rob_owner |=
                    self.partition.is_some() && self.nodes.iter().any(misses_beats);
                self.now = time;
            }
        }
        self.run_pollers();
    }

    fn run_pollers(&mut self) {
        for at in 0..2 {
            if self.next_turn(at).is_some_and(|due| due <= self.now) {
                self.take_turn(at);
            }
        }
    }

    fn exchange(&mut self, at: usize, channel: Channel) {
        let reply = self.serve(at, channel);
        self.receive(at, channel, reply);
    }

    fn serve(&mut self, at: usize, channel: Channel) -> Reply {
        let is_late = channel == Channel::Writes && self.nodes[at].sends_abandoned_claim();
        let was_protected = self.is_owner(1 - at) && !self.may_rob_owner && !is_late;
        let reply = self.database.serve(SESSIONS[at], &self.nodes[at].request(channel).unwrap());

        self.has_robbed_owner |= was_protected && !self.is_owner(1 - at);
        reply
    }

    fn disturb(&mut self, at: usize, channel: Channel, fault: Fault, delay: Duration) {
        self.budget -= 1;

        match fault {
            Fault::LateAnswer => {
                let reply = self.serve(at, channel);
                self.nodes[at].late_replies[channel as usize] =
                    Some((reply, self.now + LATEST_ANSWER));
                return;
            }
            Fault::LostRequest => {}
            Fault::LostAnswer => drop(self.serve(at, channel)),
            Fault::LateRequest => {
                self.late.push((at, self.nodes[at].request(channel).unwrap(), self.now + delay));
            }
        }
        self.fail(at, channel);
    }

    pub(super) fn kill(&mut self, at: usize) {
        self.nodes[at] = Node::default();
        self.nodes[at].is_dead = true;
    }
}
