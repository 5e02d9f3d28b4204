//! The writes that wait for the store, in order for each name.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::late_writes::LateWrites;
use super::{LOCKED_BACKOFF, Request};
use crate::rules::ids::Name;
use crate::store::call::{Lane, MAX_SMALL};
use crate::store::pace::Pace;
use crate::store::{Action, Answer, Change, Command, Suspect, Write};

/// A batch ends with so many writes, or once it has so many bytes.
const BATCH: (usize, usize) = (256, 4 << 20);

#[derive(Default)]
pub(super) struct Queue {
    /// Each name that has writes, and none in flight, is here, in `large_turns` or in `delayed`.
    turns: VecDeque<Name>,
    large_turns: VecDeque<Name>,
    /// Names whose next turn comes at a later time.
    delayed: BTreeSet<(Instant, Name)>,
    /// A name keeps its entry while one of its writes is in flight.
    pub(super) writes: BTreeMap<Name, Writes>,
    pace: Pace,
    late: LateWrites,
}

/// The writes of one name.
#[derive(Default)]
pub(super) struct Writes {
    pending: VecDeque<Pending>,
    /// The last pause for a locked record; zero after any other answer.
    pause: Duration,
}

pub(super) struct Pending {
    pub(super) request: Request,
    waiter: Waiter,
    /// It is made once for one call of the public API, and does not count against its task's pace.
    pub(super) is_from_user: bool,
    /// The time from which the delay of a sleep counts.
    since: Instant,
    /// Of a claim: set before the answer, if the store names the run as a suspect.
    pub(super) suspect: Option<Arc<OnceLock<Suspect>>>,
    /// The size of the answer, if the store has deferred the request to the large lane.
    pub(super) answer_bytes: Option<usize>,
}

pub(super) enum Waiter {
    /// The write is dropped unsent if its caller has gone.
    Caller(oneshot::Sender<Answer>),
    Callback(Box<dyn FnOnce(Answer) + Send>),
}

impl Queue {
    pub(super) fn push(&mut self, new: Pending) {
        let writes = self.writes_of(new.request.name());
        writes.retain(|old| !old.is_abandoned() && !new.replaces(old));
        writes.push_back(new);
    }

    pub(super) fn has_large_turns(&self) -> bool {
        !self.large_turns.is_empty()
    }

    /// The queued writes of a name, which gets a turn if it has none.
    fn writes_of(&mut self, name: &Name) -> &mut VecDeque<Pending> {
        if !self.writes.contains_key(name) {
            self.turns.push_back(name.clone());
        }
        &mut self.writes.entry(name.clone()).or_default().pending
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.delayed.first().map(|(at, _)| *at).into_iter().chain(self.late.next_due()).min()
    }

    fn take_due(&mut self, now: Instant) {
        for release in self.late.take_due(now) {
            let writes = self.writes_of(&release.name);
            // A queued write supersedes it: that may be the next claim, or the release with its state.
            if writes.iter().all(|it| matches!(it.request, Request::Command(_))) {
                writes.push_front(Pending::new(release.into(), Waiter::Callback(Box::new(drop))));
            }
        }
        while self.delayed.first().is_some_and(|(at, _)| *at <= now) {
            self.turns.extend(self.delayed.pop_first().map(|(_, name)| name));
        }
    }

    fn next_turn(&mut self, lane: Lane) -> Option<Name> {
        match lane {
            Lane::Small => self.turns.pop_front(),
            Lane::Large => self.large_turns.pop_front(),
        }
    }

    /// Every write passes here on its way to the store, also when it is repeated.
    pub(super) fn take_batch(&mut self, lane: Lane, now: Instant) -> Vec<Pending> {
        self.take_due(now);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH.0
            && bytes < BATCH.1
            && let Some(name) = self.next_turn(lane)
        {
            let writes = &mut self.writes.entry(name.clone()).or_default().pending;
            writes.retain(|pending| !pending.is_abandoned());
            let Some(next) = writes.front() else {
                self.writes.remove(&name);
                continue;
            };
            if lane == Lane::Small && next.is_large() {
                self.large_turns.push_back(name);
                continue;
            }
            if !next.is_from_user
                && let Request::Write(write) = &next.request
                && let Err(later) = self.pace.admit(write, now)
            {
                self.delayed.insert((later, name));
                continue;
            }
            if let Request::Write(write) = &next.request {
                self.late.note_sent(write);
            }
            bytes += next.weight();
            batch.extend(writes.pop_front());
        }
        batch
    }

    /// Queues the writes that were answered `Busy` again, and returns the other answers.
    pub(super) fn settle(
        &mut self,
        batch: Vec<Pending>,
        answers: Vec<Answer>,
        has_failed: bool,
        now: Instant,
    ) -> Vec<(Waiter, Answer)> {
        let mut answered = Vec::new();
        for (pending, answer) in batch.into_iter().zip(answers) {
            let name = pending.request.name().clone();
            if let (Request::Write(write), true) = (&pending.request, has_failed) {
                self.late.note_failure(write, now);
            }
            let Writes { pending: writes, pause } = self.writes.entry(name.clone()).or_default();
            *pause = match answer == Answer::Busy && !has_failed {
                true => LOCKED_BACKOFF.after(*pause),
                false => Duration::ZERO,
            };
            match answer {
                Answer::Busy if writes.iter().any(|new| new.replaces(&pending)) => {}
                Answer::Busy => writes.push_front(pending),
                answer => answered.push((pending.waiter, answer)),
            }
            match (writes.is_empty(), *pause) {
                (true, _) => drop(self.writes.remove(&name)),
                (false, Duration::ZERO) => self.turns.push_back(name),
                (false, pause) => drop(self.delayed.insert((now + pause, name))),
            }
        }
        answered
    }
}

impl Waiter {
    pub(super) fn answer(self, answer: Answer) {
        match self {
            Self::Caller(caller) => drop(caller.send(answer)),
            Self::Callback(then) => then(answer),
        }
    }
}

impl Pending {
    pub(super) fn new(request: Request, waiter: Waiter) -> Self {
        let since = Instant::now();
        Self { request, waiter, is_from_user: false, since, suspect: None, answer_bytes: None }
    }

    /// The bytes of the user's data in the request and its answer, as far as they are known.
    pub(super) fn weight(&self) -> usize {
        self.request.weight() + self.answer_bytes.unwrap_or(0)
    }

    fn is_large(&self) -> bool {
        self.answer_bytes.is_some() || self.request.weight() > MAX_SMALL
    }

    /// The request as of now. The store counts a sleep from its arrival, which an outage delays.
    pub(super) fn to_send(&self) -> Request {
        let mut request = self.request.clone();
        if let Request::Command(Command { action: Action::Sleep(sleep), .. }) = &mut request {
            sleep.delay = sleep.delay.saturating_sub(self.since.elapsed());
        }
        request
    }

    fn is_abandoned(&self) -> bool {
        matches!(&self.waiter, Waiter::Caller(caller) if caller.is_closed())
    }

    /// Whether an earlier write of the name adds nothing to this one.
    fn replaces(&self, old: &Self) -> bool {
        let is_covered = match (&self.request, &old.request) {
            (
                Request::Write(Write {
                    run,
                    change: Change::Keep { held, checkpoint: Some(_), .. },
                    ..
                }),
                Request::Write(Write {
                    run: of,
                    change: Change::Keep { held: before, release: false, .. },
                    ..
                }),
            ) => run == of && held.lease == before.lease,
            (
                Request::Command(Command { run, version: Some(version), .. }),
                Request::Command(Command {
                    run: of,
                    action: Action::Pause | Action::Resume,
                    version: Some(before),
                    ..
                }),
            ) => run == of && version >= before && matches!(self.waiter, Waiter::Callback(_)),
            (new, old) => new == old,
        };
        is_covered && matches!(old.waiter, Waiter::Callback(_))
    }
}
