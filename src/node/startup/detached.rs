//! A node without a control loop or a network. `handover::testing` answers its requests instead.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::clock::SharedClock;
use crate::link::Mailer;
use crate::messaging::{Body, EventPosition, Router};
use crate::node::backend::Inner;
use crate::node::backend::task::TaskRef;
use crate::node::messaging::calls::{Key, SendKind, deliver_within};
use crate::node::messaging::feed::{Item, Reader};
use crate::node::shared::command::Command;
use crate::node::shared::executor::Running;
use crate::node::shared::local::{LocalNode, SignalRequest};
use crate::node::shared::routes::Advertised;
use crate::node::shared::shared_state::SharedState;
use crate::node::wire::{Answer, Query};
use crate::node::{ASK_TIMEOUT, ActorCall, Executor, MailError, Node, SignalError, StartError};
use crate::rules::branch::Progress;
use crate::rules::claim::{RunCommand, Spec};
use crate::rules::ids::{Kind, Name, RunId, SessionId};
use crate::rules::inbox::StoredSignal;
use crate::rules::interface::CallError;
use crate::task::{Host, Kinds};

/// Stands in for the control loop.
pub(crate) trait Cluster {
    fn run(&mut self, spec: Spec, again: bool) -> Result<RunId, CallError>;
    fn cancel(&mut self, name: &Name) -> Result<RunId, CallError>;
    fn signal(&mut self, name: &Name, signal: StoredSignal) -> Result<(), SignalError>;
    fn kind(&self, name: &Name) -> Option<Kind>;
    fn output(&self, name: &Name) -> Option<Bytes>;
    fn progress(&self, name: &Name) -> Option<Progress>;
}

pub(crate) struct Detached {
    pub(crate) node: Node,
    commands: mpsc::Receiver<Command>,
    signals: mpsc::Receiver<SignalRequest>,
}

/// A request that has not been answered yet.
pub(crate) type NodeRequest = Box<dyn FnOnce(&mut dyn Cluster)>;

impl Detached {
    pub(crate) fn new(
        session: SessionId,
        clock: SharedClock,
        kinds: Kinds,
    ) -> Result<Self, StartError> {
        let config = Node::builder("test").node_id("test").0.check()?;
        let ((to_commands, commands), (to_signals, signals)) =
            (mpsc::channel(16), mpsc::channel(16));
        let shared_state = Arc::new(SharedState::new(64));
        shared_state.routers.connect(session.clone(), Mailer::default());
        shared_state.update(|view| !std::mem::replace(&mut view.ready, true));
        let local = LocalNode {
            cluster: config.settings.cluster.clone(),
            promises: config.promises(),
            session,
            advertised: tokio::sync::watch::channel(Advertised::new(config.listen)).1,
            clock,
            commands: to_commands,
            shared_state,
            drain_budget: config.settings.drain_budget,
            accept_delay: Duration::ZERO,
            call_timeout: config.settings.call_timeout,
            started: Instant::now(),
            booting: Duration::ZERO,
            comparing: Duration::ZERO,
            convergence: config.timing.convergence(),
            dead_after: Duration::ZERO,
            kinds: Arc::new(kinds),
            mode: config.settings.mode(),

            running: Running::spawn(Executor::Current, async {}).map_err(StartError::Thread)?,
            runtime: tokio::runtime::Handle::current(),
            detached: Some(to_signals),
        };
        Ok(Self {
            node: Node(Arc::new(Inner::new(local, None, Duration::ZERO))),
            commands,
            signals,
        })
    }

    /// The node and its mailboxes, as a runner needs them.
    pub(crate) fn host(&self) -> (Host, Arc<Router>) {
        let (host, weak) = (Host::default(), Arc::downgrade(&self.node.0));
        host.get_or_init(|| weak);
        (host, Arc::clone(&self.node.local().shared_state.tasks))
    }

    /// Waits for a request of a task. Cancel-safe.
    pub(crate) async fn request(&mut self) -> NodeRequest {
        tokio::select! {
            biased;
            Some(command) = self.commands.recv() => Box::new(|cluster| answer(command, cluster)),
            Some((name, signal, reply)) = self.signals.recv() => {
                Box::new(move |cluster| _ = reply.send(cluster.signal(&name, signal)))
            }
        }
    }
}

/// `Handle::ask` without types.
pub(crate) async fn ask(node: &Node, name: &Name, message: Bytes) -> Result<Bytes, MailError> {
    let (task, message) = (TaskRef::named(&node.0.local, name.clone()), Body::Encoded(message));
    let asking =
        deliver_within(node.backend(), &task, SendKind::Ask(Key::Fresh), ASK_TIMEOUT, message);
    // The answer to a call with a key is encoded already.
    Ok(asking.await?.0.encoded().unwrap_or_default())
}

/// `ActorRef::ask` without types. The call's number gives its handler the same keys in every run.
pub(crate) async fn ask_actor(
    node: &Node,
    actor: &Spec,
    number: usize,
    message: Bytes,
) -> Result<Bytes, MailError> {
    let (to, kind, key) = (&actor.name, actor.kind.as_str(), number.to_string());
    let call = || ActorCall {
        to,
        kind,
        message: message.clone(),
        key: Key::Named(&key),
        reopens: false,
        timeout: ASK_TIMEOUT,
    };
    let answer = match node.deliver_to_actor(call()).await {
        // The fault may be an effect whose answer was lost.
        Err(MailError::Failed { .. }) => node.deliver_to_actor(call()).await,
        answer => answer,
    };
    Ok(answer?.0.encoded().unwrap_or_default())
}

/// The events that a new subscriber can read at once, and whether it misses earlier ones.
pub(crate) async fn events(node: &Node, name: &Name) -> (Vec<Bytes>, bool) {
    let task = TaskRef::named(&node.0.local, name.clone());
    let reader = Reader::open(&node.0, &task, Some(EventPosition::START), false).await;
    let (mut events, mut lags) = (Vec::new(), false);
    while let Poll::Ready(Some(item)) = reader.poll(&mut Context::from_waker(Waker::noop())) {
        match item {
            Item::Event(_, event) => events.push(event),
            Item::RolledBack(_) | Item::Lagged(None) => {}
            Item::Lagged(Some(_)) => lags = true,
        }
    }
    (events, lags)
}

/// A command without an answer fails with `NodeClosed`.
fn answer(command: Command, cluster: &mut dyn Cluster) {
    match command {
        Command::Run { spec, again, reply } => _ = reply.send(cluster.run(spec, again)),
        Command::ControlRun {
            name,
            command: RunCommand::Cancel | RunCommand::CancelWithoutUndo,
            reply,
            ..
        } => {
            _ = reply.send(cluster.cancel(&name));
        }
        Command::Ask { query, reply, .. } => {
            _ = reply.send(match query {
                Query::Kind { name, .. } => cluster.kind(&name).map(Answer::Kind),
                Query::Output { name, .. } => cluster.output(&name).map(Answer::Output),
                Query::Progress { name, .. } => cluster.progress(&name).map(Answer::Progress),
                _ => None,
            });
        }
        _ => {}
    }
}
