//! A task's account of itself: written by its loop and its steps, read only when somebody asks.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use super::Retry;
use super::capacity::Limit;
use super::cx::Shared;
use super::failed_children::FailedChildren;
use super::meter::usual_after;
use super::protection::{Cutoff, Protections};
use super::signals::SignalFacts;
use crate::error::{Error, one_line};
use crate::mutex::Mutex;
use crate::rules::branch::Trail;
use crate::rules::claim::Claim;
use crate::rules::controls::Target;
use crate::rules::ids::Name;
use crate::rules::limits;
use crate::rules::time::Time;
use crate::rules::timeline::FlowRecord;

#[derive(Clone, Debug, Default)]
pub(crate) struct Account {
    /// The number of the step that runs or comes next, from 1.
    pub(crate) step: u64,
    /// When the present step began; none between steps.
    pub(crate) began: Option<Time>,
    /// When the present step began, or last ceased to wait for a message or a child.
    pub(crate) busy_since: Time,
    /// The length of the present step before its last wait in the library, and the end of that wait.
    work: (Duration, Time),
    pub(crate) protections: Protections,
    /// The length of its longer steps of late, without such waits.
    pub(crate) usual: Option<Duration>,
    /// When its progress last changed.
    pub(crate) progressed: Time,
    /// Failed attempts in a row.
    pub(crate) attempts: u32,
    pub(crate) failure: Option<Box<Failure>>,
    /// Set from an `Error::retry_after` until the step succeeds or fails.
    pub(crate) postponed: Option<Box<Postponed>>,
    /// The error of a step that has failed, and whose closures have not returned yet.
    pub(crate) unjoined: Option<Box<str>>,
    /// When the next step or attempt is due, if not at once.
    pub(crate) next: Option<Time>,
    /// Keeps the next step from beginning.
    pub(crate) held: Option<Held>,
    /// How many of its futures wait for a message.
    receivers: u32,
    /// How many of its futures wait in `Cx::idle`.
    inputs: usize,
    /// The task has called `Cx::idle` on this node, so any of its steps may wait for hours.
    pub(super) uses_idle: bool,
    /// The state of the steps before the present one has not been encoded.
    pub(super) has_unkept_steps: bool,
    /// How many of its futures wait in a call such as `Handle::output` or `Names::lock`.
    calls: u32,
    /// How many of those calls have lasted for a second.
    long_calls: u32,
    /// How many of its futures wait for the answer to a message.
    answers: u32,
    /// The tasks that its step has called, and that have not answered.
    asked: Vec<Name>,
    /// An actor's alarm and deliveries whose last attempts have failed, by their descriptions.
    pub(crate) failing_work: BTreeMap<String, FailingWork>,
    /// Describes an actor's dead letters, or its failed alarm.
    pub(crate) dead_letters: Option<Box<str>>,
    /// How long a store keeps the row of an actor that is being deleted.
    pub(crate) retention: Option<Duration>,
    /// A crash counted against the task when this loop began.
    pub(crate) follows_crash: bool,
    /// How many calls of a flow's join are under way. The flow is idle if all wait for children.
    joined: usize,
    /// Since when the present step has waited for a slot, to continue after a wait.
    queued: Option<Time>,
    /// How many would end the step early for a drain.
    listeners: u32,
    /// The children that it waits for.
    pub(crate) children: Vec<ChildWait>,
    /// The task has started or joined a child on this node.
    pub(crate) has_children: bool,
    /// None until the task is given the failure of a child.
    pub(crate) failed_children: Option<Box<FailedChildren>>,
    /// None until the task first waits for a rate.
    throttled: Option<Box<Throttled>>,
    /// The signals that its step waits for.
    pub(crate) signals: Vec<Name>,
    /// Set only in the copy that the runner hands out.
    pub(crate) inbox: Option<Box<SignalFacts>>,
    /// When a stop interrupts the present step, or could at the earliest. Set only in that copy, too.
    pub(crate) cutoff: Option<Cutoff>,
    /// The last steps of a flow.
    pub(crate) trail: Option<Arc<Trail>>,
    /// The record of a flow that has ended.
    pub(crate) record: Option<Box<FlowRecord>>,
    /// The retry policy of a flow's present step, in place of the kind's.
    pub(crate) retry: Option<Box<Retry>>,
}

/// Work that an actor repeats while it answers messages.
#[derive(Clone, Debug)]
pub(crate) struct FailingWork {
    pub(crate) attempts: u32,
    pub(crate) error: String,
}

/// A task's waits for rates, and for the end of a pause.
#[derive(Clone, Debug, Default)]
struct Throttled {
    /// One key for each call that waits.
    keys: Vec<Name>,
    /// How many of those calls need no slot.
    idle: usize,
    /// How many calls wait for the end of a pause, or for the turn of an undo.
    paused: usize,
    /// Since when any call has waited.
    since: Time,
    /// The length of the earlier waits.
    before: Duration,
    /// How many calls wait for a majority, and since when. They count as `paused` too.
    majority: (usize, Time),
    /// The length of the earlier waits for a majority.
    majority_before: Duration,
}

impl Throttled {
    const fn waits(&self) -> bool {
        !self.keys.is_empty() || self.paused > 0
    }
}

/// The last attempt that failed.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    /// When the first of its row did.
    pub(crate) since: Time,
    /// The row began on another node, at `since` or later.
    pub(crate) is_inherited: bool,
    /// None if that was in an earlier loop, which has not passed the error on.
    pub(crate) error: Option<String>,
}

/// A step that has returned `Error::retry_after`, once or several times in a row.
#[derive(Clone, Debug)]
pub(crate) struct Postponed {
    /// When it first did so on this node.
    pub(crate) since: Time,
    /// The end of the delay that it last asked for.
    pub(crate) until: Time,
    pub(crate) cause: String,
}

/// A reason for the loop to begin no step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Held {
    /// No replica has acknowledged a forced checkpoint.
    Replica,
    /// The node has no permit (Rule 17).
    Permit,
    /// The node hears no majority of the members, which a call or the run's end needs (Rule 51).
    Majority,
    /// The node delays steps to catch up (Rule 37).
    Overload,
    /// The store has not answered.
    Store,
    /// The store says that this session holds the task.
    Owner(Box<str>),
    /// Other suspected poison tasks have had their turns since this time.
    Suspects(Time),
    /// All slots of this limit are taken.
    Slot(Limit),
    /// The task's kind or key is paused.
    Paused(Target),
    /// The run was retried or cancelled, and waits for the limit or the rate of its key.
    Limit,
}

/// A wait for a child.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChildWait {
    pub(crate) name: Name,
    /// The child has not started, since every node is full.
    pub(crate) awaits_capacity: bool,
}

/// The thing that a future of a step waits for.
#[derive(Clone, Debug)]
pub(crate) enum Wait {
    Message,
    Input,
    Call,
    /// Stands beside `Call`, once that has lasted for a second.
    LongCall,
    Answer,
    /// A whole call to this task, with its repetitions.
    Asked(Name),
    /// A call of a join, whether it waits or works.
    Joined,
    Leaving,
    Child(ChildWait),
    Signals(Vec<Name>),
    Rate(Name),
    /// Stands beside `Rate`, while that call needs no slot.
    IdleRate,
    /// The end of the pause of the task's kind or key.
    Resume(Target),
    /// The turn of an undo for a slot.
    Slot(Limit),
    Majority,
}

impl Account {
    /// The account of a task that starts here. Its last good step, which wrote its state, ended at `written`.
    pub(super) fn resumed(step: u64, attempts: u32, written: Time) -> Self {
        let mut account = Self { step, progressed: written, ..Self::default() };
        account.inherit_failures(attempts, None);
        account
    }

    /// Before the first step here: this many attempts in a row have failed in earlier loops.
    pub(super) fn inherit_failures(&mut self, attempts: u32, error: Option<String>) {
        let failure = Failure { since: self.progressed, is_inherited: true, error };
        (self.attempts, self.failure) = (attempts, (attempts > 0).then(|| Box::new(failure)));
    }

    /// The quoted name of a flow's step, or else the step's number.
    pub(crate) fn step_name(&self) -> String {
        let name = self.trail.as_deref().and_then(Trail::current_step);
        name.map_or_else(|| self.step.to_string(), |name| format!("\"{name}\""))
    }

    /// Whether its step waits for a message or a signal.
    pub(crate) const fn receives(&self) -> bool {
        self.receivers > 0 || !self.signals.is_empty()
    }

    /// Whether its step waits in `Cx::leaving`.
    pub(super) const fn awaits_leaving(&self) -> bool {
        self.listeners > 0
    }

    /// Whether its step waits in `Cx::idle`.
    pub(crate) const fn awaits_input(&self) -> bool {
        self.inputs > 0
    }

    /// Whether its step waits for a message, input, a child, or another call of the library.
    pub(super) fn waits(&self) -> bool {
        self.receives()
            || self.awaits_input()
            || self.is_throttled()
            || self.calls > 0
            || !self.children.is_empty()
    }

    /// Whether its step waits for something for which it gives up its slot at once.
    pub(crate) fn is_idle(&self) -> bool {
        let is_throttled =
            |it: &Throttled| it.paused > 0 || (it.idle > 0 && it.idle == it.keys.len());
        self.throttled.as_deref().is_some_and(is_throttled)
            || self.receives()
            || self.long_calls > 0
            || self.children.len() + self.inputs >= self.joined.max(1)
    }

    /// The key of a rate for which the step waits.
    pub(crate) fn throttled_by(&self) -> Option<&Name> {
        self.throttled.as_ref()?.keys.first()
    }

    /// The total time for which the task has waited for rates or in paused calls, on this node.
    pub(crate) fn throttled_for(&self, now: Time) -> Duration {
        let total = |it: &Throttled| {
            if it.waits() { it.before + now.since(it.since) } else { it.before }
        };
        self.throttled.as_deref().map_or(Duration::ZERO, total)
    }

    pub(super) fn awaits_majority(&self) -> bool {
        self.throttled.as_deref().is_some_and(|it| it.majority.0 > 0)
    }

    /// The total time for which the task has waited for a majority, on this node.
    pub(super) fn waited_for_majority(&self, now: Time) -> Duration {
        let total = |it: &Throttled| match it.majority {
            (0, _) => it.majority_before,
            (_, since) => it.majority_before + now.since(since),
        };
        self.throttled.as_deref().map_or(Duration::ZERO, total)
    }

    /// Counts a wait for a majority that `begins`, or else ends.
    fn count_majority_wait(&mut self, now: Time, begins: bool) {
        let waited = self.waited_for_majority(now);
        let count = |calls: usize| if begins { calls + 1 } else { calls - 1 };
        self.throttle(now, |it| {
            (it.paused, it.majority) = (count(it.paused), (count(it.majority.0), now));
            it.majority_before = waited;
        });
        match self.awaits_majority() {
            true => self.held = Some(Held::Majority),
            false => drop(self.held.take_if(|held| *held == Held::Majority)),
        }
    }

    fn is_throttled(&self) -> bool {
        self.throttled.as_deref().is_some_and(Throttled::waits)
    }

    /// Adds or removes a wait. The time in which there is any does not count as work.
    fn throttle(&mut self, now: Time, change: impl FnOnce(&mut Throttled)) {
        let throttled = &mut **self.throttled.get_or_insert_default();
        if !throttled.waits() {
            throttled.since = now;
        }
        change(throttled);
        if !throttled.waits() {
            let waited = now.since(throttled.since);
            throttled.before += waited;
            self.busy_since = now.min(self.busy_since + waited);
        }
    }

    /// The task whose answer the step waits for, unless the step receives messages meanwhile.
    pub(crate) fn asked(&self) -> Option<&Name> {
        self.asked.first().filter(|_| !self.receives() && self.held.is_none())
    }

    pub(super) const fn awaits_answer(&self) -> bool {
        self.answers > 0
    }

    /// The present step is ready to continue, and has no slot.
    pub(super) const fn queue(&mut self, now: Time) {
        self.queued = Some(now);
    }

    /// The step has a slot again. The time without one does not count as work.
    pub(super) fn dequeue(&mut self, now: Time) {
        let waited = self.queued.take().map(|since| now.since(since));
        self.busy_since = self.busy_since + waited.unwrap_or_default();
    }

    /// For how long the present step has been at work; none between steps, and while it waits for
    /// a message, input, a child, a slot or a rate.
    pub(crate) fn busy_for(&self, now: Time) -> Option<Duration> {
        let is_busy = self.began.is_some() && !self.receives() && self.children.is_empty();
        (is_busy && !self.awaits_input() && self.queued.is_none() && !self.is_throttled())
            .then(|| now.since(self.busy_since))
    }

    /// The length of the present step, without its waits in the library.
    pub(super) fn worked(&self, now: Time) -> Duration {
        self.work.0 + if self.waits() { Duration::ZERO } else { now.since(self.work.1) }
    }

    /// Call it before a wait begins or ends.
    fn count_work(&mut self, now: Time) {
        self.work = (self.worked(now), now);
    }

    /// For how long a drain may have to wait for a step, given the usual step of the task's kind. Also
    /// returns whether that is only the step's age, because no earlier step tells how long this one takes.
    pub(crate) fn keeps_drain(&self, now: Time, of_kind: Option<Duration>) -> (Duration, bool) {
        let usual = self.usual.max(of_kind).unwrap_or_default();
        match self.busy_for(now) {
            Some(busy) if self.listeners == 0 => (busy.max(usual), busy / 2 > usual),
            _ => (Duration::ZERO, false),
        }
    }

    pub(super) fn begin(&mut self, now: Time, step: u64) {
        (self.step, self.began, self.busy_since) = (step, Some(now), now);
        (self.next, self.held, self.queued) = (None, None, None);
        self.work = (Duration::ZERO, now);
    }

    /// A step has succeeded.
    pub(super) fn stepped(&mut self, now: Time) {
        self.usual = Some(usual_after(self.usual, now.since(self.busy_since)));
        (self.step, self.began, self.postponed) = (self.step + 1, None, None);
    }

    /// The task goes back to its last kept state, after which this step comes.
    pub(super) const fn fall_back(&mut self, step: u64) {
        (self.step, self.began) = (step, None);
    }

    pub(super) fn failed(&mut self, now: Time, attempts: u32, error: String) {
        let before = self.failure.as_ref().filter(|_| self.attempts > 0);
        let since = before.map_or(now, |failure| failure.since);
        let is_inherited = before.is_some_and(|failure| failure.is_inherited);
        self.failure = Some(Box::new(Failure { since, is_inherited, error: Some(error) }));
        (self.attempts, self.postponed) = (attempts, None);
    }

    /// Notes a failed attempt of an actor's alarm or delivery. Returns the number of them in a row.
    pub(crate) fn work_failed(&mut self, work: &str, error: &Error) -> u32 {
        let attempts = self.failing_work.get(work).map_or(1, |it| it.attempts.saturating_add(1));
        let error = limits::clipped(one_line(error), Claim::MAX_NOTE);
        self.failing_work.insert(work.to_owned(), FailingWork { attempts, error });
        attempts
    }

    pub(super) fn postpone(&mut self, now: Time, until: Time, cause: String) {
        let since = self.postponed.as_ref().map_or(now, |before| before.since);
        self.postponed = Some(Box::new(Postponed { since, until, cause }));
    }
}

/// An [`Account`] that several threads reach.
#[derive(Debug)]
pub(crate) struct SharedAccount(Mutex<Account>);

impl SharedAccount {
    pub(super) const fn new(account: Account) -> Self {
        Self(Mutex::new(account))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Account> {
        self.0.lock()
    }
}

/// Stands in the account for as long as a future waits.
pub(crate) struct Waiting<'a> {
    shared: &'a Shared,
    wait: Wait,
}

impl<'a> Waiting<'a> {
    pub(super) fn new(shared: &'a Shared, wait: Wait) -> Self {
        let mut account = shared.account.lock();
        account.count_work(shared.clock.boot());
        match &wait {
            Wait::Message => account.receivers += 1,
            Wait::Input => (account.inputs, account.uses_idle) = (account.inputs + 1, true),
            Wait::Rate(key) => {
                account.throttle(shared.clock.boot(), |it| it.keys.push(key.clone()));
            }
            Wait::Resume(target) => {
                account.held = Some(Held::Paused(target.clone()));
                account.throttle(shared.clock.boot(), |it| it.paused += 1);
            }
            Wait::Slot(limit) => {
                account.held = Some(Held::Slot(*limit));
                account.throttle(shared.clock.boot(), |it| it.paused += 1);
            }
            Wait::Majority => account.count_majority_wait(shared.clock.boot(), true),
            Wait::IdleRate => account.throttled.get_or_insert_default().idle += 1,
            Wait::Call => account.calls += 1,
            Wait::LongCall => account.long_calls += 1,
            Wait::Answer => account.answers += 1,
            Wait::Asked(name) => account.asked.push(name.clone()),
            Wait::Joined => account.joined += 1,
            Wait::Leaving => account.listeners += 1,
            Wait::Child(child) => account.children.push(child.clone()),
            Wait::Signals(names) => account.signals.extend_from_slice(names),
        }
        drop(account);
        Self { shared, wait }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut account = self.shared.account.lock();
        account.count_work(self.shared.clock.boot());
        match &self.wait {
            Wait::Rate(key) => {
                return account
                    .throttle(self.shared.clock.boot(), |it| remove_one(&mut it.keys, key));
            }
            Wait::Resume(_) | Wait::Slot(_) => {
                account.held.take_if(|held| matches!(held, Held::Paused(_) | Held::Slot(_)));
                return account.throttle(self.shared.clock.boot(), |it| it.paused -= 1);
            }
            Wait::Majority => return account.count_majority_wait(self.shared.clock.boot(), false),
            Wait::IdleRate => return account.throttled.get_or_insert_default().idle -= 1,
            Wait::Call => return account.calls -= 1,
            Wait::LongCall => return account.long_calls -= 1,
            Wait::Answer => return account.answers -= 1,
            Wait::Asked(name) => return remove_one(&mut account.asked, name),
            Wait::Joined => return account.joined -= 1,
            Wait::Leaving => return account.listeners -= 1,
            Wait::Message => account.receivers -= 1,
            Wait::Input => account.inputs -= 1,
            Wait::Child(child) => remove_one(&mut account.children, child),
            Wait::Signals(names) => {
                names.iter().for_each(|it| remove_one(&mut account.signals, it));
            }
        }
        account.busy_since = self.shared.clock.boot();
    }
}

fn remove_one<T: PartialEq>(list: &mut Vec<T>, item: &T) {
    if let Some(at) = list.iter().position(|known| known == item) {
        list.swap_remove(at);
    }
}
