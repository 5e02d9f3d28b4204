//! Tests for your own tasks and flows, in virtual time and without sockets. Needs the feature
//! `testing`.
//!
//! [`Trial::assert_survives`] interrupts a task at every step and `await` with every [`Fault`], and
//! compares its effects and its output with those of an undisturbed run. Your fakes report to
//! [`Effects`]. A flow with undos is also cancelled at every point, and each of its steps fails for
//! good; no effect may then be left. [`Trial::start`] runs the task step by step instead.
//!
//! A task that serves calls gets them from [`Trial::ask_after`], and its answers and events are
//! compared too.
//!
//! ```
//! use std::time::Duration;
//!
//! use handover::prelude::*;
//! use handover::testing::{Effects, Trial};
//!
//! const APPROVED: Signal<()> = Signal::new("approved");
//!
//! struct Pay {
//!     bank: Effects,
//! }
//!
//! impl Flow for Pay {
//!     const KIND: &'static str = "pay";
//!     type Args = u64;
//!     type Output = ();
//!
//!     async fn run(&self, f: &mut FlowCx, cents: &u64) -> Result<()> {
//!         f.signal("approval", APPROVED).await?;
//!         f.step("charge", |s| self.bank.keyed(s.key(), format!("charge {cents}"))).await
//!     }
//! }
//!
//! let report = Trial::new(|bank| Pay { bank }, 2500)
//!     .signal_after(Duration::from_secs(86_400), APPROVED, ())
//!     .assert_survives();
//! assert_eq!(report.undisturbed.effects, ["charge 2500"]);
//! ```
//!
//! The tasks run in the library's real task loop, on a runtime of their own with a paused clock. So
//! write a plain `#[test]`, and replace network calls by fakes. A task can start, enqueue, call,
//! signal, cancel and wait for other tasks. An enqueued task starts at once. Names, locks and the
//! other calls of a node fail with `NodeClosed`.
//!
//! Read the time with [`Cx::now`](crate::Cx::now), because `SystemTime::now` and threads do not
//! follow the virtual clock. Concurrency limits and `idle_after` have no effect. Callers reach only
//! the newer of two copies, so a trial loses no saved answer in a partition.
//!
//! A [child process](crate::Cx::spawn_process) is real, and the clock runs no faster than the real
//! one while a step waits beside it. Each run of a trial starts it again, so choose a quick program.
//!
//! # Random ids
//! A flow may generate an id in a step of its own, and use it in later steps and in its output. The
//! trial fails if an id can change after its use. That happens if the flow generates it between
//! steps, in the step that sends it, or in a `cheap` step that is lost with its use. Let a fake
//! derive its own ids from the idempotency key.
//!
//! Without a store, both sides of a partition can generate an id each, which the trial does not
//! report. So prefer [`StepCx::key`](crate::flow::StepCx::key) as an idempotency key.
//!
//! # With a real node
//! In a `#[tokio::test]`, [`single_process`](crate::NodeBuilder::single_process) gives you a ready
//! node. With `start_paused = true`, the node follows tokio's clock. It still runs all its timers,
//! so use a trial for waits of days. A node with a store, a data directory or seeds needs a real
//! clock, and fails with `StartError::PausedClock`.

mod actors;
mod cancel;
mod effects;
mod fault;
mod harness;
mod ids;
mod inboxes;
mod probe;
mod retry;
mod run;
mod serving;
mod steps;
mod sweep;
#[cfg(test)]
mod tests;
mod trial;
mod trial_run;
mod undone;
mod world;

pub use self::actors::{ActorTrial, TestActor};
pub use self::effects::Effects;
pub use self::fault::Fault;
#[cfg(test)]
pub(crate) use self::inboxes::MemoryInboxes;
pub use self::run::TestRun;
pub use self::sweep::{Failure, Outcome, Report};
pub use self::trial::Trial;

/// Panics with the message of an error in a test's setup.
#[track_caller]
fn required<T>(result: Result<T, impl std::fmt::Display>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}
