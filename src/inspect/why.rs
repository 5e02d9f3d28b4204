//! Turns the facts about a task into one sentence and a next step. Says only what is known.

use std::time::Duration;

use super::words::{count, list, ms, span};
use super::{Activity, Unanswered, Why};
use crate::registry::{Entry, TaskState};
use crate::rules::ids::{Name, NodeId};
use crate::rules::io::Gone;
use crate::rules::machine::{Bar, Holdup, Lack, Stopping};
use crate::rules::message::Refusal;
use crate::rules::mode::Mode;
use crate::rules::time::Time;
use crate::task::timeouts::{RUN, STEP};
use crate::task::{Account, Held, Retry};

/// A task that fails for so long, or so often in a row, needs a person.
const FAILING: (Duration, u32) = (Duration::from_secs(60), 10);
/// A task that is parked for longer needs the operator, whatever the reason.
const PARKED: Duration = Duration::from_secs(60);
/// A step hangs if it takes so many times as long as usual without progress, and longer than [`PATIENCE`].
const HANGS: u32 = 10;
/// Waits that should take milliseconds need a person after so long.
const PATIENCE: Duration = Duration::from_secs(10);

/// Everything that one node knows of a task.
pub(crate) struct Facts<'a> {
    pub(crate) now: Time,
    pub(crate) entry: &'a Entry,
    pub(crate) holdup: Option<Holdup>,
    /// Its account, if it runs here, and how its kind retries.
    pub(crate) account: Option<(Account, Option<Retry>)>,
    /// How many drains in a row have cut off its present step.
    pub(crate) cut: u32,
    /// For how long its code has run without an `await`, if that is long.
    pub(crate) blocks: Option<Duration>,
    /// The tasks whose code blocks this node's runtime, if nothing runs on it.
    pub(crate) blockers: Option<Vec<&'a Name>>,
    /// This node.
    pub(crate) me: &'a NodeId,
    /// Nobody hears this node, nor does the task's owner.
    pub(crate) cut_off: bool,
    /// The nodes that could run it if they were not cordoned.
    pub(crate) cordoned: Vec<NodeId>,
    /// The child that its last error is about, as it is now.
    pub(crate) child: Option<Entry>,
    pub(crate) drain_budget: Duration,
    /// The run has lasted longer than its kind allows.
    pub(crate) is_overdue: bool,
}

/// Whether the present step takes far longer than usual, and shows no progress.
fn hangs(account: &Account, now: Time, drain_budget: Duration) -> bool {
    let limit = account.usual.map_or(drain_budget, |usual| usual.saturating_mul(HANGS));
    let still = |busy: Duration| busy.min(now.since(account.progressed));
    account.busy_for(now).is_some_and(|busy| still(busy) > limit.max(PATIENCE))
}

/// The child that an error of [`Cx::wait`](crate::Cx::wait) is about. Errors travel as text.
pub(crate) fn child_in(error: &str) -> Option<Name> {
    let (before, _) = error.split_once(" has no output: ")?;
    Name::new(before.split_once("the child ")?.1).ok()
}

/// A quick test that spares most tasks their sentence: false if one that runs is surely well.
pub(crate) fn may_be_troubled(account: &Account, now: Time, drain_budget: Duration) -> bool {
    account.attempts > 0 || account.held.is_some() || hangs(account, now, drain_budget)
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
            next_try_ms: account.next.map(|next| ms(next.since(now))),
            waits_for: waits_for(account),
            ..Activity::default()
        }
    }

    /// The sentence. `unanswered` says why it has to do without the task's owner.
    pub(crate) fn why(&self, unanswered: Option<Unanswered>) -> Why {
        let Entry { name, node, note, state, .. } = self.entry;
        let name = name.as_str();
        if let Some(holdup) = &self.holdup {
            return self.held_up(holdup);
        }
        match state {
            TaskState::Running => match (&self.account, unanswered) {
                (Some((account, _)), _) => self.running(account),
                (None, Some(_)) if self.cut_off => self.alone(&format!("runs on {node} as last heard")),
                (None, Some(why)) => Why::calm(
                    "unanswered",
                    format!("runs on {node} as last heard; that node {}", why.text()),
                )
                .advise("ask that node itself, or see what `handover status` says of it"),
                (None, None) => Why::calm("stopped", "has stopped, and is about to move or end"),
            },
            TaskState::Paused if self.is_overdue => Why::calm("paused", "is paused, and its run is over its time limit")
                .advise("resume it, and retry it once it has failed: it then goes on without the limit")
                .with_command("resume", name),
            TaskState::Paused => Why::calm("paused", "is paused, and keeps its state")
                .advise("resume it to go on")
                .with_command("resume", name),
            // Only its owner knows whether `resume` would give up a state.
            TaskState::Parked if unanswered.is_some() => {
                Why::urgent("parked", format!("is parked: {note}"), format!("ask {node} itself what it needs"))
            }
            TaskState::Parked => Why::urgent(
                "parked",
                format!("is parked: {note}"),
                "mend the cause, then resume it",
            )
            .with_command("resume", name),
            TaskState::Quarantined => Why::urgent(
                "quarantined",
                format!("is quarantined: {note}"),
                "deploy a build in which the step is safe, or cancel the task; resumed as it is, it may end another process",
            )
            .with_command("show", name),
            TaskState::Failed => self.failed(),
            TaskState::Finished => Why::calm("finished", "has finished"),
            TaskState::Cancelled => Why::calm("cancelled", "was cancelled"),
            TaskState::Superseded => Why::calm("superseded", "gave way to another run of its name"),
            TaskState::Stored => Why::calm(
                "stored",
                format!("lies on the disk of {node}, which has just started and first asks the others for newer checkpoints"),
            ),
            TaskState::Waiting => Why::calm("waits_for_room", "waits for a node"),
            TaskState::Released => Why::calm("released", format!("was let go of by {node}")),
            TaskState::Moving => Why::calm("moving", "is on its way to another node"),
            TaskState::Starting | TaskState::Recovering => {
                Why::calm("starting", format!("is about to start on {node}"))
            }
        }
    }

    fn running(&self, account: &Account) -> Why {
        let (name, activity) = (self.entry.name.as_str(), self.activity());
        let (step, lasts) = (account.step, span(activity.step_ms.unwrap_or(0)));
        if let Some(blocks) = self.blocks {
            return Why::urgent(
                "blocking",
                format!(
                    "has run for {} without an `await`, in step {step}: nothing can stop it, and it keeps a thread from all other tasks",
                    span(ms(blocks))
                ),
                "do such work in `Cx::blocking`; until then only the end of the process frees the task",
            );
        }
        if let Some(blockers) = &self.blockers {
            let text =
                format!("stands still: {} blocks all threads of its node", code_of(blockers));
            // The node's own trouble calls a person already.
            return Why::calm("runtime_blocked", text)
                .advise("restart that node's process: the task goes on from its last checkpoint");
        }
        let is_hung = hangs(account, self.now, self.drain_budget);
        if let Some(error) = account.unjoined.as_ref().filter(|_| is_hung) {
            return Why::urgent(
                "unstoppable",
                format!(
                    "cannot repeat step {step}, since a closure of `Cx::blocking` has not returned: {error}"
                ),
                "end the node's process, which frees the task; give the closure a time limit of its own",
            );
        }
        let cut = match self.cut {
            0 => String::new(),
            times => format!("; {} cut it off", count(times, "drain has", "drains have")),
        };
        if is_hung {
            let usual = match activity.usual_step_ms {
                Some(usual) => format!("its steps take {}", span(usual.max(1))),
                None => format!("a drain waits {}", span(ms(self.drain_budget))),
            };
            return Why::urgent(
                "step_hangs",
                format!("is in step {step} for {lasts} without progress; {usual}{cut}"),
                "look at what the step waits for, and set `Task::timeout`; pause and then resume drops the step and repeats it",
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
        if account.attempts > 0 {
            let is_inherited = account.failure.as_ref().is_some_and(|it| it.is_inherited);
            return self.after_child(
                failing(name, &activity, is_inherited),
                "this task then goes on by itself",
            );
        }
        if let Some(thing) = &activity.waits_for {
            return self.waiting(account, thing);
        }
        let progress = match activity.next_try_ms {
            Some(next) => format!("sleeps between two steps; step {step} begins in {}", span(next)),
            None if account.began.is_some() => format!("runs: step {step} for {lasts}{cut}"),
            None => format!("runs: step {step} is next"),
        };
        Why::calm(if activity.next_try_ms.is_some() { "sleeping" } else { "running" }, progress)
    }

    fn waiting(&self, account: &Account, thing: &str) -> Why {
        let text = format!("waits for {thing}");
        let is_long =
            self.now.since(account.busy_since) > PATIENCE + account.usual.unwrap_or_default();
        match (&account.held, account.children.first()) {
            (Some(Held::Replica), _) => Why::calm("unreplicated", text)
                .advise("look at the links to the other nodes, and at their disks")
                .urgent_if(is_long),
            (Some(Held::Permit), _) => {
                Why::calm("unheard", text).advise("look at the node's network")
            }
            (Some(Held::Store), _) => Why::calm("waits_for_store", text).advise(
                "see whether `handover status` shows the store as away, or a transaction has locked the task's record",
            ),
            (Some(Held::Owner(_)), _) => Why::calm("stands_by", text)
                .advise("mend the network between the two nodes: until then the task runs there"),
            (None, Some(child)) if child.for_room => Why::calm("waits_for_room", text)
                .advise("raise `max_running`, or start another node, if tasks do not end soon"),
            (None, Some(child)) => Why::calm("waits_for_child", text)
                .advise("ask why the child takes its time")
                .with_command("why", child.name.as_str()),
            (None, None) => {
                // The step may do other work beside, which nothing here can see.
                let lasts = span(account.began.map_or(0, |began| ms(self.now.since(began))));
                let text =
                    format!("is in step {} for {lasts}, and listens for {thing}", account.step);
                Why::calm("waits_for_message", text)
            }
        }
    }

    fn failed(&self) -> Why {
        let Entry { name, note, expired, .. } = self.entry;
        let (reason, advice) = match note.starts_with(RUN) {
            true => {
                ("run_timed_out", "retry it: it goes on from its last state, without the limit")
            }
            false => ("failed", "mend the cause, then retry it: it goes on from its last state"),
        };
        let why = Why::calm(reason, format!("has failed: {note}"));
        match expired {
            true => why.advise("its last state is kept no longer: start it anew"),
            false => {
                let why = why.advise(advice).with_command("retry", name.as_str()).urgent_if(true);
                self.after_child(why, "then retry this task")
            }
        }
    }

    /// Mends the next step of a task that fails because a child has ended: each attempt finds the same end.
    fn after_child(&self, why: Why, then: &str) -> Why {
        let Some(child) = &self.child else { return why };
        let of_child = Why { reason: "child_failed".to_owned(), ..why.clone() };
        match child.state {
            TaskState::Failed if !child.expired => of_child
                .advise(format!("mend the cause and retry the child: {then}"))
                .with_command("retry", child.name.as_str()),
            TaskState::Failed | TaskState::Cancelled => {
                let advice = "the child does not go on: cancel this task, and start it anew";
                match self.entry.state {
                    TaskState::Failed => Why { command: None, ..of_child }
                        .advise("the child does not go on: start this task anew"),
                    _ => of_child.advise(advice).with_command("cancel", self.entry.name.as_str()),
                }
            }
            _ => why,
        }
    }

    fn alone(&self, lead: &str) -> Why {
        let me = self.me;
        Why::urgent(
            "alone",
            format!(
                "{lead}; nobody hears {me}, which may be the one that is cut off, and so takes nothing over for now"
            ),
            "mend the network, or ask another node",
        )
    }

    fn no_node(&self, lead: &str, lack: &Lack) -> Why {
        let (reason, text, advice) = lacking(lack, "");
        let then = "the task then goes on by itself";
        match self.cordoned.first().filter(|_| lack.refusal == Refusal::NotUp) {
            Some(first) => {
                let (nodes, more) = (list(&self.cordoned), self.cordoned.len() > 1);
                let are = if more { "are" } else { "is" };
                let text =
                    format!("{lead} needs a node, and {nodes}, which could run it, {are} cordoned");
                Why::urgent(
                    reason,
                    text,
                    format!("uncordon {first}, or start another node: {then}"),
                )
                .with_command("uncordon", first.as_str())
            }
            None => Why::urgent(
                reason,
                format!("{lead} needs a node, and {text}"),
                format!("{advice}: {then}"),
            ),
        }
    }

    fn held_up(&self, holdup: &Holdup) -> Why {
        let name = self.entry.name.as_str();
        let step = match self.account.as_ref().and_then(|(account, _)| account.began) {
            Some(began) => {
                format!("its step, which has run for {}", span(ms(self.now.since(began))))
            }
            None => "its step".to_owned(),
        };
        match holdup {
            Holdup::NoNode(lack) => self.no_node("is parked: it", lack),
            Holdup::Unread(why) => Why::urgent(
                "unreadable",
                format!("is parked: it cannot be read by {why}"),
                "roll back, or deploy a build that reads its state: it then goes on by itself",
            ),
            // No command is proposed: `resume` gives work up for good.
            Holdup::StateLost => Why::urgent(
                "state_lost",
                "is parked: no node that answers holds its newest checkpoint",
                "bring back a node that holds it; or resume the task, which then goes on from an older checkpoint, or begins anew",
            ),
            Holdup::Trial { since, needs_node } => {
                suspect(name, self.now.since(*since), *needs_node)
            }
            Holdup::Answers(nodes) if nodes.is_empty() => {
                Why::calm("starting", "is about to start")
            }
            Holdup::Answers(nodes) => {
                Why::calm("starting", format!("starts after the answer of {}", list(nodes)))
            }
            Holdup::Checkpoint => Why::calm("starting", "starts once its checkpoint has arrived"),
            Holdup::Votes => Why::urgent(
                "no_votes",
                "waits for the votes of a majority of the voters",
                "bring voters back, and give all nodes the same `voters`",
            ),
            Holdup::Stops(Stopping::Move(to)) => {
                let to = to.as_ref().map_or_else(|| "another node".to_owned(), ToString::to_string);
                Why::calm("moving", format!("moves to {to} at the end of {step}"))
            }
            Holdup::Stops(Stopping::Pause) => {
                Why::calm("pausing", format!("pauses at the end of {step}"))
            }
            Holdup::Stops(Stopping::Restart) => Why::calm(
                "resuming",
                format!("was paused and resumed, and goes on from its last state after {step}"),
            ),
            Holdup::Stops(Stopping::Cancel) => {
                Why::calm("cancelling", format!("is cancelled, and stops at the end of {step}"))
            }
            Holdup::Stops(Stopping::Conflict) => Why::calm(
                "conflict",
                format!("has met another copy of itself, and stops at the end of {step}"),
            )
            .with_command("show", name),
            Holdup::Unstoppable => Why::urgent(
                "unstoppable",
                "was told to stop, and its code does not return",
                "end the node's process, which frees the task; have the closure look at `Cx::stopping`",
            ),
            Holdup::Vacant { gone, since, bar } => {
                self.vacant(*gone, self.now.since(*since), bar.as_ref())
            }
        }
    }

    fn vacant(&self, gone: Option<Gone>, lasts: Duration, bar: Option<&Bar>) -> Why {
        let (node, me) = (&self.entry.node, self.me);
        let lead = match gone {
            Some(Gone::Dead | Gone::Superseded) => format!("runs nowhere: {node} has died"),
            Some(Gone::Left) => format!("runs nowhere: {node} has left"),
            Some(_) => format!("may still run on {node}, which is silent"),
            None => format!("runs nowhere: {node} has stopped it"),
        };
        match bar {
            Some(Bar::NoNode(lack)) if gone == Some(Gone::Silent) => {
                let (reason, text, advice) = lacking(lack, "other ");
                let advice = format!(
                    "bring {node} back, or make sure that its process has ended and {advice}"
                );
                Why::urgent(reason, format!("{lead}; {text}"), advice)
            }
            Some(Bar::NoNode(lack)) => self.no_node(&format!("{lead}; it"), lack),
            Some(Bar::Fenced(Mode::Quorum)) => Why::urgent(
                "fenced",
                format!("{lead}; {me} lacks a majority of the voters, and may not run it"),
                "bring voters back, or mend the network, and give all nodes the same `voters`: the task then goes on by itself",
            ),
            Some(Bar::Fenced(_)) => Why::urgent(
                "fenced",
                format!("{lead}; nobody hears {me}, which may not run it alone"),
                "mend the network, or bring other nodes back: the task then goes on by itself",
            ),
            Some(Bar::Alone) => self.alone(&lead),
            Some(Bar::Brake(until)) => Why::calm(
                "brake",
                format!(
                    "{lead}; many nodes fell silent at once, so takeovers pause for another {}",
                    span(ms(until.since(self.now)))
                ),
            )
            .advise("look at the network"),
            None if lasts > PATIENCE * 3 => Why::urgent(
                "takeover",
                format!("{lead}; no node has taken it over in {}", span(ms(lasts))),
                "see whether `handover status` shows a trouble of the nodes that could run it",
            ),
            None => Why::calm("takeover", format!("{lead}; another node is about to take it over")),
        }
    }
}

/// A task that has been parked for `lasts`, and waits to be retried in isolation.
fn suspect(name: &str, lasts: Duration, needs_node: bool) -> Why {
    let lead = format!("was in a step when processes died, and is parked for {}", span(ms(lasts)));
    let text = match needs_node {
        true => {
            format!("{lead}: it may crash the last node, which has the only copy of all states")
        }
        false => format!("{lead}: it waits to be retried while no other suspect runs"),
    };
    let advice = match (needs_node, lasts > PARKED) {
        (true, _) => "start another node, or resume the task and accept that risk",
        (_, true) => "resume the task if you know that it crashes no process",
        _ => {
            return Why::calm("on_trial", text)
                .advise("wait: it resumes by itself, or is quarantined");
        }
    };
    Why::urgent("on_trial", text, advice).with_command("resume", name)
}

/// "code of a, b"
pub(crate) fn code_of(blockers: &[&Name]) -> String {
    match blockers {
        [] => "code outside of the tasks".to_owned(),
        tasks => format!("code of {}", list(tasks)),
    }
}

fn waits_for(account: &Account) -> Option<String> {
    let more = match account.children.len() {
        0 | 1 => String::new(),
        all => format!(" and {} more", all - 1),
    };
    Some(match (&account.held, account.children.first()) {
        (Some(Held::Replica), _) => "another node to acknowledge its forced checkpoint".to_owned(),
        (Some(Held::Permit), _) => "its node to be heard again".to_owned(),
        (Some(Held::Store), _) => "its store to answer".to_owned(),
        (Some(Held::Owner(owner)), _) => {
            format!("{owner} to let go of it, which holds it in the store")
        }
        (None, Some(child)) if child.for_room => {
            format!("room for its child {}{more}: every node is full", child.name)
        }
        (None, Some(child)) => format!("its child {}{more}", child.name),
        (None, None) if account.receives() => "a message".to_owned(),
        (None, None) => return None,
    })
}

fn failing(name: &str, activity: &Activity, is_inherited: bool) -> Why {
    let Activity { attempts, .. } = *activity;
    let lasts = activity.failing_ms.unwrap_or(0);
    let error = activity
        .last_error
        .as_deref()
        .unwrap_or("it has just moved here, and `handover show` has the error from before");
    let of = activity.max_attempts.filter(|max| *max < u32::MAX);
    let of = of.map_or_else(String::new, |max| format!(" of {max}"));
    let next = match activity.next_try_ms {
        Some(next) => format!("next in {}", span(next.max(1))),
        None => "the next one runs".to_owned(),
    };
    let (reason, advice) = match error.starts_with(STEP) {
        true => (
            "step_timed_out",
            "look at what the step waits for, or raise `Task::timeout`; a pause keeps it from using up its attempts",
        ),
        false => (
            "failing",
            "mend the cause: it goes on by itself; a pause keeps it from using up its attempts",
        ),
    };
    let at_most = if is_inherited { "up to " } else { "" };
    let text = format!(
        "fails for {at_most}{}: {error}; {attempts}{of} attempts made, {next}",
        span(lasts)
    );
    Why::urgent(reason, text, advice)
        .with_command("pause", name)
        .urgent_if(lasts >= ms(FAILING.0) || attempts >= FAILING.1)
}

/// A word, what is lacking, and the next step. `other` is "other " where one node does not count.
pub(crate) fn lacking(lack: &Lack, other: &str) -> (&'static str, String, String) {
    let Lack { refusal, kind, version, nodes } = lack;
    let nodes = nodes.as_ref().map_or_else(String::new, |nodes| format!(" {}", nodes.describe()));
    match (refusal, version) {
        (Refusal::Full, _) => (
            "full",
            format!("every {other}node{nodes} that runs {kind} is full"),
            "raise `max_running`, or start another node".to_owned(),
        ),
        (Refusal::Excluded, _) => (
            "no_matching_node",
            format!("there is no {other}node{nodes} that runs {kind}"),
            format!("start a node{nodes}"),
        ),
        (Refusal::Incompatible, Some(version)) => (
            "no_reader",
            format!("no {other}node reads version {version} of the state of {kind}"),
            format!("roll back, or deploy a build that reads version {version}"),
        ),
        (Refusal::Incompatible, None) => (
            "no_kind",
            format!("no {other}node runs the kind {kind}"),
            format!("start a node that registers {kind}"),
        ),
        _ => (
            "none_up",
            format!(
                "every {other}node{nodes} that runs {kind} is cordoned, starting, stopping or cut off"
            ),
            "uncordon one, or start another node".to_owned(),
        ),
    }
}
