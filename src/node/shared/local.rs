//! This node as its callers reach it: the channel to the control thread, the shared state and the settings.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::command::Command;
use super::error::{NodeClosed, RunError};
use super::executor::Running;
use super::explain::Promises;
use super::fresh_uuid;
use super::shared_state::SharedState;
use crate::clock::SharedClock;
use crate::registry::Registry;
use crate::rules::backoff::Backoff;
use crate::rules::claim::Spec;
use crate::rules::ids::{Kind, RunId, SessionId};
use crate::rules::interface::CallError;
use crate::rules::message::Refusal;
use crate::rules::mode::Mode;
use crate::store::client::retention;
use crate::task::Kinds;
use crate::task::yielding::yielding;

/// A signal that a task sends in `handover::testing`, and the reply.
#[cfg(any(test, feature = "testing"))]
pub(crate) type SignalRequest = (
    crate::rules::ids::Name,
    crate::rules::inbox::StoredSignal,
    oneshot::Sender<Result<(), super::error::SignalError>>,
);

/// The callers' end of the control thread. That thread ends when this value is dropped.
pub(crate) struct LocalNode {
    pub(crate) cluster: String,
    pub(crate) promises: Promises,
    pub(crate) session: SessionId,
    pub(crate) advertised: tokio::sync::watch::Receiver<super::routes::Advertised>,
    pub(crate) clock: SharedClock,
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) shared_state: Arc<SharedState>,
    pub(crate) drain_budget: Duration,
    pub(crate) accept_delay: Duration,
    pub(crate) call_timeout: Duration,
    pub(crate) started: Instant,
    /// How long after its start a node may find names on its disk.
    pub(crate) booting: Duration,
    /// How long any node compares the runs on its disk with its peers' copies, before it resumes them.
    pub(crate) comparing: Duration,
    pub(crate) convergence: Duration,
    /// A link that is silent for this long is closed.
    pub(crate) dead_after: Duration,
    pub(crate) kinds: Arc<Kinds>,
    /// The mode of kinds that have none of their own.
    pub(crate) mode: Mode,
    pub(crate) running: Running,
    /// The tasks' runtime. Work that callers share runs here, because a caller's runtime may end first.
    pub(crate) runtime: tokio::runtime::Handle,
    /// Set for a node of `handover::testing`, which takes the signals that tasks send.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) detached: Option<mpsc::Sender<SignalRequest>>,
}

impl LocalNode {
    pub(crate) fn registry(&self) -> &Registry {
        &self.shared_state.registry
    }

    pub(crate) async fn ping(&self) -> Result<(), NodeClosed> {
        self.request(|reply| Command::Ping { reply }).await
    }

    /// Call this before a change that needs no control loop: a closed node can still reach its store.
    pub(crate) fn ensure_open(&self) -> Result<(), NodeClosed> {
        if self.shared_state.view().closed { Err(NodeClosed) } else { Ok(()) }
    }

    /// How long a name that exists may be unknown here: until gossip has brought it, or, in a young
    /// node, until what was found on disk has been compared with what others have.
    pub(crate) fn discovery_time(&self) -> Duration {
        let young = self.booting.saturating_sub(self.started.elapsed());
        self.convergence + young
    }

    /// The same for a run that is known to exist: another node may only just have found it on its disk.
    pub(crate) fn discovery_time_of(&self, run: Option<RunId>) -> Duration {
        run.map_or_else(|| self.discovery_time(), |_| self.convergence + self.comparing)
    }

    /// Asks the control loop and waits for its answer.
    pub(crate) async fn request<R>(
        &self,
        command: impl FnOnce(oneshot::Sender<R>) -> Command,
    ) -> Result<R, NodeClosed> {
        let (reply, answer) = oneshot::channel();
        self.send(command(reply)).await?;
        answer.await.map_err(|_| NodeClosed)
    }

    /// As [`Self::request`], for calls that depend on other nodes; none when no answer came in time.
    pub(crate) async fn call<R>(
        &self,
        command: impl FnOnce(oneshot::Sender<R>) -> Command,
    ) -> Result<Option<R>, NodeClosed> {
        match yielding(pin!(timeout(self.call_timeout, self.request(command)))).await {
            Ok(answer) => answer.map(Some),
            Err(_) => Ok(None),
        }
    }

    pub(crate) async fn send(&self, command: Command) -> Result<(), NodeClosed> {
        self.commands.send(command).await.map_err(|_| NodeClosed)
    }

    pub(crate) fn fresh_uuid(&self) -> Uuid {
        fresh_uuid(self.clock.wall_ms())
    }

    /// Has the cluster start a run, or join the one that it knows.
    pub(crate) async fn place(&self, spec: Spec, again: bool) -> Result<RunId, RunError> {
        let (name, kind, own) = (spec.name.clone(), spec.kind.clone(), spec.run.uuid);
        let began = Instant::now();
        let mut backoff = Backoff::new(self.convergence / 100, self.convergence / 2);
        let answer = loop {
            let answer =
                self.call(|reply| Command::Run { spec: spec.clone(), again, reply }).await?;
            let must_wait = matches!(answer, Some(Err(CallError::AwaitsNodes { .. })));
            if !must_wait || began.elapsed() + backoff.peek() >= self.call_timeout {
                break answer;
            }
            yielding(pin!(sleep(backoff.next_delay()))).await;
        };
        match answer {
            // A node that has not answered may still start the run.
            None | Some(Err(CallError::NoNode(Refusal::NoAnswer))) => Err(RunError::TimedOut),
            Some(Ok(run)) if run.uuid == own => Ok(run),
            Some(Ok(run)) => match Box::pin(self.kind_of_joined(&name, run)).await {
                Some(running) if running != kind => {
                    Err(RunError::OtherKind { name, running, asked: kind })
                }
                _ => Ok(run),
            },
            Some(Err(CallError::NoNode(Refusal::Incompatible))) => Err(RunError::UnknownKind(kind)),
            Some(Err(CallError::NoNode(Refusal::Excluded))) => Err(RunError::Excluded(kind)),
            Some(Err(CallError::NoNode(Refusal::Full))) => Err(RunError::Full),
            Some(Err(CallError::NoNode(Refusal::TooManyNames))) => Err(RunError::TooManyNames),
            Some(Err(CallError::NoNode(Refusal::NotUp))) => Err(RunError::NotUp(kind)),
            Some(Err(CallError::NoNode(other))) => Err(RunError::Refused(other.to_string())),
            Some(Err(CallError::OtherKind(running))) => {
                Err(RunError::OtherKind { name, running, asked: kind })
            }
            Some(Err(CallError::Undoing)) => Err(RunError::Undoing),
            Some(Err(CallError::NoMajority(why))) => Err(RunError::NoMajority(why)),
            Some(Err(CallError::NotReady)) => Err(RunError::NotReady),
            Some(Err(CallError::Superseded)) => Err(RunError::Superseded),
            Some(Err(other)) => Err(RunError::Refused(other.to_string())),
        }
    }

    /// How long the store keeps an ended run of a kind.
    pub(crate) fn retention_of(&self, kind: &Kind) -> Duration {
        retention(self.kinds.get(kind).and_then(|kind| kind.settings.retention))
    }

    /// Waits until the registry has the runs of all data directories after a full restart. Cancel-safe.
    ///
    /// # Errors
    /// The reason for the wait, shortly before the caller's `call_timeout` would hide it.
    pub(crate) async fn until_resumed(&self) -> Result<(), String> {
        if !self.shared_state.view().resuming {
            return Ok(());
        }
        let mut views = self.shared_state.views();
        let resumed = async { drop(views.wait_for(|view| !view.resuming || view.closed).await) };
        let mut resumed = Box::pin(timeout(self.call_timeout - self.call_timeout / 10, resumed));
        if yielding(resumed.as_mut()).await.is_ok() {
            return Ok(());
        }
        let why = "the nodes are still resuming the tasks on their data directories: try again";
        Err(self.restart_wait().await.unwrap_or_else(|| why.to_owned()))
    }

    /// Says which nodes the cluster waits for after a full restart, if it does.
    pub(crate) async fn restart_wait(&self) -> Option<String> {
        #[cfg(any(test, feature = "testing"))]
        if self.detached.is_some() {
            return None;
        }
        let error = self.read(|control| control.machine().restart_wait_error()).await.ok()??;
        Some(error.to_string())
    }

    /// Whether the cluster has used a store that this node lacks.
    pub(crate) async fn misses_store(&self) -> bool {
        #[cfg(any(test, feature = "testing"))]
        if self.detached.is_some() {
            return false;
        }
        self.read(|control| control.misses_store()).await.unwrap_or(false)
    }
}
