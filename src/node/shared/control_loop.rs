//! The calls into the control thread that return at once. Calls that wait for other nodes are commands.

use std::any::Any;
use std::fmt;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use uuid::Uuid;

use super::unlinked::Unlinked;
use crate::inspect::names::listing::NameSources;
use crate::inspect::{
    Happened, History, HistoryQuery, NameQuery, NodeInfo, TaskInfo, Unanswered, Why,
};
use crate::node::wire::question::Question;
use crate::node::wire::{Answer, Query};
use crate::rules::archive::{Body, Tombstone};
use crate::rules::claim::RunCommand;
use crate::rules::controls::{ControlChange, Settings};
use crate::rules::ids::{Kind, Name, NodeId, RunId, SessionId};
use crate::rules::machine::Machine;
use crate::store::Summary;

/// The control thread, as a [`Read`] sees it. Every method returns at once.
pub(crate) trait ControlLoop: Any {
    /// The decisions about tasks and members. Only a command changes them.
    fn machine(&self) -> &Machine;

    /// The result of a retired run, within its retention.
    fn body_of(&self, name: &Name, run: RunId) -> Option<Body>;

    /// Spreads a command that has its version already, ahead of the assignee's next poll (Rule 23).
    fn spread_command(&mut self, name: Name, run: Uuid, command: RunCommand, version: u64);

    // Questions to other nodes.

    /// This node's session and those of the nodes that are there, the oldest first.
    fn present(&self) -> Vec<SessionId>;

    /// The peers that can be asked, and then this node.
    fn reachable(&self) -> Vec<SessionId>;

    /// Whether another session can be asked.
    fn reaches(&self, session: &SessionId) -> Result<(), Unanswered>;

    /// Sends a question to one session, which may be this node's own.
    fn inquire(
        &mut self,
        to: &SessionId,
        question: Question,
        reply: oneshot::Sender<Option<Answer>>,
    ) -> Result<(), Unanswered>;

    /// Sends a query to a witness of its name, or to the name's owner (Rule 13).
    fn ask_witness(&mut self, query: Query, reply: oneshot::Sender<Option<Answer>>);

    /// Asks a peer for the last run of a name. Drops `reply` if the peer cannot be asked yet.
    fn ask_last_run(
        &mut self,
        peer: &SessionId,
        name: Name,
        reply: oneshot::Sender<Option<Answer>>,
    );

    /// Keeps a tombstone that came with a peer's answer.
    fn keep_tombstone(&mut self, tombstone: Tombstone);

    // Pauses and rates that the nodes keep.

    /// Returns the new settings, and the write to this node's disk.
    fn change_controls(&mut self, change: &ControlChange) -> (Settings, Option<JoinHandle<()>>);

    /// The node that gives out the turns of rates.
    fn pacing_node(&self) -> &SessionId;

    // Inspection.

    /// Adds an entry to the history of the cluster.
    fn record(&mut self, task: Option<Name>, what: Happened);

    fn history(&self, query: &HistoryQuery) -> History;

    fn roll(&self) -> NodeRoster;

    /// The indexes of names, and the waiters for the locks that match the query.
    fn name_sources(&self, query: &NameQuery) -> NameSources;

    /// Whether the cluster has used a store that this node lacks, and has not left it on purpose.
    fn misses_store(&self) -> bool;

    /// A task as this node knows it. `unanswered` says why its owner has not described it.
    fn describe(&self, name: &Name, unanswered: Option<Unanswered>) -> Option<TaskInfo>;

    /// Describes tasks that no node has.
    fn describe_inactive(&self, runs: Vec<Summary>, unlinked: &[Unlinked]) -> Vec<TaskInfo>;

    /// Why a task of this kind that may start has not started.
    fn admission(&self, kind: &Kind, unlinked: &[Unlinked]) -> Why;
}

/// Code that runs on the control thread, between two events.
pub(crate) struct Read(Box<Reader>);

type Reader = dyn FnOnce(&mut dyn ControlLoop) + Send;

impl Read {
    pub(crate) fn new<R: Send + 'static>(
        read: impl FnOnce(&mut dyn ControlLoop) -> R + Send + 'static,
        reply: oneshot::Sender<R>,
    ) -> Self {
        Self(Box::new(move |control| {
            // The caller may have stopped waiting.
            if !reply.is_closed() {
                let _ = reply.send(read(control));
            }
        }))
    }

    pub(crate) fn run(self, control: &mut dyn ControlLoop) {
        self.0(control);
    }
}

impl fmt::Debug for Read {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Read")
    }
}

/// The nodes as gossip tells of them.
pub(crate) struct NodeRoster {
    pub(crate) nodes: Vec<(SessionId, NodeInfo)>,
    pub(crate) deploy: Option<String>,
    /// Every node that is up is full.
    pub(crate) full: bool,
    /// The nodes that do not answer, while this node is isolated.
    pub(crate) missed: Vec<NodeId>,
    /// Tasks continue on an isolated node, so they may run twice.
    pub(crate) twice: bool,
}
