//! Holds the calls of a step while its kind or key is paused (Rule 34).
//!
//! The loop holds a task between two steps. But a step may wait for days, or start children without
//! end, so the calls that would bring it new work wait too. They wait in place, because ending the
//! step would repeat its earlier effects.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;

use super::rate_waits::RateWaits;
use super::{Cx, Wait};
use crate::error::{Error, Result};

impl Cx {
    /// Returns once neither the task's kind nor its key is paused. The wait needs no slot, and
    /// counts against no timeout. A step that runs at most once, or is protected, never waits.
    /// Cancel-safe.
    ///
    /// # Errors
    /// [`Error::moved`], if the task must move or stop during the pause.
    pub(crate) async fn until_resumed(&self) -> Result<()> {
        while let Some(target) = self.shared().paused_by().filter(|_| self.obeys_pause()) {
            // Boxed, so that the future of a step that is never paused stays small.
            let held = Box::pin(async move {
                let _waiting = self.waiting(Wait::Resume(target.clone()));
                let _of_attempt = self.rate_waits.as_deref().map(RateWaits::begin);
                tokio::select! {
                    biased;
                    () = self.leaving() => Err(Error::moved()),
                    () = self.shared().pause_changed(Some(&target)) => Ok(()),
                }
            });
            held.await?;
        }
        Ok(())
    }

    fn obeys_pause(&self) -> bool {
        !self.must_finish && !self.is_protected()
    }

    /// Awaits `work`, or returns `None` if that wakes during a pause. A pause alone wakes nothing,
    /// so it costs an idle task nothing.
    pub(super) fn unless_paused<F: Future>(
        &self,
        mut work: Pin<&mut F>,
    ) -> impl Future<Output = Option<F::Output>> {
        poll_fn(move |cx| match self.shared().paused_by() {
            Some(_) if self.obeys_pause() => Poll::Ready(None),
            _ => work.as_mut().poll(cx).map(Some),
        })
    }
}
