//! The state that this node keeps for a task that it has claimed, from the first claim until that claim is removed.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use litemap::LiteMap;

use super::activity::{Activity, StopReason};
use super::phases::StoppedPhase;
use super::run::confirmable::Confirmations;
use super::run::replicate::Replicas;
use crate::branch::{Ancestor, Branches, Header, Position, higher_floor};
use crate::claim::{Claim, Phase, Spec};
use crate::deaths::SUSPECT_THRESHOLD;
use crate::ids::{NodeId, SessionId};
use crate::interface::Cause;
use crate::lease::Epoch;
use crate::message::Question;
use crate::time::Time;
use crate::timeline::FlowRecord;
use crate::votes::Votes;

/// This node's claim to a name, and the work in progress for that claim.
#[derive(Clone, Debug)]
pub(crate) struct Local {
    /// The next claim that this node publishes, except for its phase, which follows from `Local::activity`.
    pub draft: Claim<()>,
    /// The claimed run's spec. [`Task::spec`](super::task::Task::spec) may be that of a newer run.
    pub spec: Spec,
    pub activity: Activity,
    pub arrival: Arrival,
    pub loop_state: LoopState,
    /// The calls of `run` that wait for this claim to settle.
    pub callers: Vec<Caller>,
    pub prior: PriorState,
    /// The last commit under this lease, or else the checkpoint with which the task started or was parked.
    pub latest: Option<Arc<Header>>,
    /// The state in `latest`, kept in memory while it is sent to a replica or a handover's target.
    pub latest_state: Option<Bytes>,
    /// A flow's record, as last reported by its loop on this node.
    pub flow_record: Option<Box<FlowRecord>>,
    pub replicas: Replicas,
    pub confirmations: Confirmations,
    pub parking: Option<Box<Parking>>,
    /// The sessions whose live claims outrank this one, and when each claim was first seen (Rule 21).
    pub rivals: LiteMap<SessionId, Time>,
    /// When this run may get a higher number, to outrank a duplicate run whose node has died (Rule 8).
    pub renumber_at: Option<Time>,
    /// The handover in progress, with this node as its source.
    pub handover: Option<Box<Handover>>,
    pub votes: Votes,
    /// An import has written the row for this claim (Rule 43).
    pub is_imported: bool,
    /// Set while a quiet run's claim is withheld from gossip: the latest time to publish it (Rule 30).
    pub quiet_until: Option<Time>,
}

/// How and why the task came to this node. It is preserved when the claim is renewed with a higher epoch.
#[derive(Clone, Debug)]
pub(crate) struct Arrival {
    pub cause: Cause,
    pub purpose: Purpose,
    /// The session of the previous owner.
    pub from: Option<SessionId>,
    /// When this node first saw the task released, if it took over a released task.
    pub released_at: Option<Time>,
    /// If set, the task does not run here, but stays in this phase, such as paused.
    pub keep_as: Option<StoppedPhase>,
    /// Set if a user's `resume` caused this claim.
    pub resumed: Option<ResumeMode>,
    /// The previous owner had parked the task for a lost state. A `resume` since then holds here too.
    pub was_state_lost: bool,
    /// A `resume` has made a declared task an ordinary one, whatever its checkpoint says (Rule 49).
    pub ends_declaration: bool,
}

impl Arrival {
    pub(crate) const fn new(cause: Cause, purpose: Purpose) -> Self {
        Self {
            cause,
            purpose,
            from: None,
            released_at: None,
            keep_as: None,
            resumed: None,
            was_state_lost: false,
            ends_declaration: false,
        }
    }
}

/// How a task continues after a user's `resume`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResumeMode {
    FromState,
    /// The task's state was lost. If one more search fails, the task continues without that state.
    WithoutState,
}

/// The state of the loop that runs the task's steps on this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoopState {
    /// The epoch under which the loop started, if it has started. The claim's epoch may have been raised since.
    pub start_epoch: Option<Epoch>,
    pub started_at: Time,
    /// When the loop started, or last woke from a wait that was published in its claim (Rule 28).
    pub woke_at: Time,
    /// The loop has asked for permission to leave a wait, and has no answer yet (Rule 28).
    pub is_waking: bool,
    /// When the loop last started, woke or committed.
    pub progressed_at: Time,
    /// The first commit made after the task had run long enough to be cleared of crashing its process (Rule 28).
    pub survival_commit: Option<Position>,
    /// The disk has recorded that the task runs here, or the wait for that write has timed out (Rule 28).
    pub is_start_recorded: bool,
    /// The task has completed no step under the revision of its last crash, so a deploy may have broken it.
    pub is_revision_untried: bool,
    /// The nodes on which the task's attempts failed before it came here, unless it has failed here too.
    pub failed_on: Vec<NodeId>,
    /// The loop undoes the run's work, so a cancel does not stop it (Rule 39).
    pub is_undoing: bool,
    /// The version of the run's command when the loop began. A later resume restarts an undo (Rule 39).
    pub command_version: u64,
    /// The loop did not stop within its grace period (Rule 15).
    pub is_unstoppable: bool,
    /// In `quorum`, the deadline for a requested stop. The process terminates if the loop still runs then (Rule 15).
    pub stop_by: Option<Time>,
    pub protection: super::handover::protected::StepProtection,
}

/// The purpose of a claim: how this node treats the task once the claim is settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Run,
    /// Keep the task parked until some node can run it (Rule 24).
    Custody,
    /// Run the task, from a state of an older version if no node can read the newest.
    RunOlderVersion,
    /// Run a suspected poison task as an isolated retry (Rule 28).
    IsolatedRetry,
}

/// Where to search for the task's state, according to the previous claims and the peers' answers.
#[derive(Clone, Debug, Default)]
pub(crate) struct PriorState {
    pub replicas: Vec<NodeId>,
    /// The peers that have reported a checkpoint of the run.
    pub holders: LiteMap<SessionId, PeerCopy>,
    pub floor: Option<Ancestor>,
    pub checkpointed: bool,
    pub session: Option<SessionId>,
    pub epoch: Option<Epoch>,
    /// This node joined too late to observe the last crash, and no peer that observed it has answered yet (Rule 28).
    pub needs_crash_report: bool,
}

/// The newest checkpoint that a peer has reported.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerCopy {
    pub position: Position,
    /// The checkpoint's [`Header::short_hash`], if the peer has no other checkpoint of the run.
    pub only_copy_hash: Option<u64>,
}

impl PeerCopy {
    /// Whether the peer has exactly this checkpoint, and no other.
    pub(crate) fn is_only_copy_of(&self, header: &Header) -> bool {
        (self.position, self.only_copy_hash) == (header.position, Some(header.short_hash()))
    }
}

/// Details about a task that is parked, or is about to be, because it cannot run here.
#[derive(Clone, Debug, Default)]
pub(crate) struct Parking {
    pub since: Option<Time>,
    pub is_state_lost: bool,
    /// When the peers were last asked again for the lost state.
    pub asked_at: Option<Time>,
    /// Includes the checkpoints on peers.
    pub found_checkpoints: Branches,
}

/// An open offer to hand the task over to the session `to`, which would run it under `epoch`.
#[derive(Clone, Debug)]
pub(crate) struct Handover {
    pub to: SessionId,
    pub epoch: Epoch,
    pub is_accepted: bool,
    pub since: Time,
    pub tried_peers: BTreeSet<SessionId>,
}

/// A call that waits for `run` to return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    Here(u64),
    /// A call on this node for a task that has slept in the store.
    Waking(u64),
    /// A call on this node for a run that this node has fetched by polling the store.
    Polled {
        call: u64,
        is_quiet: bool,
    },
    Remote(SessionId, u64),
}

impl Local {
    pub(crate) fn new(draft: Claim<()>, spec: Spec, activity: Activity, arrival: Arrival) -> Self {
        Self {
            draft,
            spec,
            activity,
            arrival,
            loop_state: LoopState::default(),
            callers: Vec::new(),
            prior: PriorState::default(),
            latest: None,
            latest_state: None,
            flow_record: None,
            replicas: Replicas::default(),
            confirmations: Confirmations::default(),
            parking: None,
            rivals: LiteMap::new(),
            renumber_at: None,
            handover: None,
            votes: Votes::default(),
            is_imported: false,
            quiet_until: None,
        }
    }

    pub(crate) fn phase(&self) -> &Phase {
        self.activity.phase()
    }

    /// The claim that this node would publish now.
    pub(crate) fn claim(&self) -> Claim {
        self.draft.clone().with_phase(self.phase().clone())
    }

    pub(crate) fn settling_question(&self) -> Question {
        let is_takeover = self.arrival.cause == Cause::Crash;
        Question {
            claim: self.claim(),
            spec: self.spec.clone(),
            previous_owner: self.prior.session.clone().filter(|_| is_takeover),
            needs_crash_report: self.prior.needs_crash_report,
        }
    }

    /// Adds the replicas of this node's own commits to `prior`, so that a new search for the state asks those too.
    pub(crate) fn update_prior(&mut self, latest: &Header) {
        self.prior.replicas.clone_from(&self.draft.replicas);
        self.prior.floor.clone_from(&self.draft.floor);
        self.prior.checkpointed |= self.draft.checkpointed;
        // The claim lists replicas only once all of them have acknowledged, so add those that already have.
        for holder in self.replicas.copies.holders(Position { seq: 0, ..latest.position }) {
            if !self.prior.replicas.contains(&holder.node) {
                self.prior.replicas.push(holder.node.clone());
            }
            // Require the recovered state to descend from this node's branch, or a longer one could replace it
            // unreconciled.
            let line = Ancestor { seq: 0, ..latest.as_ancestor() };
            self.prior.floor = higher_floor(self.prior.floor.take(), Some(line));
        }
    }

    /// The peers whose answers are missing, while the claim settles or searches for the state.
    pub(crate) fn awaited_peers(&mut self) -> Option<&mut BTreeSet<SessionId>> {
        match &mut self.activity {
            Activity::Settling(settling) => Some(&mut settling.awaited),
            Activity::Finding(finding) => Some(&mut finding.awaited),
            _ => None,
        }
    }

    pub(crate) const fn is_settling(&self) -> bool {
        matches!(self.activity, Activity::Settling(_))
    }

    pub(crate) const fn is_closed(&self) -> bool {
        matches!(self.activity, Activity::Closed { .. })
    }

    /// Whether the task's code may be running.
    pub(crate) const fn runs(&self) -> bool {
        matches!(self.activity, Activity::Running | Activity::Stopping(_))
    }

    /// Whether the task is parked until a node can run it, or until its isolated retry.
    pub(crate) fn is_parked(&self) -> bool {
        *self.phase() == Phase::Parked { until_resumed: false }
    }

    /// Whether the task is quarantined, or has left quarantine and waits for a new isolated retry (Rule 28).
    pub(crate) fn needs_isolated_retry(&self) -> bool {
        *self.phase() == Phase::Quarantined
            || self.is_parked() && self.draft.deaths.is_quarantine_lifted()
    }

    /// Turns a quarantined task back into a suspect. The claim records this, so the new isolated retry happens on any
    /// node, and after a restart.
    pub(crate) fn lift_quarantine(&mut self) {
        self.draft.lift_quarantine();
        self.draft.strikes = SUSPECT_THRESHOLD;
    }

    pub(crate) fn set_isolated_retry(&mut self, is_retry: bool) {
        self.draft.deaths = std::mem::take(&mut self.draft.deaths).with_isolated_retry(is_retry);
    }

    /// Whether an event with this epoch comes from the current loop. The claim's epoch may have been raised since the
    /// loop sent the event.
    pub(crate) fn is_loop_epoch(&self, epoch: Epoch) -> bool {
        self.runs() && self.loop_state.start_epoch <= Some(epoch) && epoch <= self.draft.epoch
    }

    /// Checks the invariants that hold between two events, and that the types cannot enforce.
    pub(crate) fn check_invariants(&self) -> Result<(), &'static str> {
        let may_be_offered = matches!(
            self.activity,
            Activity::Kept(_)
                | Activity::Running
                | Activity::Stopping(_)
                | Activity::SendingCheckpoint { .. }
                | Activity::Transferring { .. }
        );
        match () {
            () if self.handover.is_some() && !may_be_offered => Err("an offer is open for nothing"),
            () if self.runs() && self.loop_state.start_epoch.is_none() => {
                Err("it runs and has never begun")
            }
            () if self.draft.run != self.spec.run => Err("claim and spec are of different runs"),
            () => Ok(()),
        }
    }

    /// Whether this node has made its own claim, and has not started the loop yet. An incoming handover does not count.
    pub(crate) const fn is_claiming(&self) -> bool {
        matches!(
            self.activity,
            Activity::Settling(_)
                | Activity::Finding(_)
                | Activity::Fetching { .. }
                | Activity::Voting(_)
        )
    }

    /// Whether the task is about to run here, by a claim or by a handover.
    pub(crate) const fn is_starting(&self) -> bool {
        self.is_claiming() || matches!(self.activity, Activity::Incoming { .. })
    }

    /// Whether the loop runs, and the task is to continue here or on a handover's target, or finishes a protected step.
    pub(crate) const fn keeps_running(&self) -> bool {
        matches!(self.activity, Activity::Running | Activity::Stopping(StopReason::Transfer))
            || self.finishes_step()
    }

    /// Whether the task is paused, parked or quarantined here, and no handover is in progress.
    pub(crate) const fn is_kept_unoffered(&self) -> bool {
        matches!(self.activity, Activity::Kept(_)) && self.handover.is_none()
    }

    /// Whether the task is kept here until a user resumes it.
    pub(crate) fn waits_for_resume(&self) -> bool {
        matches!(self.activity, Activity::Kept(_)) && self.phase().waits_for_resume()
    }

    pub(crate) fn is_offered_to(&self, session: &SessionId) -> bool {
        self.handover.as_deref().is_some_and(|hand| hand.to == *session)
    }

    pub(crate) fn accepted_target(&self) -> Option<&SessionId> {
        self.handover.as_deref().filter(|hand| hand.is_accepted).map(|hand| &hand.to)
    }

    pub(crate) fn state_version(&self) -> Option<u32> {
        self.latest.as_deref().map(|header| header.state_version)
    }
}
