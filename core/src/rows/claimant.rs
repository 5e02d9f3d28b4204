//! Gets the store's grant (permission to write the row) for a task that gossip has given to this node.

use std::mem::take;
use std::time::Duration;

use uuid::Uuid;

use crate::claim::RunCommand;
use crate::interface::{Outcome, Stuck};
use crate::time::Time;

/// How the task came to this node, and the settings that its claim of the row depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ClaimContext {
    pub run: Uuid,
    /// The previous owner, if it has handed the task over or has died.
    pub predecessor: Option<String>,
    /// The only evidence of the previous owner's death is a refused connection, which a firewall can also cause.
    pub only_port_refused: bool,
    pub is_retry: bool,
    /// The time within which gossip stops one of two copies whose nodes reach each other.
    pub conflict_timeout: Duration,
}

/// The result of a [`Step`].
#[derive(Clone, Debug)]
pub enum Input {
    /// The task loop has started, or its standby is over.
    Ready,
    Heartbeat {
        has_stopped: bool,
    },
    Granted,
    /// The store has refused the claim, because `holder` has the grant. `is_reachable`: gossip reaches that session.
    HeldBy {
        holder: String,
        is_reachable: bool,
    },
    /// The store has refused the claim, because the run is paused.
    Paused,
    /// The store has refused the claim, because the run has ended.
    Ended(Outcome),
    /// The row belongs to another run.
    OtherRun,
    /// The result of [`Step::ReadPause`]. None if the run was resumed meanwhile, or the read failed.
    PauseRead(Option<Pause>),
}

#[derive(Clone, Debug)]
pub enum Pause {
    /// The run is a poison task, for this reason.
    Quarantined(String),
    /// A node has parked the run, for this reason.
    Parked(String),
    /// A command has paused the run. The version is 0 if the command had none.
    Commanded { run: Uuid, version: u64 },
}

/// What the task loop does next. No code of the task runs before [`Step::Run`].
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Watch this session's heartbeat counter until it is clear whether the session has stopped.
    WatchHeartbeat(String),
    /// Claim the row, even if the session `take_from` holds it.
    Claim {
        take_from: Option<String>,
        reopens_failed_run: bool,
    },
    ReadPause,
    /// Report the news to the cluster, if there is any, and wait for the node's next heartbeat poll.
    Standby(Option<RowNews>),
    Run,
    /// End the run in gossip.
    End(Outcome),
    /// Park the task until an operator acts.
    Park(Stuck),
}

/// A fact from the row that the cluster may not know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowNews {
    /// The given session holds the row: it has the permission to write it.
    Holder(String),
    /// The run is paused, by a command without a version.
    Paused,
    /// The row has this command for the run.
    Command { run: Uuid, command: RunCommand, version: u64 },
}

/// Decides how one task loop gets the permission to write its row, before the task's first step.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Claimant {
    context: ClaimContext,
    /// The session from which the next claim may take the row.
    take_from: Option<String>,
    /// The row's holder according to the store's last refusal.
    holder: Option<String>,
    /// Since when the holder has been reachable by gossip at every refusal.
    reachable_since: Option<Time>,
}

impl Claimant {
    /// Creates a claimant, whose first input is [`Input::Ready`].
    pub fn new(mut context: ClaimContext) -> Self {
        Self { take_from: context.predecessor.take(), context, holder: None, reachable_since: None }
    }

    /// Takes the result of the last step, and returns the next step. `now` is on the boot clock.
    pub fn step(&mut self, now: Time, input: Input) -> Step {
        let standby = |news| Step::Standby(Some(news));
        match input {
            Input::Ready => match (take(&mut self.context.only_port_refused), &self.take_from) {
                (true, Some(suspect)) => Step::WatchHeartbeat(suspect.clone()),
                _ => self.claim(),
            },
            Input::Heartbeat { has_stopped } => {
                self.take_from.take_if(|_| !has_stopped);
                self.claim()
            }
            Input::Granted => Step::Run,
            Input::HeldBy { holder, is_reachable } => self.stand_by(now, holder, is_reachable),
            Input::Paused => Step::ReadPause,
            Input::PauseRead(None) => Step::Standby(None),
            Input::PauseRead(Some(Pause::Quarantined(why))) => Step::Park(Stuck::Quarantined(why)),
            // Park the task again. If it were only paused, operators would no longer be alerted to it.
            Input::PauseRead(Some(Pause::Parked(why))) => Step::Park(Stuck::Unsavable(why)),
            Input::PauseRead(Some(Pause::Commanded { version: 0, .. })) => standby(RowNews::Paused),
            Input::PauseRead(Some(Pause::Commanded { run, version })) => {
                standby(RowNews::Command { run, command: RunCommand::Pause, version })
            }
            // The cancel needs a version: a node that also knows the run as retired ignores an unversioned command.
            Input::Ended(Outcome::Cancelled) => standby(RowNews::Command {
                run: self.context.run,
                command: RunCommand::CancelWithoutUndo,
                version: 1,
            }),
            Input::Ended(outcome) => Step::End(outcome),
            Input::OtherRun => {
                let why = "the store has a different run under this name: get a new handle by the task's name";
                Step::End(Outcome::Failed(why.to_owned()))
            }
        }
    }

    fn claim(&mut self) -> Step {
        Step::Claim {
            take_from: self.take_from.take(),
            reopens_failed_run: take(&mut self.context.is_retry),
        }
    }

    fn stand_by(&mut self, now: Time, holder: String, is_reachable: bool) -> Step {
        debug_assert!(self.take_from.is_none(), "a refusal without a claim");
        self.reachable_since = is_reachable.then(|| self.reachable_since.unwrap_or(now));
        // If the holder still ran the task, gossip would have stopped one of the two copies by now. So take the row.
        if self
            .reachable_since
            .is_some_and(|since| now.since(since) > self.context.conflict_timeout)
        {
            self.take_from = Some(holder.clone());
        }
        let is_new = self.holder.replace(holder.clone()).as_ref() != Some(&holder);
        Step::Standby(is_new.then_some(RowNews::Holder(holder)))
    }
}
