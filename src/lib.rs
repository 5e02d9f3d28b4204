//! Long-running tasks that survive deploys and crashes.
//!
//! Each process of your service embeds a [`Node`]. The nodes find each other by gossip, and every
//! node learns which node runs each named task. A node that shuts down hands its tasks over with
//! their state. When a node dies, other nodes resume its tasks from their last replicated
//! checkpoints.
//!
//! The nodes can do this without a database. With a [store](NodeBuilder::store) such as Postgres,
//! the database assigns the tasks and keeps their state, so that tasks survive the loss of all
//! nodes.
//!
//! You implement [`Task`]: one step of the work, and the state that is carried from step to step.
//! The library calls the step in a loop. It saves and replicates the state, retries failed steps,
//! and moves the task between two steps. The tutorial, `docs/tutorial.md` in the repository, takes
//! a task through a deploy and a crash.
//!
//! ```
//! use std::time::Duration;
//!
//! use handover::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! /// Adds up the numbers below a bound.
//! struct Sum;
//!
//! #[derive(Default, Serialize, Deserialize)]
//! #[serde(default)] // lets older and newer builds read each other's state
//! struct Position {
//!     next: u64,
//!     sum: u64,
//! }
//!
//! impl Task for Sum {
//!     const KIND: &'static str = "sum";
//!     type Args = u64;
//!     type State = Position; // the checkpoint
//!     type Output = u64;
//!
//!     async fn step(&self, cx: &mut Cx, bound: &u64, at: &mut Position) -> Result<Step<u64>> {
//!         let end = (at.next + 1000).min(*bound);
//!         at.sum += (at.next..end).sum::<u64>();
//!         at.next = end;
//!         cx.progress(end, *bound);
//!         Ok(if end == *bound { Step::Done(at.sum) } else { Step::More })
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<()> {
//!     // Without seeds, this node forms its own cluster. Without a key, it listens on loopback.
//!     let node = Node::builder("shop")
//!         .node_id("shop-0")
//!         .task(Sum)
//!         .drain_budget(Duration::from_secs(25))
//!         # .timing({
//!         #     let mut timing = handover::Timing::default();
//!         #     timing.solo_after = Duration::from_millis(100);
//!         #     timing
//!         # })
//!         .start()
//!         .await?;
//!     node.wait_ready().await?;
//!
//!     // Works on any node: starts the task, or joins the existing run with this name.
//!     let sum = node.run::<Sum>("sum/1", 10_000).await?;
//!     assert_eq!(sum.output().await?, 49_995_000);
//!
//!     // A service would wait for SIGTERM: node.drain_on(handover::signal::term_or_int()).await
//!     let report = node.drain().await;
//!     node.leave().await?;
//!     assert!(report.is_clean());
//!     Ok(())
//! }
//! ```
//!
//! # Three ways to start a task
//!
//! - [`Node::run`] starts a task at once, and fails if every node is full.
//! - [`Node::enqueue`] lets a task wait for capacity and for the conditions in [`Enqueue`]. It
//!   needs a [store](NodeBuilder::store) or the nodes' own [queue](NodeBuilder::queue).
//! - [`Cx::child`] starts a child task from a step, and [`Cx::wait`] waits for the child's output.
//!
//! # Guarantees and limits
//!
//! Once the nodes have been able to reach each other for a few seconds, each task runs on at most
//! one node at a time. A node can die or drain without losing its tasks, provided that another node
//! is alive. The registry is eventually consistent, so work can be repeated in three cases:
//!
//! - During a network partition, and for a few seconds afterwards, a task can run on both sides. A
//!   very slow network has the same effect. The [`Mode`] decides how far this is allowed.
//! - A process that was suspended can finish a step that another node has already started again.
//! - After a crash, the steps since the last replicated checkpoint run again.
//!
//! Protect external effects with a position from the task's state, an idempotency key
//! ([`Cx::effect_key`]) or a fencing token ([`Cx::fence`]). `docs/guides/fencing.md` shows how, and
//! `docs/duplicate-windows.md` says how long a task can run twice.
//!
//! # Where to look
//!
//! - [`prelude`]: the items that most services import.
//! - [`Node`] and [`NodeBuilder`]: start, find and watch tasks; shut down; all settings.
//! - [`Task`], [`Cx`] and [`Handle`]: write a task, and control it from any node.
//! - [`flow`]: write a task as one function with named steps, sleeps and signals.
//! - [`actor`]: a named state with typed handlers, an alarm and followers.
//! - `testing`, with the feature of that name: test your tasks against deploys and crashes.
//! - [`tasks`]: signals, tasks with their own loop, fencing tokens, progress and identifiers.
//! - [`nodes`]: the identifiers, status and keys of nodes.
//! - [`placement`]: where tasks run, and whether they move when nodes join.
//! - [`names`]: names, groups, processes and locks, which end with their node.
//! - [`events`]: streams of events about nodes and tasks.
//! - [`errors`]: the error type of each operation.
//! - [`store`]: the interface to a database.
//! - [`inspect`]: examine and control a cluster as an operator.
//! - [`controls`]: pause a kind or a key, and limit a rate, in the whole cluster.
//! - [`trace`]: carry a trace context from a request into its tasks.
//! - [`signal`]: SIGTERM and SIGINT. The library installs a signal handler only on request, and
//!   ends the process only as described at [`NodeBuilder::last_resort`].
//! - [`net`] and [`clock`]: network limits, and a replaceable network and clock for simulations.
#![forbid(unsafe_code)]
#![deny(missing_docs)]

pub mod actor;

#[cfg_attr(
    not(feature = "redb"),
    allow(dead_code, reason = "what is on disk needs the rest of it")
)]
pub(crate) mod checkpoint;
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
mod lease_store;
pub(crate) mod link;
mod msgpack;
pub mod net;
mod node;
mod post;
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
#[doc(hidden)]
pub use self::node::ScheduleSource;
pub use self::node::{DrainReport, Handle, Node, NodeBuilder, Seeds};
pub use self::public::{controls, errors, events, names, nodes, placement, prelude, tasks};
#[doc(inline)]
pub use self::rules::{mode::Mode, timing::Timing};
#[doc(inline)]
pub use self::store::Enqueue;
pub use self::task::{Cx, Retry, Step, Task};

// Released paths. They compile for ever, and the documentation shows each item in its module
// instead. The comparison of APIs sets `api_check`, because it ignores hidden paths.
#[cfg_attr(not(api_check), doc(hidden))]
#[doc(no_inline)]
pub use self::{
    clock::{Clock, SharedClock, SystemClock, Time},
    errors::{
        ChildError, DecodeError, DirectoryError, EncodeError, HandleError, InvalidName,
        InvalidNodes, InvalidTiming, LeaveError, LockError, MailError, NodeClosed, NodeError,
        OutputError, RegisterError, RegisterNameError, RunError, SecretTooShort, StartError,
    },
    events::{Cause, CutStep, Events, Gone, Happenings, NodeEvent, StartReason, TaskEvent, Watch},
    lease_store::{LeaseError, LeaseStore, MemoryLeases},
    names::{
        Consent, Held, Message, NameEvent, NameWatch, Names, Process, Registered, Registration,
        Request,
    },
    net::{Datagrams, InvalidLimit, Listener, Network, NetworkLimits, Stream, SystemNetwork},
    nodes::{
        Executor, Keyring, KindStatus, NodeId, NodeOrder, NodeState, Pace, PeerStatus, RunningTask,
        SessionId, Status, Trigger, WeakNode,
    },
    placement::{Candidate, Chooser, Label, Nodes, Rebalancing, Strategy},
    tasks::{
        AnyTask, Branch, Entry, Epoch, Fence, Job, Kind, Name, OnLostState, Progress, Reconciled,
        Run, RunCx, RunId, Running, TaskState, Tracked, Value, assert_resumable, decode, encode,
    },
};
