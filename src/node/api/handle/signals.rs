//! Sends durable signals.

use std::fmt;

use futures_util::future::BoxFuture;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::{Handle, RETRY};
use crate::node::shared::error::{HandleError, RunError, SignalError};
use crate::rules::compat::Feature;
use crate::rules::ids::Name;
use crate::rules::inbox::StoredSignal;
use crate::store::client::Client;
use crate::store::{Action, Answer, Command, Enqueue, INBOX_FULL, Status};
use crate::task::Job;
use crate::task::signals::{InvalidSignal, Signal, with_key};
use crate::task::yielding::yielding;

/// A signal that is sent when you `await` it. See [`Handle::signal`].
#[must_use = "a signal is sent only when you `await` it"]
pub struct Sending<T> {
    to: Handle<T>,
    signal: Result<StoredSignal, InvalidSignal>,
    start: Option<BoxFuture<'static, Result<Handle<T>, RunError>>>,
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
            match node.submit(node.spec::<T>(name.as_str(), &args)?, Enqueue::default()).await {
                Err(RunError::NoQueue(_)) => node.run(name.as_str(), args).await,
                run => Ok(Handle::stored(node, name, run?)),
            }
        };
        Self { start: Some(Box::pin(start)), ..self }
    }
}

impl<T: 'static> IntoFuture for Sending<T> {
    type Output = Result<(), SignalError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let signal = self.signal?;
            if let Some(node) = self.to.node.older_node(Feature::Signals).await? {
                return Err(SignalError::OlderNode(node));
            }
            let to = match self.start {
                Some(start) => start.await?,
                None => self.to,
            };
            let mut sending = Box::pin(timeout(to.node.0.call_timeout, to.store_signal(signal)));
            yielding(sending.as_mut()).await.unwrap_or(Err(SignalError::TimedOut))
        })
    }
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

    async fn store_signal(&self, signal: StoredSignal) -> Result<(), SignalError> {
        let name = self.name().map_err(HandleError::from)?;
        let unknown_at = Instant::now() + self.node.hearsay_of(self.run);
        loop {
            if let Some(client) = self.node.ledger() {
                match (self.summary(client, &name).await?, self.entry()) {
                    (Some(it), _) => {
                        return self.signal_in_ledger(client, name, it.run, signal).await;
                    }
                    (None, None) if self.node.kinds().are_all_external(self.node.0.mode) => {
                        return Err(HandleError::Unknown.into());
                    }
                    _ => {}
                }
            }
            if let Some((run, has_ended)) = self.run_outside_ledger(&name).await? {
                return self.node.post_signal((&name, run), has_ended, &signal).await;
            }
            if Instant::now() >= unknown_at {
                let is_other = |run| self.uuid().is_some_and(|own| own != run);
                return Err(match self.node.registry().get(&name) {
                    Some(entry) if is_other(entry.run.uuid) => HandleError::Superseded.into(),
                    _ => HandleError::Unknown.into(),
                });
            }
            sleep(RETRY).await;
        }
    }

    async fn signal_in_ledger(
        &self,
        client: &Client,
        name: Name,
        run: Uuid,
        signal: StoredSignal,
    ) -> Result<(), SignalError> {
        match self.node.ask_store(client, Command::new(name, run, Action::Signal(signal))).await {
            Ok(Answer::Run(..)) => Ok(()),
            Ok(Answer::Ended(..)) => Err(SignalError::Ended),
            Ok(answer) if answer == INBOX_FULL => Err(SignalError::Full),
            Ok(_) => Err(HandleError::Superseded.into()),
            Err(RunError::Closed(closed)) => Err(closed.into()),
            Err(_) => Err(SignalError::TimedOut),
        }
    }

    /// The handle's run in gossip or in the queue, and whether that run has ended for good.
    async fn run_outside_ledger(&self, name: &Name) -> Result<Option<(Uuid, bool)>, HandleError> {
        let has_ledger = self.node.ledger().is_some();
        let is_meant = |run| self.uuid().is_none_or(|own| own == run);
        if !has_ledger
            && let Some(summary) = self.node.inactive(name).await?.filter(|it| is_meant(it.run))
        {
            if self.kind.is_some_and(|kind| kind != summary.kind.as_str()) {
                let (name, running) = (summary.name, summary.kind);
                return Err(HandleError::OtherKind { name, running, asked: self.asked()? });
            }
            let has_ended = matches!(summary.status, Status::Finished | Status::Cancelled);
            return Ok(Some((summary.run, has_ended)));
        }
        let entry = self.entry().filter(|it| is_meant(it.run.uuid) && !(has_ledger && it.in_store));
        let Some(entry) = entry else { return Ok(None) };
        self.check_kind(name).await?;
        Ok(Some((entry.run.uuid, entry.is_final())))
    }
}
