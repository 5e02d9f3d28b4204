//! One name on this node, from its first claim to its last record.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use litemap::LiteMap;

use super::doing::{Doing, Why};
use super::phases::Still;
use super::run::replicate::Replicas;
use crate::branch::{Ancestor, Branches, Header, Position, higher};
use crate::claim::{Claim, Phase, Spec};
use crate::deaths::SUSPECTS;
use crate::ids::{NodeId, SessionId};
use crate::io::Cause;
use crate::lease::Epoch;
use crate::message::Question;
use crate::time::Time;
use crate::timeline::FlowRecord;
use crate::votes::Votes;

/// My claim of a name, and what this node is doing about it.
#[derive(Clone, Debug)]
pub(crate) struct Local {
    /// The next claim that this node publishes, except for its phase, which follows from `doing`.
    pub draft: Claim<()>,
    /// The claimed run's spec. [`Task::spec`](super::task::Task::spec) may be that of a newer run.
    pub spec: Spec,
    pub doing: Doing,
    pub arrival: Arrival,
    pub steps: Steps,
    /// Who waits for `run` to return.
    pub callers: Vec<Caller>,
    /// Where its state may be, by the claim it was taken from.
    pub prior: Prior,
    /// The newest commit of it under my lease, or the one it was started from or is kept with.
    pub latest: Option<Arc<Header>>,
    /// Its bytes, while they are on their way to a replica or a target.
    pub bytes: Option<Bytes>,
    /// A flow's record, as its last loop here has left it.
    pub record: Option<Box<FlowRecord>>,
    pub replicas: Replicas,
    /// What is known of it while it cannot run here.
    pub parking: Option<Box<Parking>>,
    /// Live claims above mine, and when I first saw each (Rule 21).
    pub rivals: LiteMap<SessionId, Time>,
    /// From when on it may be numbered above a run of the same job whose node has died (Rule 8).
    pub outlives: Option<Time>,
    /// The handover under way.
    pub hand: Option<Box<Hand>>,
    /// Who has voted for my claim (Rule 25).
    pub votes: Votes,
    /// An import has written the row for this claim (Rule 43).
    pub is_imported: bool,
    /// The claim stays out of gossip until then at most (Rule 30).
    pub quiet_until: Option<Time>,
}

/// How the task came to this node, and what for. It stays the same when a claim steps over another one.
#[derive(Clone, Debug)]
pub(crate) struct Arrival {
    pub cause: Cause,
    pub purpose: Purpose,
    /// The session that had it before.
    pub from: Option<SessionId>,
    /// Since when it had been known to be free, if it was released.
    pub freed: Option<Time>,
    /// The phase in which this node is to keep it, instead of running it.
    pub keep: Option<Still>,
    /// Somebody has resumed it.
    pub resumed: Option<Resumed>,
}

impl Arrival {
    pub(crate) const fn new(cause: Cause, purpose: Purpose) -> Self {
        Self { cause, purpose, from: None, freed: None, keep: None, resumed: None }
    }
}

/// The meaning of a user's `resume`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resumed {
    FromState,
    /// Its state was found to be lost: it does without, if that is still so.
    WithoutState,
}

/// The task's loop on this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Steps {
    /// The epoch that the loop began under, if one has; the claim may have been re-minted since.
    pub began: Option<Epoch>,
    /// When it began.
    pub since: Time,
    /// When it began, or last left a wait that its claim told of (Rule 28).
    pub woke: Time,
    /// It has asked to leave a wait, and has no answer yet (Rule 28).
    pub waking: bool,
    /// When it began, or last committed.
    pub went_on: Time,
    /// The first commit since that shows that the task has got past what ended its processes (Rule 28).
    pub past: Option<Position>,
    /// The disk knows that it runs here, or has not said so for long (Rule 28).
    pub noted: bool,
    /// See [`Task::is_untried`](super::task::Task::is_untried).
    pub untried: bool,
    /// The loop undoes the run's work, so a cancel does not stop it (Rule 39).
    pub undoes: bool,
    /// The version of the run's command when the loop began. A later resume restarts an undo (Rule 39).
    pub command_version: u64,
    /// It did not stop in its grace (Rule 15).
    pub unstoppable: bool,
    /// In `quorum`, it was told to stop: the process ends if the loop still runs then (Rule 15).
    pub stop_by: Option<Time>,
}

/// What a settled claim is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// To run it.
    Run,
    /// To keep it for others (Rule 24).
    Custody,
    /// To run it, from a state of an older version if nobody reads the newest.
    Older,
    /// To run it on trial (Rule 28).
    Trial,
}

/// What the claim before mine said of the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Prior {
    pub replicas: Vec<NodeId>,
    /// The peers that have said that they hold a checkpoint of it.
    pub holders: LiteMap<SessionId, HeldThere>,
    pub floor: Option<Ancestor>,
    pub checkpointed: bool,
    pub session: Option<SessionId>,
    /// Under which epoch it ran last.
    pub epoch: Option<Epoch>,
    /// This node joined too late to judge the last death, and no witness has answered yet.
    pub unseen: bool,
}

/// The newest checkpoint that a peer has said to hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldThere {
    pub position: Position,
    /// Its mark, if the peer holds no other one.
    pub only: Option<u64>,
}

impl HeldThere {
    /// Whether it is this checkpoint, and the peer holds no other.
    pub(crate) fn is(&self, header: &Header) -> bool {
        (self.position, self.only) == (header.position, Some(header.mark()))
    }
}

/// A task that is kept, or is to be, since it cannot run here.
#[derive(Clone, Debug, Default)]
pub(crate) struct Parking {
    /// Since when it is kept.
    pub since: Option<Time>,
    /// It is, since its state was not to be had.
    pub lost: bool,
    /// When others were last asked whether they have it after all.
    pub asked: Option<Time>,
    /// Checkpoints of it that this node and others were found to hold.
    pub found: Branches,
}

#[derive(Clone, Debug)]
pub(crate) struct Hand {
    pub to: SessionId,
    pub epoch: Epoch,
    pub accepted: bool,
    pub since: Time,
    pub tried: BTreeSet<SessionId>,
}

/// Who waits for `run` to return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// A call on this node.
    Here(u64),
    /// A call on this node for a task that has slept in the store.
    Waking(u64),
    /// A call on this node for a run that its poll has claimed in the store.
    Claimed { call: u64, is_short: bool },
    /// A call on another node.
    There(SessionId, u64),
}

impl Local {
    /// A claim with nothing behind it yet.
    pub(crate) fn new(draft: Claim<()>, spec: Spec, doing: Doing, arrival: Arrival) -> Self {
        Self {
            draft,
            spec,
            doing,
            arrival,
            steps: Steps::default(),
            callers: Vec::new(),
            prior: Prior::default(),
            latest: None,
            bytes: None,
            record: None,
            replicas: Replicas::default(),
            parking: None,
            rivals: LiteMap::new(),
            outlives: None,
            hand: None,
            votes: Votes::default(),
            is_imported: false,
            quiet_until: None,
        }
    }

    pub(crate) fn phase(&self) -> &Phase {
        self.doing.phase()
    }

    /// The claim that this node would publish now.
    pub(crate) fn claim(&self) -> Claim {
        self.draft.clone().with_phase(self.phase().clone())
    }

    /// Whether it may be started, for those who are to be asked.
    pub(crate) fn question(&self) -> Question {
        let taken = self.arrival.cause == Cause::Crash;
        Question {
            claim: self.claim(),
            spec: self.spec.clone(),
            from: self.prior.session.clone().filter(|_| taken),
            unseen: self.prior.unseen,
        }
    }

    /// Looks for the state, from now on, where this node's own commits went: `prior` is of the time before them.
    pub(crate) fn renew_prior(&mut self, latest: &Header) {
        self.prior.replicas.clone_from(&self.draft.replicas);
        self.prior.floor.clone_from(&self.draft.floor);
        self.prior.checkpointed |= self.draft.checkpointed;
        // The claim names a replica only once all have acknowledged.
        for holder in self.replicas.copies.holders(Position { seq: 0, ..latest.position }) {
            if !self.prior.replicas.contains(&holder.node) {
                self.prior.replicas.push(holder.node.clone());
            }
            // Another branch may be further, and would take the place of this line unreconciled.
            let line = Ancestor { seq: 0, ..latest.point() };
            self.prior.floor = higher(self.prior.floor.take(), Some(line));
        }
    }

    /// The peers whose answers are waited for.
    pub(crate) fn waiting(&mut self) -> Option<&mut BTreeSet<SessionId>> {
        match &mut self.doing {
            Doing::Settling(settling) => Some(&mut settling.waiting),
            Doing::Finding(finding) => Some(&mut finding.waiting),
            _ => None,
        }
    }

    pub(crate) const fn is_settling(&self) -> bool {
        matches!(self.doing, Doing::Settling(_))
    }

    /// Whether only this node's record of it is left.
    pub(crate) const fn is_over(&self) -> bool {
        matches!(self.doing, Doing::Over { .. })
    }

    /// Whether code of the task may be running now.
    pub(crate) fn runs(&self) -> bool {
        matches!(self.doing, Doing::Running | Doing::Stopping(_))
    }

    /// Whether its claim says that it waits for a node that can run it, or for its trial.
    pub(crate) fn is_parked(&self) -> bool {
        *self.phase() == Phase::Parked { until_resumed: false }
    }

    /// Whether the task is held back, or was and waits for its new trial (Rule 28).
    pub(crate) fn owes_trial(&self) -> bool {
        *self.phase() == Phase::Quarantined || self.is_parked() && self.draft.deaths.is_reopened()
    }

    /// Makes a suspect of a task that is held back: its new trial then follows it to any node, and through a restart.
    pub(crate) fn reopen(&mut self) {
        self.draft.reprieve();
        self.draft.strikes = SUSPECTS;
    }

    /// Says in its claim whether it is on trial (Rule 28).
    pub(crate) fn set_on_trial(&mut self, on_trial: bool) {
        self.draft.deaths = std::mem::take(&mut self.draft.deaths).tried(on_trial);
    }

    /// Whether an event under this epoch is of the loop that runs, or ran, it now: a re-mint can
    /// overtake it.
    pub(crate) fn is_of_loop(&self, epoch: Epoch) -> bool {
        self.runs() && self.steps.began <= Some(epoch) && epoch <= self.draft.epoch
    }

    /// Checks the invariants between two events that the types do not keep.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let may_be_offered = matches!(
            self.doing,
            Doing::Kept(_)
                | Doing::Running
                | Doing::Stopping(_)
                | Doing::Sealing { .. }
                | Doing::Moving { .. }
        );
        match () {
            () if self.hand.is_some() && !may_be_offered => Err("an offer is open for nothing"),
            () if self.runs() && self.steps.began.is_none() => Err("it runs and has never begun"),
            () if self.draft.run != self.spec.run => Err("claim and spec are of different runs"),
            () => Ok(()),
        }
    }

    /// Whether this node has claimed it by itself, and has not begun to run it.
    pub(crate) const fn is_claiming(&self) -> bool {
        matches!(
            self.doing,
            Doing::Settling(_) | Doing::Finding(_) | Doing::Fetching { .. } | Doing::Voting(_)
        )
    }

    /// On its way to running here.
    pub(crate) const fn is_starting(&self) -> bool {
        self.is_claiming() || matches!(self.doing, Doing::Incoming { .. })
    }

    /// Whether its loop runs and is to go on, here or after a handover.
    pub(crate) const fn goes_on(&self) -> bool {
        matches!(self.doing, Doing::Running | Doing::Stopping(Why::Transfer))
    }

    /// Whether it is kept here, and offered to nobody.
    pub(crate) const fn lies_here(&self) -> bool {
        matches!(self.doing, Doing::Kept(_)) && self.hand.is_none()
    }

    /// Whether it is only kept here, until somebody resumes it.
    pub(crate) fn waits_for_resume(&self) -> bool {
        matches!(self.doing, Doing::Kept(_)) && self.phase().waits_for_resume()
    }

    /// Whether it is offered to this session.
    pub(crate) fn is_offered_to(&self, session: &SessionId) -> bool {
        self.hand.as_deref().is_some_and(|hand| hand.to == *session)
    }

    /// The target that has accepted it.
    pub(crate) fn target(&self) -> Option<&SessionId> {
        self.hand.as_deref().filter(|hand| hand.accepted).map(|hand| &hand.to)
    }

    /// The version of the state in its newest commit.
    pub(crate) fn version(&self) -> Option<u32> {
        self.latest.as_deref().map(|header| header.state_version)
    }
}
