//! What a flow has done: its steps and its commands, in the order of time.

use serde::{Deserialize, Serialize};

use super::{FlowStep, TaskInfo};
use crate::registry::TaskState;
use crate::rules::branch::{Trail, TrailStep};
use crate::rules::timeline::{CallKind, CommandLog, FlowRecord, LoggedCommand, UNDO_SUFFIX};
use crate::rules::{forward_compat, limits};

/// The record of a [flow](crate::flow)'s run, from [`AnyTask::info`](crate::tasks::AnyTask::info). It stays
/// for the run's retention.
///
/// The record is bounded. It has the first 8 and the last 32 steps. Of those in between it has up
/// to 24: failed steps first, then undos, then steps that were retried. It has the last 16 commands.
/// It holds no results and no values of signals, which [`AnyTask::data`](crate::tasks::AnyTask::data) returns.
///
/// That data has only the last round of a loop. Everyone with the read token sees the timeline's
/// names, times and errors.
///
/// The console and `handover show NAME` display the timeline. With `--json`, it is `task.timeline`.
///
/// ```text
/// TIME (UTC)           WHAT     NAME      TOOK    OUTCOME
/// 2026-03-02 09:14:07  step     hotel     212 ms  done
/// 2026-03-02 09:14:07  step     charge    1 s     done, 3 attempts; last error: the bank is busy
/// 2026-03-02 09:14:09  signal   approval  52 min  interrupted
/// 2026-03-02 10:06:31  command  cancel
/// 2026-03-02 10:06:31  undo     charge    340 ms  done
/// 2026-03-02 10:06:31  undo     hotel     95 ms   done
/// ```
///
/// # Where the record is
///
/// The record travels with the checkpoints, so a crash or a cancel in SQL loses what happened after
/// the last one.
///
/// With Postgres, the record is in the run's row. Without a store, the nodes keep it with the run's end, and in their
/// data directories. It then survives deploys and crashes as an output does. The nodes' memory for records is limited,
/// and the oldest record is dropped first. Only the number of its steps stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Timeline {
    /// The steps in the order in which they began, with the commands among them.
    #[serde(deserialize_with = "limits::list::<_, _, { limits::PER_MESSAGE }>")]
    pub entries: Vec<TimelineEntry>,
    /// The number of steps that are not among the entries. That is all of them if the nodes have dropped the record to
    /// make space for newer ones.
    pub steps_left_out: u64,
    /// The number of commands before those among the entries.
    pub commands_left_out: u64,
}

/// One call of a flow, or one command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TimelineEntry {
    /// When the call began, or the command was given.
    pub at_unix_ms: u64,
    /// The type of the entry.
    #[serde(deserialize_with = "forward_compat::known")]
    pub kind: TimelineKind,
    /// The name of the call, as in [`FlowStep::name`], or the command, such as `pause`. An undo
    /// has the name of its step.
    pub name: String,
    /// How the call has ended.
    #[serde(deserialize_with = "forward_compat::known")]
    pub outcome: TimelineOutcome,
    /// The time until the call ended, including its retries.
    pub took_ms: Option<u64>,
    /// The number of attempts, or zero if the entry is no call.
    pub attempts: u32,
    /// The error of the last failed attempt, even if a later attempt has succeeded. It is truncated
    /// to 240 bytes, and further if many steps have errors.
    pub error: Option<String>,
    /// The name of the signal that the call has read.
    pub signal: Option<String>,
    /// The number of steps that are left out between the previous step and this one.
    pub left_out_before: u64,
}

/// The type of a [`TimelineEntry`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TimelineKind {
    /// A step, or all items of `all`. The error of `all` is the last error of any item.
    #[default]
    Step,
    /// A sleep.
    Sleep,
    /// A wait for a signal.
    Signal,
    /// One child or many. A child flow has a timeline of its own.
    Child,
    /// The undo of a step.
    Undo,
    /// An error that no call has caused: the flow's function has returned it, or the run's time is over.
    Error,
    /// A pause, resume, retry or cancel. Pauses of the run's kind or key are not listed.
    Command,
}

impl forward_compat::Public for TimelineKind {
    const UNKNOWN: &'static str = "step";
}

/// How the call of a [`TimelineEntry`] has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TimelineOutcome {
    /// The call has succeeded. A command is always done.
    #[default]
    Done,
    /// The call has not ended yet. The program and the console say "current".
    Open,
    /// The call has failed for good. After a retry it has a second entry.
    Failed,
    /// The call has reached its deadline, and `or_none` has returned `None`. This is no failure.
    Expired,
    /// The run ended, began to undo or continued before the call had ended. The call may have had its effect.
    Interrupted,
}

impl forward_compat::Public for TimelineOutcome {
    const UNKNOWN: &'static str = "done";
}

impl Timeline {
    pub(crate) fn of(record: &FlowRecord, task: &TaskInfo) -> Self {
        let mut entries: Vec<_> = record.trail.kept_steps().map(TimelineEntry::of_step).collect();
        let left_out = entries.iter().map(|entry| entry.left_out_before);
        let steps_left_out = left_out.fold(record.evicted_steps.unwrap_or(0), u64::saturating_add);
        for entry in &mut entries {
            if task.state.is_ended() && entry.outcome == TimelineOutcome::Open {
                entry.outcome = TimelineOutcome::Interrupted;
            }
        }
        let mut timeline = Self { entries, steps_left_out, commands_left_out: 0 };
        timeline.set_commands(record.commands.clone());
        timeline
    }

    /// Replaces the commands.
    pub(crate) fn set_commands(&mut self, log: CommandLog) {
        self.entries.retain(|entry| entry.kind != TimelineKind::Command);
        self.commands_left_out = log.left_out;
        for LoggedCommand { name, at_unix_ms, .. } in log.last {
            self.add_command(name, at_unix_ms);
        }
    }

    /// Adds a command after the earlier ones. Within one millisecond, a command that makes a flow
    /// continue comes before the steps, and one that stops it comes after them.
    fn add_command(&mut self, name: String, at_unix_ms: u64) {
        let continues = name == "resume" || name.starts_with("retry");
        let is_before = |entry: &TimelineEntry| match entry.kind {
            TimelineKind::Command => true,
            _ if entry.at_unix_ms != at_unix_ms => entry.at_unix_ms < at_unix_ms,
            TimelineKind::Undo => false,
            _ => !continues || entry.outcome == TimelineOutcome::Failed,
        };
        let at = self.entries.iter().rposition(is_before).map_or(0, |at| at + 1);
        let kind = TimelineKind::Command;
        self.entries.insert(at, TimelineEntry { at_unix_ms, kind, name, ..Default::default() });
    }
}

impl TimelineEntry {
    fn of_step(step: TrailStep) -> Self {
        let outcome = match step {
            TrailStep { took_ms: None, .. } => TimelineOutcome::Open,
            TrailStep { is_interrupted: true, .. } => TimelineOutcome::Interrupted,
            TrailStep { has_failed: true, .. } => TimelineOutcome::Failed,
            TrailStep { has_expired: true, .. } => TimelineOutcome::Expired,
            _ => TimelineOutcome::Done,
        };
        let kind = match step.kind {
            CallKind::Step => TimelineKind::Step,
            CallKind::Sleep => TimelineKind::Sleep,
            CallKind::Signal => TimelineKind::Signal,
            CallKind::Child => TimelineKind::Child,
            CallKind::Undo => TimelineKind::Undo,
            CallKind::Error => TimelineKind::Error,
        };
        let undone = step.name.strip_suffix(UNDO_SUFFIX).filter(|_| kind == TimelineKind::Undo);
        let is_call = kind != TimelineKind::Error;
        Self {
            at_unix_ms: step.began_ms,
            kind,
            name: undone.unwrap_or(&step.name).to_owned(),
            outcome,
            took_ms: step.took_ms.filter(|_| is_call),
            attempts: if is_call { step.retries.saturating_add(1) } else { 0 },
            error: Some(step.error).filter(|it| !it.is_empty()),
            signal: Some(step.signal).filter(|it| !it.is_empty()),
            left_out_before: step.omitted_before,
        }
    }
}

impl TaskInfo {
    /// Makes a timeline of the steps, if the owner's release sends only those.
    pub(crate) fn timeline_from_steps(&mut self) {
        let steps = self.activity.iter().flat_map(|it| &it.steps).map(|step| TrailStep {
            name: step.name.clone(),
            began_ms: step.began_unix_ms,
            took_ms: step.took_ms,
            retries: step.attempts.saturating_sub(1),
            has_failed: step.failed,
            ..TrailStep::default()
        });
        let trail = Trail(steps.collect());
        if self.timeline.is_none() && !trail.0.is_empty() {
            let record = FlowRecord { trail: trail.into(), ..FlowRecord::default() };
            self.timeline = Some(Box::new(Timeline::of(&record, self)));
        }
    }

    /// Adds what a timeline implies: the cancel that has ended the run, which a store does not log,
    /// and the last steps of a run that has ended.
    pub(crate) fn complete_timeline(&mut self) {
        let Some(timeline) = self.timeline.as_deref_mut() else { return };
        let is_cancel =
            |it: &TimelineEntry| it.kind == TimelineKind::Command && it.name.starts_with("cancel");
        if let (TaskState::Cancelled, Some(at)) = (self.state, self.ended_unix_ms)
            && !timeline.entries.iter().any(is_cancel)
        {
            timeline.add_command("cancel".to_owned(), at);
        }
        let calls = timeline.entries.iter().filter(|entry| entry.attempts > 0);
        let last = calls.rev().take(Trail::MAX).map(|entry| FlowStep {
            name: match entry.kind {
                TimelineKind::Undo => entry.name.clone() + UNDO_SUFFIX,
                _ => entry.name.clone(),
            },
            began_unix_ms: entry.at_unix_ms,
            took_ms: entry.took_ms,
            attempts: entry.attempts,
            failed: entry.outcome == TimelineOutcome::Failed,
        });
        let mut last: Vec<_> = last.collect();
        last.reverse();
        if !last.is_empty() && self.activity.as_ref().is_none_or(|it| it.steps.is_empty()) {
            self.activity.get_or_insert_default().steps = last;
        }
    }
}
