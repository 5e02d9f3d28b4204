//! Sends durable signals.

use std::fmt;
use std::pin::pin;

use futures_util::future::BoxFuture;
use serde::Serialize;
use tokio::time::timeout;

use super::Handle;
use crate::node::api::node::Node;
use crate::node::backend::starts::NewRun;
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{HandleError, RunError, SignalError};
use crate::rules::compat::Feature;
use crate::rules::ids::InvalidName;
use crate::rules::inbox::StoredSignal;
use crate::rules::nodes::Nodes;
use crate::store::Enqueue;
use crate::task::Job;
use crate::task::signals::{InvalidSignal, Signal, with_key};
use crate::task::yielding::yielding;

/// Starts or joins the task that a signal is for.
type Start = BoxFuture<'static, Result<TaskRef, RunError>>;

/// A signal that is sent when you `await` it. See [`Handle::signal`].
#[must_use = "a signal is sent only when you `await` it"]
pub struct Sending<T> {
    to: Handle<T>,
    signal: Result<StoredSignal, InvalidSignal>,
    start: Option<Start>,
}

impl<T> Sending<T> {
    /// Makes a repetition harmless: a signal is ignored if the run has received one with the same
    /// name and key. A run remembers the keys of its unread signals and of the last 1,000 that it
    /// has read, also after its end, for its retention.
    pub fn key(self, key: impl AsRef<str>) -> Self {
        Self { signal: self.signal.and_then(|signal| with_key(signal, key.as_ref())), ..self }
    }

    /// First starts the task if its name has no run, as [`Node::enqueue`](crate::Node::enqueue)
    /// does, or as [`Node::run`](crate::Node::run) does without a store or a queue. An ended run
    /// is not replaced during its retention.
    pub fn or_start(self, args: T::Args) -> Self
    where
        T: Job,
    {
        let (node, name) = (self.to.node.clone(), self.to.name());
        let start = async move {
            let name = name?;
            let (backend, new) = (node.backend(), NewRun::of::<T>(name.as_str(), &args));
            let started = match backend.run_later(new, Enqueue::default()).await {
                Err(RunError::NoQueue(_)) => backend.run(new, false, Nodes::all()).await,
                enqueued => enqueued,
            };
            Ok(started?.of_kind(T::kind()))
        };
        Self { start: Some(Box::pin(start)), ..self }
    }
}

impl<T: 'static> IntoFuture for Sending<T> {
    type Output = Result<(), SignalError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        send(self.to.node, self.to.task, self.signal, self.start)
    }
}

fn send(
    node: Node,
    task: Result<TaskRef, InvalidName>,
    signal: Result<StoredSignal, InvalidSignal>,
    start: Option<Start>,
) -> BoxFuture<'static, Result<(), SignalError>> {
    Box::pin(async move {
        let signal = signal?;
        if let Some(older) = node.local().older_node(Feature::Signals).await? {
            return Err(SignalError::OlderNode(older));
        }
        let task = match start {
            Some(start) => start.await?,
            None => task.map_err(HandleError::from)?,
        };
        let sending = timeout(task.node.call_timeout, node.backend().signal(&task, &signal));
        yielding(pin!(sending)).await.unwrap_or(Err(SignalError::TimedOut))
    })
}

impl<T> fmt::Debug for Sending<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sending").field("to", &self.to).finish_non_exhaustive()
    }
}

impl<T> Handle<T> {
    /// Sends a durable signal to the task's run. The signal waits until the task reads it, also
    /// while the task is queued, busy, paused, moving or failed.
    ///
    /// The call returns once the store has the signal. Without a store, it returns once a second
    /// node has the signal, if there is one. The value may have up to 48 KiB. If you drop the
    /// future, the signal may have been stored.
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
        Sending { to: self.clone(), signal: signal.encode(&value, None), start: None }
    }
}
