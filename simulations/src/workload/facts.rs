//! The facts about one task, from its own code and from the client's calls.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::plan::Job;
use super::script::{BACKOFF, RUN_TIMEOUT};
use super::{PATIENCE, SECOND};
use crate::fabric::{Nanos, nanos};
use crate::observer::Life;
use crate::verdict::Excuse;

/// The activity of an open step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    Working,
    Hanging,
    /// The client sends the message from `due` on.
    Receiving {
        due: Option<Nanos>,
    },
    StartingChild,
    AwaitingChild(String),
    FanningOut {
        family: usize,
    },
}

impl Activity {
    pub(super) const fn holds_slot(&self) -> bool {
        matches!(self, Self::Working | Self::Hanging)
    }

    /// A parent keeps its slot until it finds every node full.
    pub(super) const fn may_hold_slot(&self) -> bool {
        self.holds_slot() || matches!(self, Self::StartingChild | Self::FanningOut { .. })
    }
}

/// How a step has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    Next,
    Sleep(Duration),
    RetryAfter(Duration),
    /// A failed attempt, with attempts left.
    Error,
    /// A fatal error, or the last attempt.
    Failed,
    Done,
    /// By a timeout, a command, or the end of the process.
    Dropped {
        is_last_attempt: bool,
    },
}

impl Exit {
    /// The longest that the next step may take to begin.
    pub(super) const fn delay(self) -> Duration {
        match self {
            Self::Sleep(delay) | Self::RetryAfter(delay) => delay,
            Self::Error | Self::Dropped { .. } => BACKOFF,
            Self::Next | Self::Failed | Self::Done => Duration::ZERO,
        }
    }
}

/// An end that the library has reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Finished,
    Failed,
    Cancelled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Pause,
    Resume,
    Cancel,
    Retry,
}

/// The operator's last command, unless the task is free to run again.
#[derive(Clone, Copy, Debug)]
pub(super) struct Commanded {
    pub(super) command: Command,
    /// Until then the command may have taken effect or not.
    pub(super) acknowledged: Option<Nanos>,
}

/// Where a task is in its life, as far as the model can tell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Its time to be submitted has not come.
    Planned,
    /// Submitted, and without a step so far.
    Unstarted,
    InStep(Activity),
    /// Between two steps; the next is due at `Facts::due`.
    Between(Exit),
    /// A command has been sent, and not acknowledged.
    Unknown,
    Paused,
    /// The run is over for this reason, and the library has yet to report that.
    Ending(Ending),
    Ended(End),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Returned,
    Cancelled,
    TimedOut,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) job: Job,
    /// When the library accepted the job.
    pub(super) accepted: Option<Nanos>,
    /// Started or submitted in a fault in which the docs allow a second run, or an exceeded limit.
    pub(super) is_exempt: bool,
    /// A scheduled run or a child that was enqueued during a failover. Only the client submits again.
    pub(super) may_be_lost: bool,
    /// The task's code returned its output, or gave up, during a failover.
    pub(super) ended_in_failover: bool,
    /// The client has submitted the job again after its end.
    pub(super) was_resubmitted: bool,
    /// A second run then began on a node that reached nobody who knew of the end (Rule 32).
    pub(super) ran_again_uninformed: bool,
    pub(super) runs: BTreeSet<String>,
    /// A time at which the task had surely not started.
    pub(super) unstarted_at: Nanos,
    pub(super) first_step: Option<Nanos>,
    /// When the other side of a partition began the run too. If that copy wins, its start counts.
    pub(super) second_start: Option<Nanos>,
    /// The open step of each copy, and since when it does that.
    pub(super) open: BTreeMap<Life, (Activity, Nanos)>,
    /// The last step that has ended, and where.
    pub(super) exit: Option<(Exit, Life)>,
    /// When the next step has to begin.
    pub(super) due: Nanos,
    /// The latest end of a `Step::Wait` of any copy, whose state may win a conflict.
    pub(super) sleeps_until: Nanos,
    /// When the nap would have ended that the last step has cut short, or 0.
    pub(super) nap_until: Nanos,
    /// The task naps, and the client calls it from this time on.
    pub(super) call_due: Option<Nanos>,
    /// The task was retried, and has had no step since. It waits for the queue again.
    pub(super) is_requeued: bool,
    /// It does so on a node, where it may also have its place of the limit, and wait for a slot.
    pub(super) is_held: bool,
    /// The last step ended in a partition, so it may be that of the copy that lost.
    pub(super) exit_is_doubtful: bool,
    /// When a step last began, ended or changed its activity, or a command was sent or answered.
    pub(super) changed: Nanos,
    /// For each position in the script: the number of steps that began there, and when the first did.
    pub(super) visits: BTreeMap<usize, (u32, Nanos)>,
    /// The steps that may have cost an attempt.
    pub(super) failures: u32,
    /// The present step, or the last one, is a retry or has failed.
    pub(super) is_failing: bool,
    /// When the task's code first returned its output.
    pub(super) done: Option<Nanos>,
    /// When the task's code last gave the library a reason to fail the run.
    pub(super) gave_up: Option<Nanos>,
    /// When the operator last tried to dismiss a failure.
    pub(super) dismissed: Option<Nanos>,
    pub(super) commanded: Option<Commanded>,
    /// When a pause was sent whose resume has not been acknowledged.
    pub(super) pause_sent: Option<Nanos>,
    /// The longest that its ended pauses can have lasted.
    pub(super) paused_for: Nanos,
    /// The operator has carried out the job's intervention, or has begun to.
    pub(super) has_intervened: bool,
    /// A cancel was sent to this task, or to a task that it is an attached descendant of.
    pub(super) may_be_cancelled: bool,
    pub(super) retries: u32,
    /// When a retry was last sent to a task that this one descends from.
    pub(super) ancestor_retried: Option<Nanos>,
    pub(super) end: Option<(End, Nanos)>,
    /// The last reason that `why` gave.
    pub(super) reason: Option<String>,
}

impl Facts {
    pub(super) fn phase(&self, now: Nanos) -> Phase {
        let exit = self.exit.as_ref().map(|(exit, _)| *exit).filter(|_| self.open.is_empty());
        match (self.end, self.commanded) {
            (_, Some(Commanded { command: Command::Retry, .. })) => return Phase::Unknown,
            (Some((end, _)), _) => return Phase::Ended(end),
            _ if now < self.job.at => return Phase::Planned,
            (_, Some(Commanded { acknowledged: None, .. })) => return Phase::Unknown,
            (_, Some(Commanded { command: Command::Pause, .. })) => return Phase::Paused,
            (_, Some(_)) => return Phase::Ending(Ending::Cancelled),
            _ if self.is_requeued => return Phase::Unstarted,
            _ => {}
        }
        match (self.open.values().next(), exit) {
            (_, Some(Exit::Done | Exit::Failed)) if !self.exit_is_doubtful => {
                Phase::Ending(Ending::Returned)
            }
            _ if self.deadline().is_some_and(|at| at <= now) => Phase::Ending(Ending::TimedOut),
            (Some((activity, _)), _) => Phase::InStep(activity.clone()),
            (None, Some(exit)) => Phase::Between(exit),
            (None, None) => Phase::Unstarted,
        }
    }

    /// The latest time at which the run times out. A pause moves it. After a retry it is unknown,
    /// because the clock restarts when the run has its turn.
    pub(super) fn deadline(&self) -> Option<Nanos> {
        let first_step = self.first_step.filter(|_| self.job.has_deadline && self.retries == 0)?;
        let start = self.second_start.unwrap_or(first_step);
        self.pause_sent.is_none().then_some(start + nanos(RUN_TIMEOUT) + self.paused_for)
    }

    /// Whether the run can have timed out by now.
    pub(super) fn may_have_timed_out(&self, now: Nanos) -> bool {
        self.job.has_deadline && self.unstarted_at.max(self.job.at) + nanos(RUN_TIMEOUT) <= now
    }

    /// A step of a failed task begins. The retry of an ancestor explains that once.
    pub(super) fn follow_retried_ancestor(&mut self) {
        let has_failed = matches!(self.end, Some((End::Failed, _)))
            || (self.end.is_none() && matches!(self.exit, Some((Exit::Failed, _))));
        let came_later = |at: &mut Nanos| self.gave_up.is_some_and(|it| it <= *at + PATIENCE);
        if has_failed && self.ancestor_retried.take_if(came_later).is_some() {
            (self.end, self.retries) = (None, self.retries.saturating_add(1));
        }
    }

    pub(super) fn start_excuse(&self) -> Option<Excuse> {
        Excuse::StartedInFault.when(self.is_exempt)
    }

    pub(super) fn limit(&self) -> Option<(&'static str, u32)> {
        self.job.queueing.as_ref()?.limit
    }

    pub(super) fn not_before(&self) -> Nanos {
        self.job.queueing.as_ref().map_or(0, |queueing| queueing.not_before).max(self.job.at)
    }

    /// Whether the task counts against its limit for certain.
    pub(super) fn is_surely_under_way(&self, now: Nanos) -> bool {
        let may_have_ended = self.done.or(self.gave_up).is_some()
            || self.may_be_cancelled
            || self.may_have_timed_out(now);
        self.first_step.is_some() && !may_have_ended && !self.is_exempt
    }

    /// Whether the task may count against its limit.
    pub(super) fn may_be_under_way(&self, now: Nanos) -> bool {
        match self.phase(now) {
            Phase::Ended(_) => false,
            Phase::Unstarted => self.is_held,
            _ => self.first_step.is_some(),
        }
    }

    /// Whether the task, once it can continue, needs a slot of the node that has it.
    pub(super) fn may_wait_for_slot(&self, phase: &Phase) -> bool {
        match phase {
            Phase::Between(_) => true,
            Phase::InStep(activity) => !activity.holds_slot(),
            Phase::Unstarted => self.is_held || self.reason.as_deref() == Some("waits_for_slot"),
            _ => false,
        }
    }

    /// Applies if the run was created and ended within a failover, which then loses its whole row.
    pub(super) fn lost_row_excuse(&self) -> Option<Excuse> {
        let was_new = self.may_be_lost || self.accepted > self.done.or(self.gave_up);
        Excuse::RunLostInFailover.when(self.ended_in_failover && was_new)
    }

    /// Whether the task fell asleep within the failover that may have lost its record. No node has it then.
    pub(super) const fn may_be_lost_asleep(&self, phase: &Phase) -> bool {
        self.may_be_lost
            && matches!(phase, Phase::Between(Exit::Sleep(_)))
            && self.changed <= self.job.at + 2 * SECOND
    }

    /// Whether the task may hold a slot of `max_running`. A task whose step is overdue does not
    /// count: either it has no slot, or it stalls with one.
    pub(super) fn may_hold_slot(&self, now: Nanos) -> bool {
        match self.phase(now) {
            Phase::Planned | Phase::Unstarted | Phase::Ended(_) => false,
            Phase::InStep(activity) => activity.holds_slot(),
            Phase::Paused => !self.open.is_empty(),
            Phase::Between(Exit::Sleep(_) | Exit::RetryAfter(_)) if now < self.due => false,
            // A backoff may be shorter than the model assumes.
            Phase::Between(_) => now <= self.due + SECOND,
            Phase::Unknown | Phase::Ending(_) => true,
        }
    }
}

/// The parent in a child's name, `PARENT~RUN/KEY`, and whether the child is cancelled with it.
pub(super) fn parent_of(name: &str) -> Option<(&str, bool)> {
    let (parent, rest) = name.split_at(name.rfind(['~', '+'])?);
    Some((parent, rest.starts_with('~')))
}
