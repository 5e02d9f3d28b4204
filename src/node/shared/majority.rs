//! Makes calls wait while this node hears no majority of the members (Rule 51).

use std::future::pending;
use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::error::{ControlError, HandleError, RunError, SignalError};
use super::local::LocalNode;
use super::send::MailError;
use crate::rules::ids::Kind;
use crate::rules::mode::Mode;
use crate::task::majority_wait::{TimeLimit, awaiting_majority, is_in_step};
use crate::task::yielding::yielding;

/// A call has waited in vain for a majority. The text says which members are missing.
pub(crate) struct NoMajority(String);

impl From<NoMajority> for RunError {
    fn from(NoMajority(why): NoMajority) -> Self {
        Self::NoMajority(why)
    }
}

impl From<NoMajority> for HandleError {
    fn from(NoMajority(why): NoMajority) -> Self {
        Self::NoMajority(why)
    }
}

impl From<NoMajority> for SignalError {
    fn from(error: NoMajority) -> Self {
        Self::Task(error.into())
    }
}

impl From<NoMajority> for ControlError {
    fn from(NoMajority(why): NoMajority) -> Self {
        Self::NoMajority(why)
    }
}

impl From<NoMajority> for MailError {
    fn from(NoMajority(why): NoMajority) -> Self {
        Self::NoMajority { why }
    }
}

impl LocalNode {
    /// Makes a call that only a majority may confirm. `kind` is that of its task, if known.
    ///
    /// The call must be safe to drop and to repeat: it is dropped when the majority is lost, and made again when that
    /// is back. Outside a step, the wait ends after `call_timeout`.
    pub(crate) async fn with_majority<'a, T, E: From<NoMajority>>(
        &self,
        kind: Option<&str>,
        mut call: impl FnMut() -> BoxFuture<'a, Result<T, E>>,
    ) -> Result<T, E> {
        if !self.needs_majority(kind) {
            return call().await;
        }
        let (limit, mut majority) =
            (TimeLimit::new(self.call_timeout), self.shared_state.majority());
        loop {
            while !*majority.borrow_and_update() {
                self.until_majority(kind, limit.left()).await?;
            }
            tokio::select! {
                biased;
                Ok(()) = majority.changed() => {}
                result = call() => return result,
            }
        }
    }

    /// Waits until this node has a majority, if tasks of `kind` need one. Inside a step, `patience` does not apply.
    pub(crate) async fn until_majority(
        &self,
        kind: Option<&str>,
        patience: Duration,
    ) -> Result<(), NoMajority> {
        if !self.lacks_majority(kind) {
            return Ok(());
        }
        Box::pin(async move {
            let mut majority = self.shared_state.majority();
            let returned = pin!(async { drop(majority.wait_for(|has| *has).await) });
            let waiting = pin!(awaiting_majority(returned));
            if is_in_step() {
                yielding(waiting).await;
            } else if tokio::time::timeout(patience, waiting).await.is_err() {
                return Err(self.no_majority().await);
            }
            Ok(())
        })
        .await
    }

    /// Awaits a call that must not be dropped. A step's clocks stop whenever this node lacks a majority meanwhile.
    pub(crate) async fn excusing_minority<F: Future>(
        &self,
        kind: Option<&str>,
        call: Pin<&mut F>,
    ) -> F::Output {
        if !is_in_step() || !self.needs_majority(kind) {
            return call.await;
        }
        let mut majority = self.shared_state.majority();
        let excusing = async {
            while majority.wait_for(|has| !has).await.is_ok() {
                awaiting_majority(pin!(async { drop(majority.wait_for(|has| *has).await) })).await;
            }
            pending().await
        };
        tokio::select! {
            biased;
            output = call => output,
            never = Box::pin(excusing) => never,
        }
    }

    pub(crate) fn lacks_majority(&self, kind: Option<&str>) -> bool {
        !self.shared_state.has_majority() && self.needs_majority(kind)
    }

    pub(crate) async fn no_majority(&self) -> NoMajority {
        let why = self.read(|control| control.machine().minority().to_string()).await;
        NoMajority(why.unwrap_or_else(|closed| closed.to_string()))
    }

    fn needs_majority(&self, kind: Option<&str>) -> bool {
        let own_mode = |kind| self.kinds.get(&Kind::new(kind).ok()?)?.settings.mode;
        matches!(kind.and_then(own_mode).unwrap_or(self.mode), Mode::Available | Mode::Lonely)
    }
}
