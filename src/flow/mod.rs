//! Flows: a sequential async function whose named steps survive deploys and crashes.
//!
//! ```
//! use std::time::Duration;
//!
//! use handover::prelude::*;
//!
//! const APPROVED: Signal<bool> = Signal::new("approved");
//! const DAY: Duration = Duration::from_secs(24 * 3600);
//!
//! struct Order;
//!
//! impl Flow for Order {
//!     const KIND: &'static str = "order";
//!     type Args = u64;
//!     type Output = ();
//!
//!     async fn run(&self, f: &mut FlowCx, cents: &u64) -> Result<()> {
//!         if f.signal("approval", APPROVED).within(3 * DAY).await? {
//!             let receipt = f.step("charge", |s| charge(*cents, s.key())).await?;
//!             f.sleep("delivery", DAY).await?;
//!             f.step("mail", |s| mail(receipt, s.key())).await?;
//!         }
//!         Ok(())
//!     }
//! }
//! # async fn charge(_: u64, _: String) -> Result<u64> { Ok(1) }
//! # async fn mail(_: u64, _: String) -> Result<()> { Ok(()) }
//! ```
//!
//! A flow is registered, started and controlled like any [`Task`]. Its state is one checkpoint with
//! the results of its steps, by name. To resume, a node calls the function from the top, and
//! finished steps return their stored results. So the code between steps repeats: put every effect,
//! clock reading and random number into a step. `docs/guides/flows.md` is the guide, and [`Flow`]
//! has the rules for deploys. A step can name its [undo](Call::undo), which runs if the
//! flow is cancelled, or calls [`FlowCx::undo_and_finish`].
//!
//! To handle each member of a collection, use [`FlowCx::all`] or [`FlowCx::children`]. They match
//! their results by item, so the order of a `HashSet` or `HashMap` does not matter. It changes with
//! each resumption, also for undos. So before you number, split or zip such members, sort them, or
//! return them from a step as a `Vec`.
//!
//! A flow makes one call at a time, and the compiler refuses two steps at once. Use
//! [`FlowCx::join`] or [`FlowCx::all`] for concurrency.
//!
//! ```compile_fail,E0499
//! # use handover::prelude::*;
//! async fn both(f: &mut FlowCx) {
//!     tokio::join!(f.step("a", async |_| Ok(1)), f.step("b", async |_| Ok(2)));
//! }
//! ```
//!
//! The compiler also refuses a step inside a step:
//!
//! ```compile_fail,E0499
//! # use handover::prelude::*;
//! async fn nested(f: &mut FlowCx) -> Result<u32> {
//!     f.step("outer", async |_| f.step("inner", async |_| Ok(1)).await).await
//! }
//! ```

mod all;
mod asks;
mod call;
mod children;
mod concurrent;
mod context;
mod engine;
mod error;
mod hash_order;
mod inputs;
mod instance;
mod join;
mod journal;
mod probe;
#[cfg(test)]
mod released;
mod repeat;
mod results;
mod step;
#[cfg(test)]
mod tests;
mod trail;
mod undo;
mod undo_search;
mod waits;
pub(crate) mod watch;

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::call::{Call, kind};
pub use self::context::FlowCx;
pub use self::error::{StepError, StepErrorKind};
pub use self::join::{Calls, JoinCx};
pub use self::repeat::Repeat;
pub use self::step::StepCx;
use crate::error::{Error, Result};
use crate::rules::mode::Mode;
use crate::task::erased::Erased;
use crate::task::{Cx, Retry, Step, Task};

/// A kind of task that is written as one function with named steps. See the [module](self).
///
/// # Changing a flow
/// Running flows move to each new build. You can change the code inside a step, or append steps,
/// without a marker. Other changes need [`Call::was`], [`Call::added`] or [`FlowCx::retired`]. A
/// new field of a result needs `#[serde(default)]`.
///
/// If you forget a marker, no step repeats and no run fails. A new build must ask for every stored
/// step before it runs anything new. Otherwise the flow moves to a build that fits, or is parked,
/// and `handover why` names the step. Deploy the marker or roll back, and the flow continues.
/// `handover resume` makes the build ignore the unknown steps, so a renamed step then runs again
/// under a new key.
///
/// - The executable that wrote a state may ask in any order. So a loop of steps over a `HashSet`
///   survives errors, crashes and cancels. A deploy in its middle parks the flow until you resume
///   it.
/// - A sleeping flow notices a changed or retired wait when it moves, or soon after the deploy if
///   it sleeps in a store. A wait that has begun keeps its deadline, or its lack of one.
/// - A rollback parks flows that have begun a new step without `added`, or have passed a retired
///   step.
/// - A [`Task`] cannot become a flow under the same `KIND` while it has runs.
pub trait Flow: Send + Sync + 'static {
    /// See [`Task::KIND`].
    const KIND: &'static str;

    /// See [`Task::Args`].
    type Args: Serialize + DeserializeOwned + Send + Sync;

    /// See [`Task::Output`].
    type Output: Serialize + DeserializeOwned + Send;

    /// Does the work. The function is called again after each move and each failed attempt, and
    /// may be dropped at any call on `f`. Branch only on `args` and on the results of those calls.
    ///
    /// # Errors
    /// A [`StepError`], or any other fatal error, fails the run.
    /// [`Handle::retry`](crate::Handle::retry) then tries the failed step again. After a retryable
    /// error or a panic outside a step, the function is called again, as [`Flow::retry`] allows.
    fn run(
        &self,
        f: &mut FlowCx,
        args: &Self::Args,
    ) -> impl Future<Output = Result<Self::Output>> + Send;

    /// Whether the error with which the run fails is final. The flow then stops its children, runs
    /// its [undos](Call::undo), and fails for good. Default: `false`, so that a failed run keeps
    /// its work for [`Handle::retry`](crate::Handle::retry), and only a cancel undoes it.
    /// For an end that needs no operator, call [`FlowCx::undo_and_finish`] instead.
    ///
    /// The default keeps an outage from costing a customer the booking. [`Error::downcast_ref`]
    /// tells errors apart. It gives a [`StepError`] for a failed step or an expired wait, and your
    /// own type after `Err(Declined).fatal()`. A run that is undone cannot be retried.
    ///
    /// A failed run whose steps are not undone never expires, and cannot be dismissed. Without
    /// Postgres, it stays in every node's memory. A new run of its name first has it undone, and it
    /// then ends as cancelled. See [`Node::rerun`](crate::Node::rerun).
    fn is_final(&self, error: &Error) -> bool {
        let _ = error;
        false
    }

    /// The retry policy of each step that has [none of its own](Call::retry).
    fn retry(&self) -> Retry {
        Retry::default()
    }

    /// The time limit for one attempt of each step that has [none of its own](Call::timeout).
    /// Sleeps, signals and children are not limited. Default: `None`, no limit.
    fn timeout(&self) -> Option<Duration> {
        None
    }

    /// [How long](Task::uninterrupted_for) each step may take to finish that has
    /// [no such time of its own](Call::uninterrupted_for). It also covers the undos. Default: `None`.
    fn uninterrupted_for(&self) -> Option<Duration> {
        None
    }

    /// See [`Task::run_timeout`].
    fn run_timeout(&self) -> Option<Duration> {
        None
    }

    /// See [`Task::retention`].
    fn retention(&self) -> Option<Duration> {
        None
    }

    /// See [`Task::max_running`].
    fn max_running(&self) -> Option<usize> {
        None
    }

    /// See [`Task::lazy_encoding`]. It affects only the checkpoints for which the flow does not
    /// wait, such as those of [`StepCx::checkpoint`].
    fn lazy_encoding(&self) -> bool {
        false
    }

    /// See [`Task::mode`].
    fn mode(&self) -> Option<Mode> {
        None
    }
}

/// Lets a flow be registered and started wherever a task can. A node runs [`Flow::run`], and calls
/// no other method of `Task`. Calling `step` yourself returns a fatal error.
#[diagnostic::do_not_recommend]
impl<F: Flow> Task for F {
    const KIND: &'static str = <F as Flow>::KIND;
    type Args = <F as Flow>::Args;
    type State = ();
    type Output = <F as Flow>::Output;

    async fn step(&self, _: &mut Cx, _: &Self::Args, (): &mut ()) -> Result<Step<Self::Output>> {
        Err(Error::fatal("a flow cannot be wrapped in another task: start it with `Cx::child`"))
    }

    fn erase_kind(flow: Self) -> Erased {
        Erased(Arc::new(instance::FlowKind(Arc::new(flow))))
    }
}

/// A value that a flow can keep in its checkpoint. Every owned type that serde can serialize and
/// deserialize implements this trait.
///
/// ```compile_fail,E0277
/// # use handover::prelude::*;
/// async fn open(f: &mut FlowCx) -> Result<std::fs::File> {
///     f.step("open", async |_| Ok(std::fs::File::open("a")?)).await
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "a flow cannot store `{Self}` in its checkpoint",
    label = "this value must survive a move to another node",
    note = "derive `Serialize` and `Deserialize`, or return an id instead of a reference, a file or a connection"
)]
pub trait Storable: Serialize + DeserializeOwned + Send + 'static {}

#[diagnostic::do_not_recommend]
impl<T: Serialize + DeserializeOwned + Send + 'static> Storable for T {}
