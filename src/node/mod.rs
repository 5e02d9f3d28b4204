//! The node: everything joined, and the library's public face.
//!
//! The folders are sorted by the thread that runs them, and imports point down this list.
//! `tests/layers.rs` checks that.
//!
//! - `startup` builds all the others.
//! - `api` is what users call. It runs on the caller's runtime.
//! - `messaging` takes calls to tasks, and their events to subscribers.
//! - `backend` knows where a run's record is: in a store, in the queue, or only on the nodes.
//! - `control` is the control thread. The three above never import it.
//! - `shared` joins the two sides: commands, the shared state, events and errors.
//! - `wire` has the formats on links and in gossip.

// First, so that rustdoc lists `Node::builder` before the methods in `api`.
mod startup;

mod api;
mod backend;
mod control;
mod messaging;
mod shared;
mod wire;

pub(crate) use self::api::actors::{ActorCall, ActorCommand, SYSTEM};
pub use self::api::child_limits::Limited;
pub use self::api::children::ChildError;
pub use self::api::drain::Trigger;
pub(crate) use self::api::handle::asks::ASK_TIMEOUT;
pub(crate) use self::api::handle::effects::Transaction;
pub use self::api::handle::{Asking, Handle, Sending, Subscribing, Subscription, Update};
pub use self::api::inspect::{AnyTask, Happenings, ScheduleSource};
pub use self::api::names::locks::LockError;
pub use self::api::names::processes::Process;
pub use self::api::names::{Held, Names, RegisterNameError, Registration};
pub use self::api::node::{Node, WeakNode};
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::backend::retry::plan::RetryRequest;
pub(crate) use self::messaging::actor_lifecycle::{Life, NO_STORE};
pub(crate) use self::messaging::calls::{Key as CallKey, LastingKey};
pub use self::shared::drain::DrainReport;
pub use self::shared::error::{
    ControlError, HandleError, LeaveError, NodeClosed, NodeError, OutputError, RunError,
    SignalError, StartError,
};
pub use self::shared::event::{Events, NodeEvent};
pub use self::shared::executor::Executor;
pub use self::shared::send::MailError;
pub use self::shared::status::{KindStatus, PeerStatus, RunningTask, Status};
pub use self::startup::builder::NodeBuilder;
#[cfg(any(test, feature = "testing"))]
pub(crate) use self::startup::detached;
pub use self::startup::environment::for_admin;
pub use self::startup::seeds::Seeds;
pub use self::wire::question::NodeOrder;

#[cfg(test)]
mod tests;
