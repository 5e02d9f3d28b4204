//! Sends durable signals.

use std::fmt;
use std::pin::pin;

use futures_util::future::BoxFuture;
use serde::Serialize;
use tokio::time::timeout;

use super::Handle;
use crate::codec::json::Likeness;
use crate::node::api::node::Node;
use crate::node::backend::starts::NewRun;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{HandleError, RunError, SignalError};
use crate::node::shared::local::LocalNode;
use crate::rules::claim::Spec;
use crate::rules::ids::InvalidName;
use crate::rules::inbox::StoredSignal;
use crate::task::Job;
use crate::task::signals::{InvalidSignal, Signal, with_key};
use crate::task::yielding::yielding;

/// The run that a signal is for.
enum Target {
    /// The run of the handle.
    Run,
    /// The run that this future starts or joins.
    Started(BoxFuture<'static, Result<TaskRef, RunError>>),
    /// The name's run, or else this one, of the given kind.
    Next(Result<Spec, RunError>, &'static str),
}

/// A signal that is sent when you `await` it. See [`Handle::signal`].
#[must_use = "a signal is sent only when you `await` it"]
pub struct Sending<T> {
    to: Handle<T>,
    signal: Result<StoredSignal, InvalidSignal>,
    target: Target,
}

impl<T> Sending<T> {
    /// Makes a repetition harmless: a signal is ignored if the run has received one with the same
    /// name and key. A run remembers the keys of its unread signals and of the last 1,000 that it
    /// has read, also after its end, for its retention.
    ///
    /// Always set a key if you retry, because the signal may have been stored despite
    /// [`SignalError::TimedOut`].
    pub fn key(self, key: impl AsRef<str>) -> Self {
        Self { signal: self.signal.and_then(|signal| with_key(signal, key.as_ref())), ..self }
    }

    /// First starts the task if its name has no run, as [`Node::enqueue`](crate::Node::enqueue)
    /// does, or as [`Node::run`](crate::Node::run) does without a store or a queue. An ended run
    /// is not replaced during its retention, and a run in its last step leaves the signal unread:
    /// see [`Sending::or_follow_up`].
    pub fn or_start(self, args: T::Args) -> Self
    where
        T: Job,
    {
        let (node, name) = (self.to.node.clone(), self.to.name());
        let start = async move {
            let name = name?;
            let started =
                node.backend().run_or_enqueue(NewRun::of::<T>(name.as_str(), &args)).await;
            Ok(started?.of_kind(T::kind()))
        };
        Self { target: Target::Started(Box::pin(start)), ..self }
    }

    /// Makes sure that the name's run reads the signal, or else the next run, which is started with
    /// these `args`. That holds whether the name has no run, a run in its last step, or an ended run.
    /// Such signals are read once and in order, and their [keys](Sending::key) hold from run to run.
    ///
    /// For a digest, let a flow read signals in a loop until none has come for a while, and then
    /// send its mail. To debounce, keep only the last signal. A cart leaves that loop at the
    /// checkout, and a later item begins the next cart.
    ///
    /// - When a run finishes or fails with such signals unread, the next run replaces it, with the
    ///   `args` of the oldest signal.
    /// - A failed run is kept as `NAME.failed-TAG`, with the signals that it has read. Retry or dismiss
    ///   it there. A flow with undos is undone first, and can then only be inspected and dismissed.
    /// - A run that was started for its signals and reads none of them starts no further run. The
    ///   signals wait for the name's next run until the retention ends.
    /// - A cancel drops the signals that were sent before it. Later ones start the next run.
    ///
    /// Signals that stay unread are [reported](crate::inspect::TaskInfo::unread_signals). The `args`
    /// may have up to 4 KiB.
    ///
    /// # A failed run that is set aside
    /// The run needs an operator until it is retried or dismissed, or its kind's own retention
    /// ends. Without a store, that starts again. A failure that was already dismissed is only replaced.
    ///
    /// After a retry, the run continues beside the name's present run. It keeps its idempotency
    /// keys and its children, and its code still sees the old name. It gets only the signals that
    /// are sent to its new name. A run whose name exceeds 239 bytes is kept under a shortened name,
    /// and cannot be retried.
    pub fn or_follow_up(self, args: T::Args) -> Self
    where
        T: Job,
    {
        let next = self.to.name().map_err(RunError::from).and_then(|name| {
            self.to.node.backend().next_run(NewRun::of::<T>(name.as_str(), &args))
        });
        Self { target: Target::Next(next, T::kind()), ..self }
    }
}

impl<T: 'static> IntoFuture for Sending<T> {
    type Output = Result<(), SignalError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        send(self.to.node, self.to.task, self.signal, self.target)
    }
}

fn send(
    node: Node,
    task: Result<TaskRef, InvalidName>,
    signal: Result<StoredSignal, InvalidSignal>,
    target: Target,
) -> BoxFuture<'static, Result<(), SignalError>> {
    Box::pin(async move {
        let signal = &signal?;
        node.local().ensure_open()?;
        let (backend, local) = (node.backend(), node.local());
        let task = match target {
            Target::Run => task.map_err(HandleError::from)?,
            Target::Started(start) => start.await?,
            Target::Next(next, kind) => {
                let next = next?;
                let send =
                    || in_time(local, backend.signal_or_follow_up((next.clone(), kind), signal));
                return local.with_majority(Some(kind), send).await;
            }
        };
        local.with_majority(task.kind, || in_time(local, backend.signal(&task, signal))).await
    })
}

fn in_time<'a>(
    node: &LocalNode,
    sending: impl Future<Output = Result<(), SignalError>> + Send + 'a,
) -> BoxFuture<'a, Result<(), SignalError>> {
    let sending = timeout(node.call_timeout, Box::pin(sending));
    Box::pin(async move { yielding(pin!(sending)).await.unwrap_or(Err(SignalError::TimedOut)) })
}

impl<T> fmt::Debug for Sending<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sending").field("to", &self.to).finish_non_exhaustive()
    }
}

/// # Send a signal
impl<T> Handle<T> {
    /// Sends a durable signal to the task's run. The signal waits until the task reads it, also
    /// while the task is queued, busy, paused, moving or failed.
    ///
    /// The call returns once the store has the signal. Without a store, it returns once a second
    /// node has the signal, if there is one. The value may have up to 48 KiB. If you drop the
    /// future, the signal may have been stored.
    ///
    /// A run can end without reading a signal that it has accepted. [`Signal`] has the guarantees.
    ///
    /// # Errors
    /// See [`SignalError`].
    ///
    /// ```
    /// # use handover::{Handle, Result, tasks::Signal};
    /// const APPROVED: Signal<bool> = Signal::new("approved");
    ///
    /// async fn approve<T: 'static>(task: &Handle<T>, click: &str) -> Result<()> {
    ///     Ok(task.signal(APPROVED, true).key(click).await?)
    /// }
    /// ```
    pub fn signal<V: Serialize>(&self, signal: Signal<V>, value: V) -> Sending<T> {
        Sending { to: self.clone(), signal: signal.encode(&value, None), target: Target::Run }
    }

    /// Sends a value whose sender does not know the task's type.
    pub(in crate::node) fn signal_as_json(&self, name: &str, value: impl Serialize) -> Sending<T> {
        let signal = Signal::named(name).encode_as(&value, None, Likeness::Same);
        Sending { to: self.clone(), signal, target: Target::Run }
    }
}
