//! The calls with which a flow sleeps, or waits for a signal.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::call::{Deadline, Options};
use super::engine::{Engine, Found, Yield, encode};
use super::journal::{EntryKind, Misfit, Stage};
use super::{Call, FlowCx, StepErrorKind, kind};
use crate::clock::ms;
use crate::error::Result;
use crate::rules::branch::Wait;
use crate::rules::inbox::StoredSignal;
use crate::task::signals::FirstOf;

impl FlowCx {
    /// Sleeps, as [`Step::Wait`](crate::Step::Wait) does: through deploys and crashes, and without
    /// a slot. The end of the sleep is fixed when the flow first reaches the call.
    pub fn sleep(&mut self, name: impl AsRef<str>, length: Duration) -> Call<'_, (), kind::Wait> {
        self.sleep_to(name.as_ref(), Deadline::After(length))
    }

    /// Like [`FlowCx::sleep`], until a time on the nodes' wall clocks.
    pub fn sleep_until(
        &mut self,
        name: impl AsRef<str>,
        time: SystemTime,
    ) -> Call<'_, (), kind::Wait> {
        self.sleep_to(name.as_ref(), Deadline::At(time))
    }

    fn sleep_to(&self, name: &str, deadline: Deadline) -> Call<'_, (), kind::Wait> {
        let mut call = Call::new(self, name, |engine, options| engine.sleep(options));
        call.options.deadline = Some(deadline);
        call
    }

    /// Waits for a [signal](crate::tasks::Signal), or for the [first of several](FirstOf), and
    /// returns its value. A signal that was sent earlier is returned at once.
    ///
    /// The flow waits as in [`FlowCx::sleep`], and for ever unless you add [`Call::within`].
    pub fn signal<T: Send + 'static>(
        &mut self,
        name: impl AsRef<str>,
        signal: impl Into<FirstOf<T>>,
    ) -> Call<'_, T, kind::Signal> {
        let signals = signal.into();
        Call::new(self, name.as_ref(), |engine, options| engine.signal(options, signals))
    }
}

impl Engine {
    async fn sleep(&self, options: Options) -> Result<()> {
        if let Found::Open(stage) = self.find(&options, EntryKind::Sleep).await? {
            if stage.is_some() {
                self.note_wait(Vec::new);
            }
            let until = self.begin_wait(&options, EntryKind::Sleep, stage).await;
            while let Some(left) = self.time_until(until) {
                self.yield_with(Yield::Wait(left)).await;
            }
            self.finish(&options, encode(&())).await;
        }
        Ok(())
    }

    async fn signal<T>(&self, options: Options, signals: FirstOf<T>) -> Result<T> {
        let stage = match self.find(&options, EntryKind::Signal).await? {
            Found::Open(stage) => stage,
            Found::Done(bytes) => {
                let stored: StoredSignal = self.decode(&options.path, &bytes).await;
                let other = || Err(format!("it is the signal \"{}\"", stored.name));
                let value = signals.decode(&stored).unwrap_or_else(other);
                return Ok(self
                    .checked(|_| value.map_err(|why| Misfit::Unreadable(options.path, why)))
                    .await);
            }
        };
        if stage.is_some() {
            self.note_wait(|| signals.names().unwrap_or_default());
        }
        let until = self.begin_wait(&options, EntryKind::Signal, stage).await;
        // The inbox may be slow to answer, and the last step's result must not wait for that.
        if !self.cx().shared().signals().is_loaded() {
            self.save().await;
        }
        loop {
            let left = self.time_until(until);
            let read = self.cx().poll_signal(&signals, left.is_none()).await;
            match (self.or_raise(read).await, left) {
                (Some((stored, value)), _) => {
                    self.finish(&options, encode(&stored)).await;
                    return Ok(value);
                }
                (None, Some(_)) => {
                    self.yield_with(Yield::Wait(self.time_until(until).unwrap_or_default())).await;
                }
                (None, None) => {
                    let message = "no signal came before the deadline".to_owned();
                    return Err(self.fail(&options, StepErrorKind::TimedOut, message));
                }
            }
        }
    }

    /// Returns the wait's deadline, in Unix milliseconds.
    async fn begin_wait(
        &self,
        options: &Options,
        kind: EntryKind,
        stage: Option<Stage>,
    ) -> Option<u64> {
        let until = match (&stage, options.deadline) {
            (Some(Stage::Waiting(until)), _) => *until,
            (_, Some(Deadline::After(length))) => {
                Some(self.cx().wall_ms().saturating_add(Wait::new(length, false).ms))
            }
            (_, Some(Deadline::At(time))) => Some(time.duration_since(UNIX_EPOCH).map_or(0, ms)),
            (_, None) => None,
        };
        self.begin(options, stage.is_none().then_some((kind, Stage::Waiting(until)))).await;
        until
    }

    /// Returns `None` once the deadline has come.
    fn time_until(&self, deadline: Option<u64>) -> Option<Duration> {
        let left = deadline.unwrap_or(u64::MAX).saturating_sub(self.cx().wall_ms());
        (left > 0).then(|| Duration::from_millis(left).min(Wait::ENDLESS))
    }
}
