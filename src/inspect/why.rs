//! Turns the facts about a task into one sentence and a next step. Says only what is known.

mod blocked;

use std::time::Duration;

use super::serving::{actor_trouble, waits_for_answer};
use super::step_end::cutoff;
use super::words::{count, list, ms, span};
use super::{Activity, Unanswered, Why};
use crate::registry::{Entry, TaskState};
use crate::rules::branch::Wait;
use crate::rules::controls::Target;
use crate::rules::ids::{Name, NodeId};
use crate::rules::machine::Blocker;
use crate::rules::time::Time;
use crate::task::timeouts::{RUN, STEP};
use crate::task::{Account, Held, Retry, SlotLimit};

/// A task that fails for this long, or this often in a row, needs an operator.
const URGENT_FAILING_TIME: Duration = Duration::from_secs(60);
const URGENT_FAILURES: u32 = 10;
/// A task that is parked for longer needs the operator, whatever the reason.
const URGENT_PARKED_TIME: Duration = Duration::from_secs(60);
/// A step hangs if it takes so many times as long as usual without progress, and longer than [`URGENT_WAIT_TIME`].
const HANGS: u32 = 10;
/// A wait that should take milliseconds needs an operator after this time.
const URGENT_WAIT_TIME: Duration = Duration::from_secs(10);

pub(super) const RETRY_FAMILY: &str =
    "fix the cause, then retry this task, which retries its failed children";

/// Everything that one node knows of a task.
pub(crate) struct Facts<'a> {
    pub(crate) now: Time,
    pub(crate) entry: &'a Entry,
    pub(crate) blocker: Option<Blocker>,
    /// Its account, if it runs here, and how its kind retries.
    pub(crate) account: Option<(Account, Option<Retry>)>,
    /// How many drains in a row have interrupted the task's present step.
    pub(crate) interruptions: u32,
    /// For how long its code has run without an `await`, if that is long.
    pub(crate) blocks: Option<Duration>,
    /// The tasks whose code blocks this node's runtime, if nothing runs on it.
    pub(crate) blockers: Option<Vec<&'a Name>>,
    /// This node.
    pub(crate) me: &'a NodeId,
    /// This node is isolated, and the task's owner is among the nodes that do not answer it.
    pub(crate) is_isolated: bool,
    /// The nodes that could run it if they were not cordoned.
    pub(crate) cordoned: Vec<NodeId>,
    /// The child that its last error is about, as it is now.
    pub(crate) child: Option<Entry>,
    pub(crate) drain_budget: Duration,
}

/// Whether the present step takes far longer than usual, and shows no progress.
fn hangs(account: &Account, now: Time, drain_budget: Duration) -> bool {
    let limit = account.usual.map_or(drain_budget, |usual| usual.saturating_mul(HANGS));
    let still = |busy: Duration| busy.min(now.since(account.progressed));
    let is_still = |limit| account.busy_for(now).is_some_and(|busy| still(busy) > limit);
    match account.protected(false) {
        Some(step) => now >= step.until() && is_still(URGENT_WAIT_TIME),
        None => is_still(limit.max(URGENT_WAIT_TIME)),
    }
}

/// The sentence for a run that has failed, perhaps because of this child.
pub(crate) fn failed(name: &Name, note: &str, expired: bool, child: Option<&Entry>) -> Why {
    let (reason, advice) = match note.starts_with(RUN) {
        true => (
            "run_timed_out",
            "retry the task; it resumes from its last state, and its time limit restarts",
        ),
        false => (
            "failed",
            "fix the cause, then retry the task from its last state, or give up with `handover dismiss`",
        ),
    };
    let advice = super::undoing::advice_after_failure(note).unwrap_or(advice);
    let why = Why::calm(reason, format!("has failed: {note}"));
    match expired {
        true => why.advise("the task's last state has expired; start the task again"),
        false => {
            let why = why.advise(advice).with_command("retry", name.as_str()).urgent_if(true);
            after_child(why, (name, TaskState::Failed), child)
        }
    }
}

/// The sentence for a failure that needs no operator any more.
pub(crate) fn dismissed(name: &Name, note: &str) -> Why {
    Why::calm("dismissed", format!("has failed, and was dismissed: {note}"))
        .advise("nothing needs to be done; a retry would resume the task from its last state")
        .with_command("retry", name.as_str())
}

/// Corrects the advice for a task that fails because a child has ended: each attempt finds the same end.
fn after_child(why: Why, (name, state): (&Name, TaskState), child: Option<&Entry>) -> Why {
    let Some(child) = child else { return why };
    let of_child = Why { reason: "child_failed".to_owned(), ..why.clone() };
    match child.state {
        TaskState::Failed if !child.expired && state == TaskState::Failed => {
            of_child.advise(RETRY_FAMILY)
        }
        TaskState::Failed if !child.expired => of_child
            .advise("fix the cause and retry the child; this task then continues automatically")
            .with_command("retry", child.name.as_str()),
        TaskState::Failed | TaskState::Cancelled => {
            let advice = "the child cannot be retried; cancel this task, and start it again";
            match state {
                TaskState::Failed => Why { command: None, ..of_child }
                    .advise("the child cannot be retried; start this task again"),
                _ => of_child.advise(advice).with_command("cancel", name.as_str()),
            }
        }
        _ if state == TaskState::Failed => why
            .advise("the child has been retried since; retry this task too, so that it continues"),
        _ => why,
    }
}

/// The child that an error of [`Cx::wait`](crate::Cx::wait) is about. Errors travel as text.
pub(crate) fn child_in(error: &str) -> Option<Name> {
    let (before, _) = error.split_once(" has no output: ")?;
    Name::new(before.split_once("the child ")?.1).ok()
}

/// A quick test that spares most tasks their sentence: false if one that runs is surely well.
pub(crate) fn may_be_troubled(account: &Account, now: Time, drain_budget: Duration) -> bool {
    let is_held_up = !matches!(account.held, None | Some(Held::Paused(_) | Held::Limit));
    let is_failing =
        account.attempts > 0 || !account.failing_work.is_empty() || account.dead_letters.is_some();
    is_failing || is_held_up || hangs(account, now, drain_budget)
}

impl Facts<'_> {
    /// The facts of the account, for people and tools.
    pub(crate) fn activity(&self) -> Activity {
        let Some((account, retry)) = &self.account else { return Activity::default() };
        let (now, failure) = (self.now, account.failure.as_deref());
        Activity {
            progress_age_ms: Some(ms(now.since(account.progressed))),
            step: Some(account.step),
            step_ms: account.began.map(|began| ms(now.since(began))),
            usual_step_ms: account.usual.map(ms),
            attempts: account.attempts,
            max_attempts: retry.as_ref().map(Retry::budget),
            failing_ms: failure.filter(|_| account.attempts > 0).map(|f| ms(now.since(f.since))),
            last_error: failure.and_then(|failure| failure.error.clone()),
            next_try_ms: account
                .next
                .map(|next| ms(next.since(now)))
                .filter(|left| awaited(account).is_empty() || finite(*left).is_some()),
            waits_for: waits_for(account),
            asked: account.asked().cloned(),
            ..Activity::default()
        }
    }

    /// The sentence. `unanswered` says why it has to do without the task's owner.
    pub(crate) fn why(&self, unanswered: Option<Unanswered>) -> Why {
        let Entry { name, node, note, state, .. } = self.entry;
        let name = name.as_str();
        if let Some(blocker) = &self.blocker {
            return self.why_blocked(blocker);
        }
        match state {
            TaskState::Running => match (&self.account, unanswered) {
                (Some((account, _)), _) => self.running(account),
                (None, Some(_)) if self.is_isolated => {
                    self.alone(&format!("was last reported running on {node}"))
                }
                (None, Some(why)) => Why::calm(
                    "unanswered",
                    format!("was last reported running on {node}; that node {}", why.text()),
                )
                .advise("ask that node directly, or check the node with `handover status`"),
                (None, None) => Why::calm("stopped", "has stopped, and is about to move or end"),
            },
            TaskState::Paused => Why::calm("paused", "is paused, and keeps its state")
                .advise("resume the task to continue")
                .with_command("resume", name),
            TaskState::Parked if self.entry.is_undeclared() => super::declared::undeclared(),
            // Only its owner knows whether `resume` would give up a state.
            TaskState::Parked if unanswered.is_some() => Why::urgent(
                "parked",
                format!("is parked: {note}"),
                format!("run `handover why` against {node} for the next step"),
            ),
            TaskState::Parked => Why::urgent(
                "parked",
                format!("is parked: {note}"),
                "fix the cause, then resume the task",
            )
            .with_command("resume", name),
            TaskState::Quarantined => Why::urgent(
                "quarantined",
                format!("is quarantined: {note}"),
                "deploy a build that fixes the step, or cancel the task; if you resume the task \
                 without a fix, it may crash another process",
            )
            .with_command("show", name),
            TaskState::Failed => {
                let Entry { name, note, expired, .. } = self.entry;
                failed(name, note, *expired, self.child.as_ref())
            }
            TaskState::Finished | TaskState::Cancelled if self.entry.is_declared => {
                super::declared::ended(name, *state)
            }
            TaskState::Finished => Why::calm("finished", "has finished"),
            TaskState::Cancelled => Why::calm("cancelled", "was cancelled"),
            TaskState::Superseded => {
                Why::calm("superseded", "was superseded by another run with the same name")
            }
            TaskState::Stored => Why::calm(
                "stored",
                format!(
                    "is on the disk of {node}, which has just started and is asking its peers \
                         for newer checkpoints"
                ),
            ),
            TaskState::Waiting => Why::calm("waits_for_room", "waits for a node"),
            TaskState::Released => Why::calm("released", format!("was released by {node}")),
            TaskState::Moving => Why::calm("moving", "is on its way to another node"),
            TaskState::Starting | TaskState::Recovering => {
                Why::calm("starting", format!("is about to start on {node}"))
            }
        }
    }

    fn running(&self, account: &Account) -> Why {
        let (name, activity) = (self.entry.name.as_str(), self.activity());
        let (step, lasts) = (account.step_name(), span(activity.step_ms.unwrap_or(0)));
        if let Some(blocks) = self.blocks {
            return Why::urgent(
                "blocking",
                format!(
                    "has run for {} without an `await`, in step {step}: the step cannot be \
                     interrupted, and blocks a thread that other tasks need",
                    span(ms(blocks))
                ),
                "restart the node's process if the step does not return; move blocking work into \
                 `Cx::blocking`",
            );
        }
        if let Some(blockers) = &self.blockers {
            let text = format!("is stalled: {} blocks all threads of its node", code_of(blockers));
            // The node's own trouble calls a person already.
            return Why::calm("runtime_blocked", text).advise(
                "restart that node's process; the task then resumes from its last checkpoint",
            );
        }
        if let Some(Held::Paused(target)) = &account.held {
            return all_paused(target);
        }
        let is_hung = hangs(account, self.now, self.drain_budget);
        if let Some(error) = account.unjoined.as_ref().filter(|_| is_hung) {
            return Why::urgent(
                "unstoppable",
                format!(
                    "cannot repeat step {step}, because a closure of `Cx::blocking` has not returned: {error}"
                ),
                "restart the node's process to free the task; give the closure its own timeout",
            );
        }
        if let Some(why) = waits_for_answer(account, self.now, is_hung) {
            return why;
        }
        let interrupted = match self.interruptions {
            0 => String::new(),
            times => {
                format!("; {} interrupted this step", count(times, "drain has", "drains have"))
            }
        };
        if is_hung {
            let usual = match (account.protected(false), activity.usual_step_ms) {
                (Some(step), _) => format!("its `uninterrupted_for` is {}", span(ms(step.limit))),
                (None, Some(usual)) => format!("its steps usually take {}", span(usual.max(1))),
                (None, None) => format!("the drain budget is {}", span(ms(self.drain_budget))),
            };
            return Why::urgent(
                "step_hangs",
                format!(
                    "has been in step {step} for {lasts} without progress; {usual}{interrupted}"
                ),
                "check what the step waits for, and set `Task::timeout`, or mark a wait for input with \
                 `Cx::idle`; to abort and repeat the step, pause the task and then resume it",
            )
            .with_command("pause", name);
        }
        if let Some((postponed, next)) = account.postponed.as_ref().zip(account.next) {
            let (lasts, left) = (self.now.since(postponed.since), next.since(self.now));
            // Only the run's time limit ends the wait early.
            let then = if next < postponed.until { "the run times out" } else { "next try" };
            let text = format!(
                "waits to repeat step {step}: {}; {then} in {}; the step first asked for a delay {} ago",
                postponed.cause,
                span(ms(left).max(1)),
                span(ms(lasts).max(1))
            );
            return Why::calm("retry_after", text);
        }
        // A quiet feed gives its consumer no checkpoint, which would end the row of failures.
        let has_recovered = account.awaits_input()
            && account.began.is_some_and(|began| self.now.since(began) > URGENT_WAIT_TIME);
        if account.attempts > 0 && !has_recovered {
            let is_inherited = account.failure.as_ref().is_some_and(|it| it.is_inherited);
            let why = failing(name, &activity, is_inherited);
            return after_child(
                if self.entry.is_declared { super::declared::failing(why, account) } else { why },
                (&self.entry.name, self.entry.state),
                self.child.as_ref(),
            );
        }
        if let Some(why) =
            actor_trouble(&self.entry.name, account).or_else(|| self.of_signals(account))
        {
            return why;
        }
        if let Some(thing) = &activity.waits_for {
            return self.waiting(account, thing);
        }
        let progress = match activity.next_try_ms {
            Some(next) if account.trail.is_some() => {
                format!("sleeps in step {step} for another {}", span(next))
            }
            Some(next) if finite(next).is_none() => {
                "sleeps between two steps; if it reads messages, its next call wakes it".into()
            }
            Some(next) => format!("sleeps between two steps; step {step} begins in {}", span(next)),
            None if account.began.is_some() => {
                format!(
                    "is running: in step {step} for {lasts}{}{interrupted}",
                    cutoff(account, self.now)
                )
            }
            None => format!("is running: step {step} is next"),
        };
        Why::calm(if activity.next_try_ms.is_some() { "sleeping" } else { "running" }, progress)
    }

    /// The sentence for a task that waits for a signal, and for nothing else.
    fn of_signals(&self, account: &Account) -> Option<Why> {
        let (names, inbox) = (awaited(account), account.inbox.as_deref()?);
        if names.is_empty() || account.held.is_some() || !account.children.is_empty() {
            return None;
        }
        if let Some((name, why)) = inbox.unreadable.iter().find(|(name, _)| names.contains(name)) {
            return Some(Why::urgent(
                "unreadable_signal",
                format!(
                    "has received the signal \"{name}\", but its value does not fit the task's type: {why}"
                ),
                "send the signal with a correct value and a new key, or deploy a build that reads it",
            ));
        }
        let mut why = waits_for_signal(names, account.next.map(|next| ms(next.since(self.now))));
        if inbox.is_full {
            why = inbox_full(&why.text);
        }
        why.text.extend(inbox.trouble.iter().map(|it| format!("; its inbox is unavailable: {it}")));
        Some(why)
    }

    fn waiting(&self, account: &Account, thing: &str) -> Why {
        let text = format!("waits for {thing}");
        let is_long = self.now.since(account.busy_since)
            > URGENT_WAIT_TIME + account.usual.unwrap_or_default();
        match (&account.held, account.children.first()) {
            (Some(Held::Paused(target)), _) => all_paused(target),
            (None, None) if account.throttled_by().is_some() => Why::calm("waits_for_rate", text),
            (Some(Held::Replica), _) => Why::calm("unreplicated", text)
                .advise("check the connections to the other nodes, and the disks of those nodes")
                .urgent_if(is_long),
            (Some(Held::Overload), _) => Why::calm("overloaded", text).advise("check the node's CPU limit and the load of its machine"),
            (Some(Held::Majority), _) => Why::calm("no_majority", text)
                .advise("check the node's network, and see `handover status`"),
            (Some(Held::Permit), _) => {
                Why::calm("unheard", text).advise("check the node's network")
            }
            (Some(Held::Store), _) => Why::calm("waits_for_store", text).advise(
                "check whether `handover status` shows the store as unavailable, and whether a \
                 transaction has locked the task's record",
            ),
            (Some(Held::Owner(_)), _) => Why::calm("stands_by", text)
                .advise("check the network between the two nodes; meanwhile the task runs on the other node"),
            (Some(Held::Limit), _) => Why::calm("waits_for_limit", text),
            (Some(Held::Suspects(since)), _) => Why::calm("on_trial", text)
                .advise("wait; or if you know that the task crashes no process, pause and resume it")
                .urgent_if(self.now.since(*since) > URGENT_PARKED_TIME),
            (Some(Held::Slot(_)), _) => Why::calm("waits_for_slot", text)
                .advise("the task continues when a running step ends or waits"),
            (None, Some(child)) if child.awaits_capacity => Why::calm("waits_for_room", text)
                .advise("if no task ends soon, raise `max_running` or start another node"),
            (None, Some(child)) => Why::calm("waits_for_child", text)
                .advise("check why the child has not finished")
                .with_command("why", child.name.as_str()),
            (None, None) => {
                // The step may do other work beside, which nothing here can see.
                let lasts = span(account.began.map_or(0, |began| ms(self.now.since(began))));
                let text =
                    format!("has been in step {} for {lasts}, and listens for {thing}", account.step_name());
                Why::calm("waits_for_message", text)
            }
        }
    }
}

/// A task that has been parked for `lasts`, and waits to be retried in isolation.
fn suspect(name: &str, lasts: Duration, needs_node: bool) -> Why {
    let lead = format!(
        "was in a step when processes crashed, and has been parked for {}",
        span(ms(lasts))
    );
    let text = match needs_node {
        true => {
            format!("{lead}: it may crash the last node, which has the only copy of all states")
        }
        false => format!(
            "{lead}: it waits for an isolated retry, during which no other suspected poison task \
             runs"
        ),
    };
    let advice = match (needs_node, lasts > URGENT_PARKED_TIME) {
        (true, _) => "start another node, or resume the task and accept that risk",
        (_, true) => "resume the task if you know that it crashes no process",
        _ => {
            return Why::calm("on_trial", text).advise(
                "wait; the task is retried automatically, and quarantined if its process crashes \
                 again",
            );
        }
    };
    Why::urgent("on_trial", text, advice).with_command("resume", name)
}

/// The sentence for a task whose kind or key is paused.
pub(crate) fn all_paused(target: &Target) -> Why {
    let why = Why::calm("all_paused", format!("waits, because {target} is paused"));
    let why = why.advise(format!("resume {target} to continue"));
    match target {
        Target::Kind(kind) => why.with_command("resume-kind", kind.as_str()),
        Target::Key(key) => why.with_command("resume-key", key.as_str()),
        _ => why,
    }
}

/// "code of a, b"
pub(crate) fn code_of(blockers: &[&Name]) -> String {
    match blockers {
        [] => "code outside of the tasks".to_owned(),
        tasks => format!("code of {}", list(tasks)),
    }
}

pub(crate) fn waits_for(account: &Account) -> Option<String> {
    let more = match account.children.len() {
        0 | 1 => String::new(),
        all => format!(" and {} more", all - 1),
    };
    Some(match (&account.held, account.children.first()) {
        (Some(Held::Replica), _) => "another node to acknowledge its forced checkpoint".to_owned(),
        (Some(Held::Overload), _) => "its node to catch up with more urgent work".to_owned(),
        (Some(Held::Majority), _) => "its node to hear a majority of the members".to_owned(),
        (Some(Held::Permit), _) => "peers to acknowledge its node's heartbeats again".to_owned(),
        (Some(Held::Paused(target)), _) => format!("{target} to be resumed"),
        (Some(Held::Limit), _) => {
            "its turn under the limit and the rate of its key, or the bound of its fan-out"
                .to_owned()
        }
        (Some(Held::Suspects(_)), _) => "its turn among the suspected poison tasks".to_owned(),
        (Some(Held::Store), _) => "its store to answer".to_owned(),
        (Some(Held::Owner(owner)), _) => {
            format!("{owner}, its owner in the store, to release it")
        }
        (Some(Held::Slot(SlotLimit::Node(limit))), _) => {
            format!("a slot: its node has reached its `max_running` of {limit}")
        }
        (Some(Held::Slot(SlotLimit::Kind(limit))), _) => {
            format!("a slot: its kind has reached its `Task::max_running` of {limit} on this node")
        }
        (None, Some(child)) if child.awaits_capacity => {
            format!("a free slot for its child {}{more}: every node is full", child.name)
        }
        (None, Some(child)) => format!("its child {}{more}", child.name),
        (None, None) if !awaited(account).is_empty() => signals(awaited(account)),
        (None, None) if account.receives() => "a message".to_owned(),
        (None, None) if account.awaits_input() => "input".to_owned(),
        (None, None) => format!("its turn under the rate of {}", account.throttled_by()?),
    })
}

/// The signals that end a task's present wait, inside a step or between two.
fn awaited(account: &Account) -> &[Name] {
    match &account.inbox {
        Some(inbox) if account.next.is_some() && account.attempts == 0 => &inbox.awaited,
        _ => &account.signals,
    }
}

/// `the signal "a"`, `one of the signals "a", "b"`
pub(crate) fn signals(names: &[Name]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("\"{name}\"")).collect();
    format!(
        "{} {}",
        if names.len() == 1 { "the signal" } else { "one of the signals" },
        list(&quoted)
    )
}

/// Hides the time that is left of a wait without a deadline.
pub(crate) fn finite(left_ms: u64) -> Option<u64> {
    (left_ms < ms(Wait::ENDLESS) / 2).then_some(left_ms)
}

/// `waits` is the sentence of [`waits_for_signal`].
pub(crate) fn inbox_full(waits: &str) -> Why {
    Why::urgent(
        "inbox_full",
        format!("{waits}, but other signals have filled its inbox, which refuses further ones"),
        "stop sending the signals that the task does not read, or deploy a build that reads them",
    )
}

pub(crate) fn waits_for_signal(names: &[Name], left_ms: Option<u64>) -> Why {
    let limit =
        left_ms.and_then(finite).map(|left| format!(", for at most another {}", span(left)));
    Why::calm(
        "waits_for_signal",
        format!("waits for {}{}", signals(names), limit.unwrap_or_default()),
    )
}

fn failing(name: &str, activity: &Activity, is_inherited: bool) -> Why {
    let Activity { attempts, .. } = *activity;
    let lasts = activity.failing_ms.unwrap_or(0);
    let error = activity
        .last_error
        .as_deref()
        .unwrap_or("the error is in the log of the node that made the last attempt");
    let of = activity.max_attempts.filter(|max| *max < u32::MAX);
    let of = of.map_or_else(String::new, |max| format!(" of {max}"));
    let next = match activity.next_try_ms {
        Some(next) => format!("next in {}", span(next.max(1))),
        None => "the next attempt is running".to_owned(),
    };
    let (reason, advice) = match error.starts_with(STEP) {
        true => (
            "step_timed_out",
            "check what the step waits for, or raise `Task::timeout`; pause the task to save its \
             remaining attempts",
        ),
        false => (
            "failing",
            "fix the cause, and the task continues automatically; pause the task to save its \
             remaining attempts",
        ),
    };
    let noun = if attempts == 1 && of.is_empty() { "attempt" } else { "attempts" };
    let at_most = if is_inherited { "up to " } else { "" };
    let text = format!(
        "has been failing for {at_most}{}: {error}; {attempts}{of} {noun} made, {next}",
        span(lasts)
    );
    Why::urgent(reason, text, advice)
        .with_command("pause", name)
        .urgent_if(lasts >= ms(URGENT_FAILING_TIME) || attempts >= URGENT_FAILURES)
}
