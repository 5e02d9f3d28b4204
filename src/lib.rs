//! Long-running tasks that survive deploys and crashes.
//!
//! Each process of your service embeds a [`Node`]. A node that shuts down hands its tasks over to
//! other nodes, with their state. When a node dies, the others resume its tasks from their last
//! checkpoints. That needs no database. With a [store](NodeBuilder::store) such as Postgres, tasks
//! also survive the loss of all nodes.
//!
//! There are three kinds of work: tasks, flows and actors. The examples below use one node. The
//! tutorial, `docs/tutorial.md`, takes a cluster through a deploy and a crash.
//!
//! # A task repeats a step
//!
//! Use a [`Task`] for long work with a position, such as an import. The library calls your step in
//! a loop, saves the state, and moves the task between two steps.
//!
//! ```
//! use handover::prelude::*;
//!
//! struct Count;
//!
//! impl Task for Count {
//!     const KIND: &'static str = "count";
//!     type Args = u64;
//!     type State = u64; // the checkpoint
//!     type Output = u64;
//!
//!     async fn step(&self, _: &mut Cx, limit: &u64, n: &mut u64) -> Result<Step<u64>> {
//!         *n += 1;
//!         Ok(if *n < *limit { Step::More } else { Step::Done(*n) })
//!     }
//! }
//!
//! # #[tokio::main] async fn main() -> Result<()> {
//! let node = Node::builder("shop").single_process().task(Count).start().await?;
//! let count = node.run::<Count>("sheep", 100).await?;
//! assert_eq!(count.output().await?, 100);
//! # Ok(node.leave().await?) }
//! ```
//!
//! # A flow is a function with named steps
//!
//! Use a [`Flow`](flow::Flow) for a process with several stages, such as an order. A flow stores
//! each step's result. It can sleep, wait for signals, and [undo](flow::Call::undo) its steps.
//!
//! ```
//! use handover::prelude::*;
//! # async fn charge(_cents: u64, _key: String) -> Result<()> { Ok(()) }
//!
//! const APPROVED: Signal<bool> = Signal::new("approved");
//!
//! struct Order;
//!
//! impl Flow for Order {
//!     const KIND: &'static str = "order";
//!     type Args = u64;
//!     type Output = bool;
//!
//!     async fn run(&self, f: &mut FlowCx, cents: &u64) -> Result<bool> {
//!         let is_approved = f.signal("approval", APPROVED).await?;
//!         if is_approved {
//!             f.step("charge", |s| charge(*cents, s.key())).await?;
//!         }
//!         Ok(is_approved)
//!     }
//! }
//!
//! # #[tokio::main] async fn main() -> Result<()> {
//! let node = Node::builder("shop").single_process().task(Order).start().await?;
//! let order = node.run::<Order>("order/42", 2500).await?;
//! order.signal(APPROVED, true).await?;
//! assert!(order.output().await?);
//! # Ok(node.leave().await?) }
//! ```
//!
//! # An actor answers messages
//!
//! Use an [`Actor`](actor::Actor) for a state that many callers share, such as an auction. The
//! first message creates the actor. Each answer leaves when the state is saved.
//!
//! ```
//! use handover::actor::{Actor, ActorCx, Handler};
//! use handover::prelude::*;
//!
//! struct Auction;
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Bid(u64);
//!
//! impl Actor for Auction {
//!     const KIND: &'static str = "auction";
//!     type State = u64; // the best bid
//!     type Event = ();
//!     type Messages = (Bid,);
//! }
//!
//! impl Handler<Bid> for Auction {
//!     const NAME: &'static str = "bid";
//!     type Answer = u64;
//!
//!     async fn handle(&self, _: &mut ActorCx<Self>, best: &mut u64, bid: Bid) -> Result<u64> {
//!         *best = bid.0.max(*best);
//!         Ok(*best)
//!     }
//! }
//!
//! # #[tokio::main] async fn main() -> Result<()> {
//! let node = Node::builder("shop").single_process().actor(Auction).start().await?;
//! assert_eq!(node.actor::<Auction>("vase").ask(Bid(700)).await?, 700);
//! # node.close().await; Ok(()) }
//! ```
//!
//! # Names and locks need no task
//!
//! Use [`Names`](names::Names) to find a connected user, elect a leader or publish to a group. A
//! name or a lock ends with its node.
//!
//! ```
//! # use handover::prelude::*;
//! # async fn write_report(_: Option<handover::tasks::Fence>) {}
//! # #[tokio::main] async fn main() -> Result<()> {
//! let node = Node::builder("shop").single_process().start().await?;
//! let names = node.names();
//! names.ready().await?;
//! let _guard = names.register("worker/7", &"10.0.0.7:80").await?;
//! assert!(names.whereis("worker/7").is_some()); // on any node, from memory
//! names.with_lock("report", |lock| write_report(lock.token())).await?; // waits for its turn
//! # Ok(node.leave().await?) }
//! ```
//!
//! # Eight calls
//!
//! | call | what it does |
//! |---|---|
//! | [`run`](Node::run) | Starts a task or flow now, or joins the run with that name. |
//! | [`enqueue`](Node::enqueue) | Lets it wait for its time, its limit and a free node. |
//! | [`child`](Cx::child) | Starts it from a task, or [from a flow](flow::FlowCx::child). |
//! | [`ask`](actor::ActorRef::ask) | Gets an answer from an actor, or [from a task](Handle::ask). |
//! | [`signal`](Handle::signal) | Sends a durable message, which waits until it is read. |
//! | [`output`](Handle::output) | Waits for the result. |
//! | [`subscribe`](Handle::subscribe) | Streams the events that a task emits. |
//! | [`why`](tasks::AnyTask::why) | Explains what a task is doing or waiting for. |
//!
//! A service ends with [`Node::drain_on`], which hands its tasks over at a stop signal.
//!
//! # Work can repeat
//!
//! After a crash, the steps since the last checkpoint run again. During a network partition, or
//! after a process was suspended, a task can run on two nodes at once. The [`Mode`] limits that,
//! and `docs/duplicate-windows.md` says for how long it lasts.
//!
//! Protect external effects with an idempotency key ([`Cx::effect_key`]) or a fencing token
//! ([`Cx::fence`]), as `docs/guides/fencing.md` shows. The module `testing`, with the feature of
//! that name, tests your code against these faults.
#![forbid(unsafe_code)]
#![deny(missing_docs)]

pub mod actor;

#[cfg_attr(
    not(feature = "redb"),
    allow(dead_code, reason = "what is on disk needs the rest of it")
)]
pub(crate) mod checkpoint;
#[doc(hidden)]
pub mod clock;
mod codec;
mod error;
mod file_lock;
pub mod flow;
#[cfg(test)]
mod fuzz;
pub(crate) mod gossip;
pub mod inspect;
pub(crate) mod key;
pub(crate) mod link;
mod messaging;
mod msgpack;
mod mutex;
pub mod net;
mod node;
mod public;
mod rate;
mod registry;
#[cfg(test)]
mod released;
pub mod signal;
pub mod store;
mod task;
#[cfg(test)]
mod test_log;
#[cfg(test)]
mod test_support;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod trace;
mod waiters;

pub(crate) use handover_core as rules;
#[doc(hidden)]
pub use handover_core::planted;

pub use self::error::{Classify, Error, Result};
pub use self::key::Key;
pub use self::node::{DrainReport, Handle, Node, NodeBuilder, Seeds};
#[doc(hidden)]
pub use self::node::{ScheduleSource, for_admin};
pub use self::public::{controls, errors, events, names, nodes, placement, prelude, tasks};
#[doc(inline)]
pub use self::rules::{mode::Mode, timing::Timing};
#[doc(inline)]
pub use self::store::Enqueue;
pub use self::task::{Cx, Retry, Step, Task};
