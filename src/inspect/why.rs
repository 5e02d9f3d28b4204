//! Turns the facts about a task into one sentence and a next step. Says only what is known.

use std::time::Duration;

use super::words::{count, list, ms, span};
use super::{Activity, Unanswered, Why};
use crate::registry::{Entry, TaskState};
use crate::rules::io::Gone;
use crate::rules::machine::{Bar, Holdup, Lack, Stopping};
use crate::rules::message::Refusal;
use crate::rules::time::Time;
use crate::task::timeouts::{RUN, STEP};
use crate::task::{Account, Held, Retry};

/// A task that fails for so long, or so often in a row, needs a person.
const FAILING: (Duration, u32) = (Duration::from_secs(60), 10);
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
    /// Nothing runs on this node's runtime.
    pub(crate) runtime_blocked: bool,
    pub(crate) drain_budget: Duration,
}

/// Whether the present step takes far longer than usual, and shows no progress.
fn hangs(account: &Account, now: Time, drain_budget: Duration) -> bool {
    let limit = account.usual.map_or(drain_budget, |usual| usual.saturating_mul(HANGS));
    let still = |busy: Duration| busy.min(now.since(account.progressed));
    account.busy_for(now).is_some_and(|busy| still(busy) > limit.max(PATIENCE))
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
                (None, Some(why)) => Why::calm(
                    "unanswered",
                    format!("runs on {node} as last heard; that node {}", why.text()),
                ),
                (None, None) => Why::calm("stopped", "has stopped, and is about to move or end"),
            },
            TaskState::Paused => Why::calm("paused", "is paused, and keeps its state")
                .advise("resume it to go on")
                .with_command("resume", name),
            TaskState::Parked => Why::urgent(
                "parked",
                format!("is parked: {note}"),
                "mend the cause, then resume it",
            )
            .with_command("resume", name),
            TaskState::Quarantined => Why::urgent(
                "quarantined",
                format!("is quarantined: {note}"),
                "deploy a build in which the step is safe, which tries it again; or resume or cancel it",
            )
            .with_command("resume", name),
            TaskState::Failed => self.failed(),
            TaskState::Finished => Why::calm("finished", "has finished"),
            TaskState::Cancelled => Why::calm("cancelled", "was cancelled"),
            TaskState::Superseded => Why::calm("superseded", "gave way to another run of its name"),
            TaskState::Stored => Why::calm(
                "stored",
                format!("lies on the disk of {node}, which has just started and first asks the others for newer checkpoints"),
            ),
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
        if self.runtime_blocked {
            return Why::calm(
                "runtime_blocked",
                "stands still: other code blocks all threads of its node",
            )
            .advise("the first screen names that code");
        }
        if hangs(account, self.now, self.drain_budget) {
            let usual = match activity.usual_step_ms {
                Some(usual) => format!("its steps take {}", span(usual.max(1))),
                None => format!("a drain waits {}", span(ms(self.drain_budget))),
            };
            let cut = match self.cut {
                0 => String::new(),
                times => format!("; {} cut it off", count(times, "drain has", "drains have")),
            };
            return Why::urgent(
                "step_hangs",
                format!("is in step {step} for {lasts} without progress; {usual}{cut}"),
                "look at what the step waits for, and set `Task::timeout`; pause and then resume drops the step and repeats it",
            )
            .with_command("pause", name);
        }
        if account.attempts > 0 {
            return failing(name, &activity);
        }
        if let Some(thing) = &activity.waits_for {
            return self.waiting(account, thing);
        }
        let progress = match activity.next_try_ms {
            Some(next) => format!("sleeps between two steps; step {step} begins in {}", span(next)),
            None if account.began.is_some() => format!("runs: step {step} for {lasts}"),
            None => format!("runs: step {step} is next"),
        };
        Why::calm(if activity.next_try_ms.is_some() { "sleeping" } else { "running" }, progress)
    }

    fn waiting(&self, account: &Account, thing: &str) -> Why {
        let text = format!("waits for {thing}");
        let is_long =
            self.now.since(account.busy_since) > PATIENCE + account.usual.unwrap_or_default();
        match (account.held, account.children.first()) {
            (Some(Held::Replica), _) => Why::calm("unreplicated", text)
                .advise("look at the links to the other nodes, and at their disks")
                .urgent_if(is_long),
            (Some(Held::Permit), _) => {
                Why::calm("unheard", text).advise("look at the node's network")
            }
            (None, Some(child)) if child.for_room => Why::calm("waits_for_room", text)
                .advise("raise `max_running`, or start another node, if tasks do not end soon"),
            (None, Some(child)) => Why::calm("waits_for_child", text)
                .advise("ask why the child takes its time")
                .with_command("why", child.name.as_str()),
            (None, None) => Why::calm("waits_for_message", text),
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
            false => why.advise(advice).with_command("retry", name.as_str()).urgent_if(true),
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
            Holdup::NoNode(lack) => no_node("is parked: it", lack),
            Holdup::Unread(why) => Why::urgent(
                "unreadable",
                format!("is parked: this release cannot go on with it: {why}"),
                "roll back, or deploy a build that reads its state: it then goes on by itself",
            ),
            Holdup::Trial => Why::calm(
                "on_trial",
                "was in a step when processes died, and waits for its turn to run while no other suspect does",
            )
            .advise("wait: it goes on by itself, or is quarantined"),
            Holdup::Answers(nodes) if nodes.is_empty() => Why::calm("starting", "is about to start"),
            Holdup::Answers(nodes) => {
                Why::calm("starting", format!("starts once {} have answered", list(nodes)))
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
            Holdup::Stops(Stopping::Pause) => Why::calm("pausing", format!("pauses at the end of {step}")),
            Holdup::Stops(Stopping::Cancel) => {
                Why::calm("cancelling", format!("is cancelled, and stops at the end of {step}"))
            }
            Holdup::Stops(Stopping::Conflict) => {
                Why::calm("conflict", format!("has met another copy of itself, and stops at the end of {step}"))
                    .with_command("show", name)
            }
            Holdup::Unstoppable => Why::urgent(
                "unstoppable",
                "was told to stop, and its code does not return",
                "end the node's process, which frees the task; have the closure look at `Cx::stopping`",
            ),
            Holdup::Vacant { gone, since, bar } => self.vacant(*gone, self.now.since(*since), bar.as_ref()),
        }
    }

    fn vacant(&self, gone: Option<Gone>, lasts: Duration, bar: Option<&Bar>) -> Why {
        let node = &self.entry.node;
        let lead = match gone {
            Some(Gone::Dead | Gone::Superseded) => format!("runs nowhere: {node} has died"),
            Some(Gone::Silent) => format!("may still run on {node}, which is silent"),
            Some(Gone::Left) => format!("runs nowhere: {node} has left"),
            None => format!("runs nowhere: {node} has stopped it"),
        };
        match bar {
            Some(Bar::NoNode(lack)) => no_node(&format!("{lead}; it"), lack),
            Some(Bar::Fenced) => Why::urgent(
                "fenced",
                format!("{lead}, and too few nodes hear this one for it to take the task"),
                "mend the network, or bring the missing nodes back",
            ),
            Some(Bar::Alone) => Why::urgent(
                "alone",
                format!(
                    "{lead}; nobody hears this node, so it may be the one that is cut off, and waits for `alone_after`"
                ),
                "mend the network, or start another node",
            ),
            Some(Bar::Brake(until)) => Why::calm(
                "brake",
                format!(
                    "{lead}; many nodes fell silent at once, so takeovers pause for another {}",
                    span(ms(until.since(self.now)))
                ),
            )
            .advise("look at the network"),
            None => Why::calm("takeover", format!("{lead}; another node is about to take it over"))
                .urgent_if(lasts > PATIENCE * 3),
        }
    }
}

fn waits_for(account: &Account) -> Option<String> {
    let more = match account.children.len() {
        0 | 1 => String::new(),
        all => format!(" and {} more", all - 1),
    };
    Some(match (account.held, account.children.first()) {
        (Some(Held::Replica), _) => "another node to acknowledge its forced checkpoint".to_owned(),
        (Some(Held::Permit), _) => "its node to be heard again".to_owned(),
        (None, Some(child)) if child.for_room => {
            format!("room for its child {}{more}: every node is full", child.name)
        }
        (None, Some(child)) => format!("its child {}{more}", child.name),
        (None, None) if account.receives() => "a message".to_owned(),
        (None, None) => return None,
    })
}

fn failing(name: &str, activity: &Activity) -> Why {
    let Activity { attempts, .. } = *activity;
    let lasts = activity.failing_ms.unwrap_or(0);
    let error =
        activity.last_error.as_deref().unwrap_or("the error is on the node that tried before");
    let of = activity.max_attempts.filter(|max| *max < u32::MAX);
    let of = of.map_or_else(String::new, |max| format!(" of {max}"));
    let next = match activity.next_try_ms {
        Some(next) => format!("next in {}", span(next)),
        None => "the next one runs".to_owned(),
    };
    let (reason, advice) = match error.starts_with(STEP) {
        true => (
            "step_timed_out",
            "look at what the step waits for, or raise `Task::timeout`; a pause saves its attempts",
        ),
        false => ("failing", "mend the cause: it goes on by itself; a pause saves its attempts"),
    };
    let text = format!("fails for {}: {error}; {attempts}{of} attempts made, {next}", span(lasts));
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

fn no_node(lead: &str, lack: &Lack) -> Why {
    let (reason, text, advice) = lacking(lack, "");
    Why::urgent(
        reason,
        format!("{lead} needs a node, and {text}"),
        format!("{advice}: the task then goes on by itself"),
    )
}
