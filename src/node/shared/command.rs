//! What handles ask of the control loop.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::control_loop::Read;
use super::drain::DrainReport;
use super::names::NameRequest;
use super::status::Status;
use crate::node::wire::{Answer, Query};
use crate::rules::branch::Header;
use crate::rules::claim::{RunCommand, Spec};
use crate::rules::ids::{Name, NodeId, RunId};
use crate::rules::interface::CallError;
use crate::rules::lease::Epoch;
use crate::rules::names::Scope;
use crate::rules::placement::Rebalancing;
use crate::signal::Signal;

/// A request; whoever made it may have stopped waiting.
#[derive(Debug)]
pub(crate) enum Command {
    /// Start a task, or join its run.
    Run { spec: Spec, again: bool, reply: oneshot::Sender<Result<RunId, CallError>> },
    /// The outcome of one call of the service's own readiness check.
    Checked(Result<(), String>),
    /// Resume a task that has slept in the store.
    Wake { spec: Spec, reply: oneshot::Sender<Result<RunId, CallError>> },
    /// Start a run on this node, whose poll has fetched it from the store.
    RunHere { spec: Spec, is_quiet: bool, reply: oneshot::Sender<Result<RunId, CallError>> },
    /// Pause, resume, cancel.
    ControlRun {
        name: Name,
        run: Option<RunId>,
        command: RunCommand,
        reply: oneshot::Sender<Result<RunId, CallError>>,
    },
    /// Record a failure under its second name.
    SetAside {
        name: Name,
        run: RunId,
        last: Option<Bytes>,
        reply: oneshot::Sender<Result<RunId, CallError>>,
    },
    /// Resume a failed run from its last state.
    Retry {
        name: Name,
        run: RunId,
        /// The epoch of the failure. The reply is `Superseded` if the run has changed since.
        failure: Epoch,
        how: Continuation,
        last: Option<Box<(Header, Bytes)>>,
        reply: oneshot::Sender<Result<RunId, CallError>>,
    },
    /// Run a task elsewhere.
    Move {
        name: Name,
        run: Option<RunId>,
        node: NodeId,
        reply: oneshot::Sender<Result<RunId, CallError>>,
    },
    /// Give away what this node has more than others.
    Rebalance(Rebalancing),
    /// Ask whoever should know.
    Ask {
        query: Query,
        /// How often it was asked in vain: each time another node is asked.
        attempt: usize,
        reply: oneshot::Sender<Option<Answer>>,
    },
    /// Something about names, in a scope.
    Names(Scope, NameRequest),
    /// Take no new tasks, or take them again.
    Cordon(bool),
    /// Hand everything over.
    Drain { budget: Duration, reply: oneshot::Sender<DrainReport> },
    /// Wait for no step any more.
    Hurry { signal: Option<Signal> },
    /// Report the drain as it stands.
    Abort { signal: Option<Signal> },
    /// Say goodbye and end.
    Leave { reply: oneshot::Sender<Farewell> },
    /// End at once.
    Close,
    /// Answer at once.
    Ping { reply: oneshot::Sender<()> },
    /// Answer a question of a person.
    Read(Read),
    /// Describe everything.
    Status { reply: oneshot::Sender<Status> },
    /// What drives gossip panics at its next turn.
    #[cfg(test)]
    DoomGossip,
}

/// How the goodbye went, or what still runs here, so that there was none.
pub(crate) type Farewell = Result<Goodbye, Vec<Name>>;

/// How the goodbye went.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Goodbye {
    /// Peers that acknowledged.
    pub(crate) acknowledged: usize,
    /// Peers that were told.
    pub(crate) told: usize,
}

/// The purpose for which a failed run is claimed again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Continuation {
    Retry,
    /// The last state has forgotten steps, so another caller's retry cannot stand in for this one.
    Rewind,
    Cancel,
}
