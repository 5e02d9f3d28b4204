//! A node's poller, its queue of writes and its task loop, without async code.

use std::mem::take;
use std::time::Duration;

use bytes::Bytes;

use super::database::{NAME, RUN, Reply, Request, WORK};
use super::gossip::FAILURE_TIMEOUT;
use super::world::{SESSIONS, World};
use super::{Bug, Hashed, Start};
use crate::checkpoint::testing::session;
use crate::rules::claim::{Phase, Spec};
use crate::rules::ids::RunId;
use crate::rules::lease::Epoch;
use crate::rules::rows::claimant::{self, Claimant, Step};
use crate::rules::rows::placement::{Placement, PlacementResult};
use crate::rules::rows::stale::ClaimReview;
use crate::rules::rows::{
    Capacity, ClusterSurvey, Input, KindCapacity, Liveness, Output, Poll, PollShare, Reconciler,
    Wait,
};
use crate::rules::time::Time;
use crate::store::client::poll_claims::held_by_poll;
use crate::store::facts::{Receipt, Resume};
use crate::store::{Answer, Change, Checkpoint, Claim, End, Held, Offer, Polled, Work};

/// The task stores so many checkpoints, and ends with its next step.
const CHECKPOINTS: usize = 2;
const STEP: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub(super) struct Node {
    pub(super) is_dead: bool,
    pub(super) reconciler: Reconciler,
    wait: Option<Wait>,
    /// The changes since the poller's last turn.
    pub(super) is_notified: bool,
    pub(super) has_freed_slot: bool,
    pub(super) placed: Option<PlacementResult>,
    has_released: bool,
    pub(super) poll: Option<Poll>,
    /// The first is on its way, and is repeated until it is answered.
    pub(super) writes: Vec<(Hashed<Change>, Waiter)>,
    /// By [`Channel`]: the reply on its way, and the time by which it arrives.
    pub(super) late_replies: [Option<(Reply, Time)>; 2],
    has_failed: [bool; 2],
    write_failed_at: Option<Time>,
    pub(super) kept_grant: Option<Epoch>,
    /// The placement, and the end of its wait for news.
    pub(super) placement: Option<(Placement, Option<Time>)>,
    /// The review, and the time of its next read.
    pub(super) review: Option<(ClaimReview, Time)>,
    pub(super) task: Option<Task>,
    /// The newest state that this node has seen, and the node that wrote it.
    pub(super) replica: Option<(Vec<u8>, usize)>,
    /// Gossip shows a claim of the other node.
    pub(super) sees_claim: bool,
    pub(super) sees_end: bool,
    reaches_peer: bool,
    pub(super) has_relinked: bool,
    pub(super) has_lost_task: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Channel {
    Polls,
    Writes,
}

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(super) enum Waiter {
    Nobody,
    Poller,
    /// The task loop with this claim epoch.
    Task(u8),
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(super) struct Task {
    pub(super) claim_epoch: u8,
    pub(super) claimant: Claimant,
    pub(super) is_fresh: bool,
    /// The node that wrote the state which the task has brought.
    pub(super) writer: Option<usize>,
    pub(super) is_granted_by_poll: bool,
    pub(super) token: Option<Epoch>,
    pub(super) is_on_standby: bool,
    /// The task stays out of gossip until then.
    pub(super) quiet_until: Option<Time>,
    pub(super) next_step: Option<Time>,
    /// The task's state: the claim epoch under which each step ran.
    pub(super) steps: Vec<u8>,
}

impl Task {
    pub(super) fn held(&self) -> Held {
        let lease = if self.is_granted_by_poll { 0 } else { self.claim_epoch.into() };
        Held { lease, epoch: self.token.unwrap_or_default() }
    }
}

impl Node {
    pub(super) fn request(&self, channel: Channel) -> Option<Request> {
        match channel {
            Channel::Polls => self.poll.clone().map(Request::Poll),
            Channel::Writes => self.writes.first().map(|it| Request::Write(it.0.clone())),
        }
    }

    /// Whether the task has moved on while its claim was on its way to the store.
    pub(super) fn sends_abandoned_claim(&self) -> bool {
        let (change, waiter) = &self.writes[0];
        matches!(**change, Change::Claim(_))
            && self.task.as_ref().is_none_or(|it| *waiter != Waiter::Task(it.claim_epoch))
    }

    pub(super) fn is_store_up(&self) -> bool {
        self.has_failed == [false; 2]
    }

    pub(super) fn write(&mut self, change: Change, waiter: Waiter) {
        self.writes.push((Hashed::new(change), waiter));
    }

    pub(super) fn release(&mut self, held: Held, waiter: Waiter) {
        self.write(Change::Keep { held, checkpoint: None, release: true }, waiter);
    }

    pub(super) fn release_kept_grant(&mut self, waiter: Waiter) {
        if let Some(epoch) = self.kept_grant.take() {
            self.release(held_by_poll(epoch), waiter);
        }
    }
}

pub(super) fn finish(held: Option<Held>) -> Change {
    let (end, retention) = (End::Finished(Bytes::new()), Duration::from_secs(3600));
    Change::End { held, end, checkpoint: None, retention }
}

impl World {
    /// When the poller takes its next turn, unless it awaits the answer to a poll.
    pub(super) fn next_turn(&self, at: usize) -> Option<Time> {
        let node = Some(&self.nodes[at]).filter(|it| it.poll.is_none() && !it.is_dead)?;
        let wait = node.wait?;
        let has_slot = wait.for_slot && (node.has_freed_slot || node.placed.is_some());
        Some(if node.is_notified || has_slot { self.now } else { wait.until })
    }

    pub(super) fn take_turn(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let slots = usize::from(node.task.is_none());
        let kind = KindCapacity {
            kind: WORK.kind.clone(),
            slots,
            waiting_for_slot: 0,
            share: PollShare::Even { least_load: 0 },
            short_ends: 0,
            is_shared: false,
        };
        let is_store_up = node.is_store_up();
        node.has_freed_slot = false;
        let inputs = [
            Some(if take(&mut node.is_notified) { Input::Notified } else { Input::Timeout }),
            node.placed.take().map(|it| Input::Placed(NAME.clone(), it)),
            take(&mut node.has_released).then_some(Input::Released),
            Some(Input::Capacity(Capacity {
                slots,
                load: usize::from(self.start == Start::Placed),
                quiet_runs: 0,
                kinds: vec![kind],
                takes_sleepers: true,
                is_store_up,
            })),
        ];
        inputs.into_iter().flatten().for_each(|input| self.give(at, input));
    }

    fn give(&mut self, at: usize, input: Input) {
        let now = self.clocks();
        for output in self.nodes[at].reconciler.handle(now, input) {
            self.perform(at, output);
        }
        let node = &mut self.nodes[at];
        node.wait = Some(node.reconciler.wait(now, node.is_store_up()));
    }

    fn perform(&mut self, at: usize, output: Output) {
        let (node, peer) = (&mut self.nodes[at], SESSIONS[1 - at]);
        match output {
            Output::Poll(mut poll) => {
                poll.again &= self.bug != Some(Bug::NeverAgain);
                poll.evict.retain(|_| self.bug != Some(Bug::NeverEvicts));
                node.poll = Some(poll);
            }
            Output::ExchangeCommands { fetched, .. } => {
                self.give(at, Input::CommandsExchanged { fetched, has_stored_pause: false });
            }
            Output::Survey(beat) => {
                let cluster = self.survey(at);
                self.give(at, Input::Surveyed(beat, cluster));
            }
            Output::KeepGrant { epoch, .. } => node.kept_grant = Some(epoch),
            Output::ReleaseGrant(..) => node.release_kept_grant(Waiter::Nobody),
            Output::ReleaseAndReport(..) => node.release_kept_grant(Waiter::Poller),
            Output::ReleaseUnused(grants) => {
                let is_used = node.kept_grant.is_some()
                    || node.task.as_ref().is_some_and(|it| !it.is_on_standby);
                if !is_used && self.bug != Some(Bug::KeepsLostGrants) {
                    node.release(held_by_poll(grants[0].2), Waiter::Poller);
                }
            }
            Output::Place(_, placement) => node.placement = Some((placement, None)),
            Output::ReviewClaims(_) => {
                if node.sees_claim && self.bug != Some(Bug::NeverReviewsClaims) {
                    node.review =
                        ClaimReview::begin(RUN, peer.into(), &Phase::Running).zip(Some(self.now));
                }
            }
            Output::CheckGrants => {
                if let Some(task) =
                    node.task.as_ref().filter(|it| it.token.is_some() && node.writes.is_empty())
                {
                    let check =
                        Change::Keep { held: task.held(), checkpoint: None, release: false };
                    node.write(check, Waiter::Task(task.claim_epoch));
                }
            }
            Output::AnnounceBeat { reachable, .. } => {
                node.reaches_peer = reachable.contains(peer);
                if node.task.as_mut().is_some_and(|it| take(&mut it.is_on_standby)) {
                    self.tell_claimant(at, claimant::Input::Ready);
                }
            }
            Output::RevealQuietRuns if self.bug == Some(Bug::NeverReveals) => {}
            Output::RevealQuietRuns => self.reveal(at),
            Output::RefreshSignals(_) | Output::LogEviction(_) | Output::ReviewPauses => {}
            other => unreachable!("nothing in this model causes {other:?}"),
        }
    }

    fn survey(&mut self, at: usize) -> ClusterSurvey {
        let (view, peer) = (self.peer_of(at), SESSIONS[1 - at]);
        let node = &mut self.nodes[at];
        ClusterSurvey {
            sessions: [(SESSIONS[at].into(), Liveness::Reachable), (peer.into(), view)].into(),
            relinked: take(&mut node.has_relinked).then(|| session(peer)).into_iter().collect(),
            silence_floor: FAILURE_TIMEOUT,
            has_lost_task: take(&mut node.has_lost_task),
            write_failed_at: node.write_failed_at,
            is_reviewing_claims: node.review.is_some(),
            ..ClusterSurvey::default()
        }
    }

    /// The node gets an error for its request.
    pub(super) fn fail(&mut self, at: usize, channel: Channel) {
        let node = &mut self.nodes[at];
        node.has_failed[channel as usize] = true;
        let poll = node.poll.take_if(|_| channel == Channel::Polls);
        // A poll that claims also counts as a write.
        if poll.as_ref().is_none_or(|it| it.claims.contains(&1)) {
            node.write_failed_at = Some(self.now);
        }
        if poll.is_some() {
            self.give(at, Input::PollFailed);
            self.is_hidden_in_outage |=
                self.nodes[at].task.as_ref().is_some_and(|it| it.quiet_until.is_some());
        }
    }

    pub(super) fn receive(&mut self, at: usize, channel: Channel, reply: Reply) {
        let node = &mut self.nodes[at];
        node.has_failed[channel as usize] = false;
        match reply {
            Reply::Poll(assigned) => {
                let answer = Polled::clone(&assigned).into_facts(&Receipt {
                    received: self.now,
                    knows_controls: true,
                    decode: |Work { kind, args, .. }, name, uuid| {
                        Ok(Spec {
                            name,
                            run: RunId { number: 0, uuid },
                            kind,
                            args,
                            nodes: None,
                            context: None,
                        })
                    },
                });
                let poll = node.poll.take().unwrap();
                self.give(at, Input::Answered(poll, answer));
            }
            Reply::Write(answer) => match node.writes.remove(0) {
                (_, Waiter::Poller) => node.has_released = true,
                (change, Waiter::Task(of))
                    if node.task.as_ref().is_some_and(|it| it.claim_epoch == of) =>
                {
                    self.tell_task(at, &change, Answer::clone(&answer));
                }
                _ => {}
            },
        }
    }

    fn tell_task(&mut self, at: usize, change: &Change, answer: Answer) {
        let node = &mut self.nodes[at];
        let task = node.task.as_mut().unwrap();
        if let Answer::Holds(epoch) | Answer::HoldsFrom(epoch, _) = answer {
            task.token = Some(epoch);
        }
        match (change, answer) {
            (Change::Claim(_), answer) => {
                let (input, resume) =
                    answer.into_facts(|it| it == SESSIONS[at] || node.reaches_peer);
                if let Some(Resume::FromRow(stored)) = resume
                    && self.bug != Some(Bug::IgnoresStoredState)
                {
                    task.steps = stored.map(|it| it.bytes.into()).unwrap_or_default();
                }
                self.tell_claimant(at, input);
            }
            (Change::Keep { checkpoint: Some(_), .. }, Answer::Holds(_)) => {
                task.next_step = Some(self.now + STEP);
            }
            (Change::Keep { .. }, Answer::Holds(_)) => {}
            (Change::End { .. }, Answer::Ended(..)) => self.end_task(at),
            _ => self.restart_task(at),
        }
    }

    pub(super) fn tell_claimant(&mut self, at: usize, input: claimant::Input) {
        let has_stopped = self.nodes[1 - at].is_dead || self.bug == Some(Bug::TrustsFirewall);
        let task = self.nodes[at].task.as_mut().unwrap();
        match task.claimant.step(self.now, input) {
            Step::WatchHeartbeat(_) => {
                self.tell_claimant(at, claimant::Input::Heartbeat { has_stopped });
            }
            Step::Claim { .. } if task.is_granted_by_poll => {
                self.tell_claimant(at, claimant::Input::Granted);
            }
            Step::Claim { take_from: over, reopens_failed_run: revives } => {
                let over = match self.bug {
                    Some(Bug::NeverOverrides) => None,
                    Some(Bug::AlwaysOverrides) => Some(SESSIONS[1 - at].into()),
                    _ => over,
                };
                let offer = task.writer.zip(task.steps.last()).map(|(writer, epoch)| Offer {
                    writer: Some(SESSIONS[writer].into()),
                    lease: (*epoch).into(),
                    seq: task.steps.len() as u64,
                });
                let (lease, fresh, waiter) =
                    (task.held().lease, task.is_fresh, Waiter::Task(task.claim_epoch));
                let claim = Claim { work: WORK.clone(), lease, over, offer, fresh, revives };
                self.nodes[at].write(Change::Claim(claim), waiter);
            }
            Step::Standby(_) => task.is_on_standby = true,
            Step::Run => task.next_step = Some(self.now + STEP),
            Step::End(_) => self.end_task(at),
            other => unreachable!("nothing in this model causes {other:?}"),
        }
    }

    pub(super) fn end_step(&mut self, at: usize) {
        let task = self.nodes[at].task.as_mut().unwrap();
        task.next_step = None;
        task.steps.push(task.claim_epoch);
        let state = Checkpoint { seq: task.steps.len() as u64, bytes: task.steps.clone().into() };
        let change = match task.steps.len() > CHECKPOINTS {
            true => finish(Some(task.held())),
            false => Change::Keep { held: task.held(), checkpoint: Some(state), release: false },
        };
        let (waiter, steps) = (Waiter::Task(task.claim_epoch), task.steps.clone());
        self.nodes[at].write(change, waiter);
        let is_linked = self.is_linked();
        for to in (0..2).filter(|to| steps.len() <= CHECKPOINTS && (*to == at || is_linked)) {
            self.nodes[to].replica = Some((steps.clone(), at));
        }
        self.reveal(at);
    }
}
