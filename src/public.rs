//! The modules that users see. They only group items that are defined elsewhere.

/// The items that most services need: `use handover::prelude::*;`.
pub mod prelude {
    #[doc(no_inline)]
    pub use crate::{
        Classify, Cx, Enqueue, Handle, Node, Result, Retry, Step, Task, flow::Flow, flow::FlowCx,
        tasks::Signal,
    };
}

/// More about tasks: signals, tasks with their own loop, fencing tokens, progress, state and identifiers.
pub mod tasks {
    pub use crate::node::Limited;
    pub use crate::node::{AnyTask, Asking, Sending};
    pub use crate::registry::{Entry, TaskState};
    #[doc(inline)]
    pub use crate::rules::{
        branch::Progress,
        ids::{Kind, Name, RunId},
        lease::{Epoch, Fence},
        machine::OnLostState,
    };
    pub use crate::task::signals::{FirstOf, Signal};
    pub use crate::task::{
        Branch, ChildProcess, Job, Reconciled, Run, RunCx, Running, Tracked, Value,
        assert_resumable, decode, encode,
    };
}

/// Nodes and their sessions: identifiers, status, keys, and the commands for a node.
///
/// # Overload
///
/// A node that lacks processor time, as under a CPU limit, gets slower and stays correct:
///
/// - After three seconds, the node reports itself as `overloaded`: in its log, in `handover
///   status`, and in the metric `handover_overloaded`.
/// - Heartbeats and handovers go first. If events still wait for 250 ms, or while tasks move, the
///   node delays its own calls of `run` and lowers the rate of steps. Tasks that read messages keep
///   their speed.
/// - A slow replica receives only the newest checkpoint of each task, and receives it late. If the
///   owner crashes meanwhile, the task can repeat more than `checkpoint_every` of work.
/// - A drain takes longer. `docs/operations/sizing.md` says how much time to allow.
pub mod nodes {
    pub use crate::key::Keyring;
    #[doc(hidden)]
    pub use crate::node::{Executor, NodeOrder};
    pub use crate::node::{KindStatus, PeerStatus, RunningTask, Status, Trigger, WeakNode};
    #[doc(inline)]
    pub use crate::rules::{
        ids::{NodeId, SessionId},
        record::NodeState,
        timing::Pace,
    };
}

/// Names, groups, processes and locks: registrations that end with their node. Start at
/// [`Names`](crate::names::Names).
pub mod names {
    pub use crate::messaging::{Message, Request};
    pub use crate::node::{Held, Names, Process, Registration};
    pub use crate::registry::{Holders, Registered};
    #[doc(inline)]
    pub use crate::rules::names::Consent;
}

/// Which nodes may run a task, which node is chosen, and whether tasks move when nodes join.
///
/// # Where tasks run
///
/// A task starts on the least loaded node of the [newest build](crate::NodeBuilder::rollout). With
/// a store, a node that fetches many jobs runs them itself, and the nodes keep their loads even. By
/// default, running tasks do not move when nodes join.
///
/// | goal | use |
/// |---|---|
/// | restrict a task to certain nodes | [`labels`](crate::NodeBuilder::labels) and [`run_on`](crate::Node::run_on) |
/// | change the rule | [`strategy`](crate::NodeBuilder::strategy) |
/// | move tasks to nodes that join | [`rebalance`](crate::NodeBuilder::rebalance) |
/// | move one task | [`move_to`](crate::Handle::move_to) |
/// | limit the steps that run at once | `max_running` of the [node](crate::NodeBuilder::max_running) or the [kind](crate::Task::max_running) |
///
/// ```
/// # use handover::{Node, Result, Task, placement::Nodes};
/// # async fn example<Render: Task<Args = u32>>(node: Node) -> Result<()> {
/// let gpu = Nodes::all().labelled(["gpu"])?.except(["shop-2"])?;
/// let film = node.run_on::<Render>("film/7", 24, gpu).await?;
/// film.move_to("shop-1").await?;
/// # Ok(()) }
/// ```
///
/// The load counts a node's tasks, whatever their length, and peers learn of a change up to 100 ms
/// late, or 300 ms from a busy worker. So long tasks that start during a burst of short jobs can be
/// uneven by as many jobs as a node had at that moment.
///
/// A node that does not answer for about a second gets no new tasks while another node can take
/// them. Starts also stop waiting for that node, as long as a majority answers. With data
/// directories, a node skips that wait only after its first `boot_wait`.
///
/// # Where copies are kept
///
/// To survive the loss of a zone, name each node's [zone](crate::NodeBuilder::zone). Leave the
/// other zones enough capacity for a lost zone's tasks. In the mode `Quorum`, they must also hold a
/// majority of the voters.
///
/// A task's node chooses the [replicas](crate::NodeBuilder::replicas) by these preferences, in
/// order:
///
/// 1. Nodes that can run the task.
/// 2. Nodes with a data directory.
/// 3. Zones that have the fewest copies of the task.
/// 4. [Hosts](crate::NodeBuilder::host) that have the fewest copies of the task.
///
/// A further node gets a copy if it offers protection that those replicas lack. For example, if all
/// workers are in one zone, a web node in another zone keeps an extra copy. Copies move when a zone
/// appears or returns.
///
/// [`checkpoint_now`](crate::Cx::checkpoint_now) waits for a replica in another zone, or else on
/// another host, and for a replica with a disk, if the cluster has such nodes. If the only such
/// node does not answer within the failure timeout, another replica's answer suffices.
pub mod placement {
    #[doc(inline)]
    pub use crate::rules::{
        ids::Label,
        nodes::Nodes,
        placement::{Candidate, Chooser, Rebalancing, Strategy},
    };
}

/// Pauses and rates for the whole cluster. Start at [`Node::pause_all`](crate::Node::pause_all),
/// [`Node::set_rate`](crate::Node::set_rate) and [`Cx::throttle`](crate::Cx::throttle).
///
/// A *key* groups tasks of any kinds, for example by customer. A task gets its key from
/// [`Enqueue`](crate::Enqueue), so tasks from `run`, children and the runs of schedules have none.
/// Keys are case-sensitive.
///
/// With Postgres, pauses and rates are rows. Without a store, every node has a copy. A change
/// during a partition then reaches only its own side, and afterwards the later change wins.
///
/// # What a pause does
///
/// You can pause [one task](crate::Handle::pause), a kind or a key. A pause uses up no attempt and
/// no time limit of the paused task. A started task whose kind or key is paused is *held*. Held
/// tasks move in a deploy, and can be cancelled.
///
/// The table holds for all three pauses, with and without a store.
///
/// | what | during the pause | afterwards |
/// |---|---|---|
/// | a running step | It finishes, or is held at its next partial result. The pause of one task interrupts it after `stop_grace`. | An interrupted step repeats, which costs no attempt. |
/// | `child`, `fan_out`, `children` | No further child starts. Children that have started or are queued continue, unless they [have the paused key](crate::Cx::limited). | The remaining children start. |
/// | `wait`, `receive`, `signal` or `throttle` inside a step | The pause of a kind or key holds the step in that call, without a slot. The pause of one task ends the call, as a move does. | The step continues, or repeats. |
/// | an `at_most_once` step that has begun | The pause of a kind or key holds none of its calls, because a deploy or a crash would then fail it. A paused key of `throttle` still gives no turn. | |
/// | a step's timeout | The time in a held call or at a partial result does not count. | The step has the time that it had left. |
/// | `run_timeout` | The clock stops, also while the task sleeps. | The run has the time that it had left. |
/// | a sleep, a retry delay | The time keeps running. | The task waits for the rest, if any, and keeps its count of attempts. |
/// | a signal, and its deadline (`within`) | Signals are accepted. The deadline keeps running. | The task reads its signal, even after the deadline. It times out only if there is none. |
/// | `ask`, `call` | No message is handled, so a call fails or times out. | A held task handles the messages that are still in its memory. |
/// | a subscription | It stays open. | It gets the next events. |
/// | a follow-up | It waits for the paused run. | It starts when that run has ended. |
/// | retention | Nothing of the run expires, nor do the results of its children. | |
/// | a parent whose children are paused | It waits, which costs no attempt. The parent itself is not paused, so its `run_timeout` counts: pause it too. | It gets the children's results. |
/// | a schedule that is paused, or whose runs' kind is paused | No run starts, and none is queued. | Its `Missed` policy decides about the times that have passed. |
/// | a flow in `Times::sleep` | As for a sleep. | If it wakes late, its `Missed` policy decides. |
///
/// `throttle` waits for a paused key in any task. A task with another key, or with none, keeps its
/// slot meanwhile, so pause its kind first.
pub mod controls {
    #[doc(inline)]
    pub use crate::rules::{
        controls::{Controls, Pause, Target},
        rates::Rate,
    };
}

/// The events that tasks emit, streams of events about nodes and tasks, and the causes that those name.
///
/// | stream | items |
/// |---|---|
/// | [`Handle::subscribe`](crate::Handle::subscribe) | the events that one task emits, as [`Update`](crate::events::Update)s |
/// | [`Names::follow`](crate::names::Names::follow) | the present holders of registered names, and then their changes |
/// | [`Node::events`](crate::Node::events) | this node's [`NodeEvent`](crate::events::NodeEvent)s |
/// | [`Node::watch`](crate::Node::watch) | the [`TaskEvent`](crate::events::TaskEvent)s of all tasks under a prefix, wherever they run |
///
/// The last two streams buffer [`event_backlog`](crate::NodeBuilder::event_backlog) events. Their
/// events serialize with the variant's name in the field `event`, in snake_case.
///
/// # Log targets
///
/// The library logs only through `tracing`. These targets are stable, but messages may be reworded
/// in any release.
///
/// | target | logs |
/// |---|---|
/// | `handover::node` | startup, shutdown, state changes of this node and its peers, and messages that were not delivered |
/// | `handover::store` | outages of the store, duplicate tasks that the store refuses, vanished processes whose tasks the store releases |
/// | `handover::admin` | commands through the admin router, reads of task data |
/// | `handover::schedule` | scheduled runs that were skipped |
/// | `handover::task` | failed attempts, completion, parking and quarantine, in one span per task (`task`, `kind`, `epoch`; `name` repeats `task`, and is lost in JSON) |
/// | `handover::move` | tasks that start, move or are released |
/// | `handover::takeover` | takeovers from dead nodes, delayed takeovers, lost task state |
/// | `handover::conflict` | tasks that ran on two nodes, finished tasks that reappeared |
/// | `handover::drain` | a drain's start, interruptions and final summary |
/// | `handover::gossip`, `handover::link` | contact with seed nodes, rejected records and frames, gossip restarts |
///
/// A line at the level `error` needs an operator soon, because work has stalled or a guarantee is
/// at risk. `warn` needs attention, but not urgently. `info` describes deploys and failures, and
/// `debug` is for troubleshooting.
pub mod events {
    pub use crate::messaging::EventPosition;
    #[doc(hidden)]
    pub use crate::node::Happenings;
    pub use crate::node::{Events, NodeEvent, Subscribing, Subscription, Update};
    pub use crate::registry::{TaskEvent, Watch};
    #[doc(inline)]
    pub use crate::rules::{
        interface::{Cause, CutStep, Gone},
        reason::StartReason,
    };
}

/// The error of each operation. A task's own code returns [`Error`](crate::Error).
pub mod errors {
    pub use crate::checkpoint::directory::DirectoryError;
    pub use crate::key::SecretTooShort;
    pub use crate::messaging::InvalidPosition;
    pub use crate::node::{
        ChildError, ControlError, HandleError, LeaveError, LockError, MailError, NodeClosed,
        NodeError, OutputError, RegisterNameError, RunError, SignalError, StartError,
    };
    #[doc(inline)]
    pub use crate::rules::{
        ids::InvalidName, nodes::InvalidNodes, rates::InvalidRate, timing::InvalidTiming,
    };
    pub use crate::task::signals::InvalidSignal;
    pub use crate::task::{DecodeError, EncodeError, RegisterError};
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_programs_own_retry_hides_that_of_the_prelude() {
        mod plain {
            pub(super) use crate::prelude::*;
        }
        mod own {
            pub(super) use crate::prelude::*;
            pub(super) struct Retry(pub(super) Step<()>);
        }
        let _: crate::Retry = plain::Retry::default();
        assert_eq!(own::Retry(crate::Step::More).0, crate::Step::More);
    }
}
