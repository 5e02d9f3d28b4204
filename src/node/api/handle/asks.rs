//! Calls that the library repeats through a crash.

use std::fmt;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::sleep;

use super::Handle;
use super::effects::Transaction;
use crate::messaging::{Body, Message};
use crate::node::api::node::Node;
use crate::node::backend::starts::{Args, NewRun};
use crate::node::backend::task::TaskRef;
use crate::node::messaging::calls::{Key, SendKind, deliver_within, open_answer};
use crate::node::shared::error::RunError;
use crate::node::shared::send::MailError;
use crate::registry::TaskState;
use crate::rules::backoff::Backoff;
use crate::rules::ids::SessionId;
use crate::rules::nodes::Nodes;
use crate::task::Job;
use crate::task::majority_wait::TimeLimit;

/// The default is long enough for a takeover from a node that has fallen silent.
pub(crate) const ASK_TIMEOUT: Duration = Duration::from_secs(30);
const START_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));

type Started = Result<TaskRef, RunError>;

/// A call that is sent when you `await` it. See [`Handle::ask`].
#[must_use = "a call is sent only when you `await` it"]
pub struct Asking<T, R> {
    to: Handle<T>,
    message: Body,
    key: Option<String>,
    /// The kind and the arguments for a start.
    start: Option<(&'static str, Box<dyn Args + Send>)>,
    timeout: Duration,
    answer: PhantomData<fn() -> R>,
}

/// # Ask for an answer
impl<T> Handle<T> {
    /// Sends a message to the running task, and returns its answer. The library repeats the call if
    /// the task's node crashes or its link breaks, and the task's state has the call's effect once.
    ///
    /// The task reads the message with [`Cx::receive`](crate::Cx::receive). The call waits for up
    /// to [30 s](Asking::timeout), also while the task starts, moves or recovers. For an actor, use
    /// [`ActorRef::ask`](crate::actor::ActorRef::ask).
    ///
    /// The call has a key, which the task's checkpoints keep together with the first answer. A
    /// repetition gets that answer. Only if the state has lost the call too does the task handle
    /// it again. So answer with [`Request::answer`](crate::names::Request::answer),
    /// and no answered call is lost or doubled.
    ///
    /// If you drop the future, the task may still handle the call.
    ///
    /// # Errors
    /// Each variant of [`MailError`] says whether the call was handled. A call is not repeated after
    /// its step has failed, nor for longer than ten minutes.
    ///
    /// ```
    /// # use handover::{Handle, Result, Task};
    /// async fn say<T: Task<Args = ()>>(room: &Handle<T>, id: &str, line: String) -> Result<usize> {
    ///     Ok(room.ask(line).key(id).or_start(()).await?)
    /// }
    /// ```
    pub fn ask<M: Message, R: Message>(&self, message: M) -> Asking<T, R> {
        Asking {
            to: self.clone(),
            message: Body::new(message),
            key: None,
            start: None,
            timeout: ASK_TIMEOUT,
            answer: PhantomData,
        }
    }
}

impl<T, R> Asking<T, R> {
    /// Makes your own repetitions harmless too, from any node: a call whose key the run has seen
    /// gets the first answer, and the task does not see it.
    ///
    /// A run remembers its last 1,024 keys, with up to 256 KiB of their answers. It remembers over
    /// 32,000 more for ten minutes, with each answer of up to 32 bytes. For a key without its answer,
    /// the call fails with [`MailError::AnswerForgotten`]. If keys come faster, the node logs a warning,
    /// and raises `handover_keys_evicted_total`.
    ///
    /// Only its last node has the keys of an ended run. A node keeps those of 4,096 runs, or 32
    /// MiB. Without the key, a repeated call fails with [`MailError::Ended`] or
    /// [`MailError::Unreachable`].
    pub fn key(self, key: impl AsRef<str>) -> Self {
        Self { key: Some(key.as_ref().to_owned()), ..self }
    }

    /// First starts the task if its name has no run, as [`Sending::or_start`](super::Sending::or_start)
    /// does. An ended run is not replaced during its retention.
    pub fn or_start(self, args: T::Args) -> Self
    where
        T: Job,
    {
        Self { start: Some((T::kind(), Box::new(args))), ..self }
    }

    /// Sets the time limit for the whole call, with its start and its repetitions. Default: 30 s.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

impl<T: 'static, R: Message> IntoFuture for Asking<T, R> {
    type Output = Result<R, MailError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { to, message, key, start, timeout, .. } = self;
        Box::pin(async move {
            let (node, task) = (&to.node, to.recipient()?);
            let lasting = key.is_none().then(|| Transaction::next_key(&task.name, None)).flatten();
            let send_kind = SendKind::Ask(Key::of(key.as_deref(), lasting));
            let mut call = match &start {
                Some((kind, args)) => {
                    let new = NewRun::new(task.name.as_str(), kind, &**args);
                    Box::pin(start_and_ask((node, task), new, send_kind, timeout, message))
                }
                None => deliver_within(node.backend(), task, send_kind, timeout, message),
            };
            open_answer(task, node.reporting_cycle(Pin::new(&mut call)).await?)
        })
    }
}

/// Starts the task again if the run that the call has found steps back, as for a run on a disk.
pub(crate) async fn start_and_ask(
    (node, named): (&Node, &TaskRef),
    new: NewRun<'_>,
    send_kind: SendKind<'_>,
    patience: Duration,
    message: Body,
) -> Result<(Body, SessionId), MailError> {
    let Ok(bytes) = message.encoded() else {
        // The delivery reports the error.
        return deliver_within(node.backend(), named, send_kind, patience, message).await;
    };
    let (limit, mut backoff) = (TimeLimit::new(patience), START_BACKOFF);
    let left = || limit.left();
    node.local().until_majority(named.kind, patience).await?;
    let state = || named.entry().filter(|entry| !entry.expired).map(|entry| entry.state);
    let why = loop {
        let task = match state() {
            None | Some(TaskState::Superseded) => match start(node, new, false, left()).await {
                Ok(task) => named.kind.into_iter().fold(task, TaskRef::of_kind),
                Err(error) => break error.to_string(),
            },
            Some(_) => named.clone(),
        };
        let result =
            deliver_within(node.backend(), &task, send_kind, left(), Body::Encoded(bytes.clone()))
                .await;
        // A store has the last word on its runs, and a handle from `run` means only that run.
        let may_come = named.run.is_none()
            && !node.local().shared_state.view().closed
            && !node.0.has_runs_in_store()
            && state().is_none_or(|state| match state {
                TaskState::Paused | TaskState::Quarantined => false,
                state => state == TaskState::Superseded || !state.is_ended(),
            });
        if !may_come || !matches!(result, Err(MailError::NotFound { .. })) {
            return result;
        }
        drop(result);
        if left() <= backoff.peek() {
            break "no node ran the task within the call's time limit".to_owned();
        }
        sleep(backoff.next_delay()).await;
    };
    if node.local().lacks_majority(named.kind) {
        return Err(node.local().no_majority().await.into());
    }
    let why = node.local().restart_wait().await.unwrap_or(why);
    Err(MailError::NotStarted { name: named.name.clone(), why })
}

/// Starts or joins a run, and gives up after `patience`. With `again`, an ended run is replaced.
pub(crate) async fn start(
    node: &Node,
    new: NewRun<'_>,
    again: bool,
    patience: Duration,
) -> Started {
    let (mut last, mut backoff) = (RunError::TimedOut, START_BACKOFF);
    let starting = async {
        loop {
            let started = match again {
                true => node.backend().run(new, true, Nodes::all()),
                false => node.backend().run_or_enqueue(new),
            };
            match started.await {
                Err(
                    error @ (RunError::NotUp(_)
                    | RunError::NotReady
                    | RunError::NoMajority(_)
                    | RunError::Full
                    | RunError::Refused(_)
                    | RunError::Superseded
                    | RunError::TimedOut
                    | RunError::Store(_)),
                ) => last = error,
                started => return started,
            }
            sleep(backoff.next_delay()).await;
        }
    };
    let started = TimeLimit::new(patience).run(pin!(starting)).await;
    started.unwrap_or(Err(last))
}

impl<T, R> fmt::Debug for Asking<T, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Asking").field("to", &self.to).finish_non_exhaustive()
    }
}
