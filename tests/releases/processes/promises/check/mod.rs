//! Judges a history. It is pure, and knows of the library only what the manual promises.
//!
//! Requests that overlap may take effect in either order, and one with an unknown outcome at any
//! later time. So the checker rejects a history only if no order explains it.
//!
//! To check a new kind of request, add it to `Call` and its traces to `Effect`, and add a file with
//! its rules to [`RULES`]. A rule that lets a case pass unproven must count it under an [`Excuse`].

mod auctions;
mod cases;
mod commands;
mod ends;
mod follow_ups;
mod payments;
mod rooms;
mod signals;
pub mod tests;
mod undos;

use std::collections::BTreeMap;

use self::cases::{Cases, Excuse, Promise};
use super::history::{Entry, What};
use super::protocol::{Answer, Call, Command, Effect, End, Plan, Request};

/// How long an owner may take to learn of a command, while the database is up. It takes milliseconds.
pub const GRACE: u64 = 8_000_000_000;
const NEVER: u64 = u64::MAX;

type Rule = fn(&Task<'_>, &mut Cases) -> Option<(Fault, String)>;

const RULES: [Rule; 11] = [
    commands::stop_is_obeyed,
    commands::retry_is_obeyed,
    commands::task_runs_unless_stopped,
    signals::only_sent_signals_are_read,
    signals::accepted_signals_are_in_the_output,
    ends::only_a_started_task_runs,
    ends::end_has_a_cause_and_is_final,
    ends::started_task_ends,
    undos::undos_have_a_cause_and_an_order,
    undos::cancelled_flow_has_nothing_booked,
    undos::cancel_leads_to_undos,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    IgnoredCommand,
    LostSignal,
    RepeatedSignal,
    /// A call to a room, or a subscription, has returned an error.
    FailedCall,
    LostWrite,
    RepeatedWrite,
    /// A subscriber has skipped or repeated an event, or has read one that was not saved.
    WrongEvent,
    /// An undo is missing, out of order, or part of a run that finished.
    WrongUndo,
    /// No request explains what has happened, or only a refused one.
    Uncaused,
    /// The task should have done something by now. More time can mend this fault, and no other.
    Stalled,
}

#[derive(Debug)]
pub struct Violation {
    pub task: String,
    pub fault: Fault,
    pub text: String,
}

pub struct Verdict {
    pub violations: Vec<Violation>,
    /// A rule stops counting at its first violation in a task.
    pub cases: Cases,
}

pub fn check(history: &[Entry]) -> Verdict {
    let mut cases = Cases::default();
    let (round, mut violations) = (Round::of(history), Vec::new());
    for (name, task) in tasks(history, &round) {
        let found = RULES.iter().filter_map(|rule| rule(&task, &mut cases));
        violations.extend(found.map(|(fault, text)| Violation { task: name.into(), fault, text }));
    }
    violations.extend(follow_ups::check(history, &round, &mut cases));
    violations.extend(rooms::check(history, &round, &mut cases));
    violations.extend(auctions::check(history, &round, &mut cases));
    violations.extend(payments::check(history, &mut cases));
    Verdict { violations, cases }
}

/// The entries that concern all tasks.
struct Round {
    outages: Vec<(u64, u64)>,
    settled: Option<u64>,
}

impl Round {
    fn of(history: &[Entry]) -> Self {
        let mut round = Self { outages: Vec::new(), settled: None };
        for Entry { at, what } in history {
            match what {
                What::DatabaseDown => round.outages.push((*at, NEVER)),
                What::DatabaseUp => round.outages.last_mut().unwrap().1 = *at,
                What::Settled => round.settled = Some(*at),
                _ => {}
            }
        }
        round
    }

    /// The end of the first [`GRACE`] without an outage after a time.
    fn grace_after(&self, time: u64) -> u64 {
        let from = self.outages.iter().fold(time, |from, (down, up)| {
            if *down < from.saturating_add(GRACE) { from.max(*up) } else { from }
        });
        from.saturating_add(GRACE)
    }

    /// Why a step may begin after its task was stopped.
    fn excuse_for_step(&self, stopped: u64, step: u64) -> Option<Excuse> {
        match step <= stopped.saturating_add(GRACE) {
            true => Some(Excuse::WithinGrace),
            false => (step <= self.grace_after(stopped)).then_some(Excuse::DatabaseOutage),
        }
    }
}

/// A request with its answer.
#[derive(Clone, Copy)]
struct Operation<'a> {
    id: u64,
    call: &'a Call,
    answer: Option<&'a Answer>,
    sent: u64,
    /// [`NEVER`] if the outcome is unknown.
    answered: u64,
}

impl Operation<'_> {
    fn excuse(&self) -> Option<Excuse> {
        self.answer.is_none().then_some(Excuse::UnknownOutcome)
    }

    /// Whether the request was accepted before a time, or may have been.
    fn is_due_by(&self, time: u64) -> bool {
        !self.is_refused() && self.answer.map_or(self.sent, |_| self.answered) < time
    }

    const fn is_refused(&self) -> bool {
        matches!(self.answer, Some(Answer::Refused(_)))
    }

    const fn command(&self) -> Option<Command> {
        match self.call {
            Call::Command(command) | Call::ByFilter(command) => Some(*command),
            _ => None,
        }
    }
}

/// All that the history has of one task. Operations are in the order in which they were sent.
struct Task<'a> {
    round: &'a Round,
    plan: Plan,
    start: Operation<'a>,
    operations: Vec<Operation<'a>>,
    effects: Vec<(u64, Effect)>,
}

impl<'a> Task<'a> {
    /// The times at which steps began.
    fn steps(&self) -> impl Iterator<Item = u64> {
        self.effects.iter().filter(|(_, it)| matches!(it, Effect::Step(_))).map(|(at, _)| *at)
    }

    /// The ends that callers have seen.
    fn ends(&self) -> impl Iterator<Item = (Operation<'a>, &'a End)> {
        self.operations.iter().filter_map(|it| match it.answer {
            Some(Answer::Ended(end)) => Some((*it, end)),
            _ => None,
        })
    }

    /// The commands of one sort that may have taken effect.
    fn possible(&self, command: Command) -> impl Iterator<Item = Operation<'a>> {
        let all = self.operations.iter().copied();
        all.filter(move |it| it.command() == Some(command) && !it.is_refused())
    }

    /// The commands of one sort that must take effect, unless a later command supersedes them.
    fn promised(&self, command: Command) -> impl Iterator<Item = Operation<'a>> {
        self.possible(command).filter(|it| self.excuse_for(it).is_none())
    }

    /// Why a possible command need not take effect.
    fn excuse_for(&self, command: &Operation<'_>) -> Option<Excuse> {
        // A filter selects the tasks that exist, and a pause by filter may leave out queued ones.
        let selectable_from = match command.command() {
            Some(Command::Pause) => self.steps().min().unwrap_or(NEVER).max(self.start.answered),
            _ => self.start.answered,
        };
        if matches!(command.call, Call::ByFilter(_)) && command.sent <= selectable_from {
            Some(Excuse::NotSelected)
        } else {
            command.excuse()
        }
    }
}

fn operations(history: &[Entry]) -> Vec<(&Request, Operation<'_>)> {
    let mut answers = BTreeMap::new();
    for Entry { at, what } in history {
        if let What::Answer(id, answer) = what
            && !matches!(answer, Answer::Unknown(_))
        {
            answers.insert(*id, (*at, answer));
        }
    }
    let mut operations = Vec::new();
    for Entry { at, what } in history {
        let What::Request(_, request) = what else { continue };
        let (answered, answer) = answers.get(&request.id).copied().unzip();
        let (id, call, answered) = (request.id, &request.call, answered.unwrap_or(NEVER));
        operations.push((request, Operation { id, call, answer, sent: *at, answered }));
    }
    operations
}

fn tasks<'a>(history: &'a [Entry], round: &'a Round) -> BTreeMap<&'a str, Task<'a>> {
    let (operations, mut tasks) = (operations(history), BTreeMap::new());
    for &(request, start) in &operations {
        if let Call::Run(plan) | Call::Enqueue(plan, _) = request.call {
            let task = Task { round, plan, start, operations: Vec::new(), effects: Vec::new() };
            tasks.insert(request.target.as_str(), task);
        }
    }
    for (name, task) in &mut tasks {
        let own = operations.iter().filter(|(request, _)| request.concerns(name));
        task.operations.extend(own.map(|(_, operation)| *operation));
    }
    for Entry { at, what } in history {
        if let What::Effect { task, effect, .. } = what
            && !matches!(effect, Effect::Mailed { .. } | Effect::Charged { .. })
        {
            tasks
                .get_mut(task.as_str())
                .expect("a start is logged first")
                .effects
                .push((*at, *effect));
        }
    }
    tasks
}
