//! Tasks, as people and tools see them.

use serde::{Deserialize, Deserializer, Serialize};

use super::Timeline;
use crate::error::one_line;
use crate::registry::TaskState;
use crate::rules::branch::{Progress, Trail};
use crate::rules::ids::{Kind, Name, NodeId, RunId};
use crate::rules::timeline::CallKind;
use crate::rules::{forward_compat, limits};
use crate::task::{Account, Held};

/// A description of one task, combined from gossip and from the owner's answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskInfo {
    /// The task's name.
    pub name: Name,
    /// The task's kind, or `None` until gossip has delivered it.
    pub kind: Option<Kind>,
    /// The task's state.
    #[serde(deserialize_with = "forward_compat::known")]
    pub state: TaskState,
    /// The node that holds the task, or that held it last. It is `-` if no such node is known, as
    /// for a queued task.
    pub node: NodeId,
    /// Identifies this run among the runs with the same name.
    pub run: RunId,
    /// When the run was requested.
    pub started_unix_ms: Option<u64>,
    /// The parent that started this task with [`Cx::child`](crate::Cx::child), if any.
    pub parent: Option<Name>,
    /// The task's present activity, or its reason for waiting.
    pub why: Why,
    /// The details from the task's owner, or `None` if the owner did not answer.
    pub activity: Option<Activity>,
    /// Why the owner did not answer. If this field is set, the other fields hold the last values
    /// from gossip.
    #[serde(default, deserialize_with = "unanswered")]
    pub unanswered: Option<Unanswered>,
    /// Whether a task in the state `running` or `waiting` is asleep or held.
    #[serde(
        default,
        deserialize_with = "forward_compat::known",
        skip_serializing_if = "Rest::is_awake"
    )]
    pub rest: Rest,
    /// When the run ended, if it has and the time is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_unix_ms: Option<u64>,
    /// The [key](crate::Enqueue::key) with which the task was enqueued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Name>,
    /// The W3C `traceparent` of the span that requested the run. See [`trace`](crate::trace).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// The [prefix](TaskQuery::prefix) that lists the task's attached children, if it is known to
    /// have any. A listing can miss the children of a task that has just moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub children_prefix: Option<String>,
    /// What a [flow](crate::flow) has done, also after its end. Listings may omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Box<Timeline>>,
    /// The number of signals that the run has not read, also after its end. Only
    /// [`AnyTask::info`](crate::tasks::AnyTask::info) counts them; listings have 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub unread_signals: usize,
}

/// Whether a task has work that it may do now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Rest {
    /// The task's state says all there is to say.
    #[default]
    Awake,
    /// The task waits for a time, a retry, a signal, a message, input, a child or a rate, and needs
    /// no slot.
    Sleeping,
    /// The task has started, and waits because its kind or key is [paused](crate::Node::pause_all).
    /// Without a store, a retried or cancelled task that waits for its key's limit or rate is held
    /// too.
    Held,
}

impl forward_compat::Public for Rest {
    const UNKNOWN: &'static str = "awake";
}

impl Rest {
    pub(crate) fn of(account: &Account) -> Self {
        match account.held {
            Some(Held::Paused(_) | Held::Limit) => Self::Held,
            _ if account.next.is_some() || account.is_idle() => Self::Sleeping,
            _ => Self::Awake,
        }
    }

    const fn is_awake(&self) -> bool {
        matches!(self, Self::Awake)
    }
}

const fn is_zero(number: &usize) -> bool {
    *number == 0
}

fn unanswered<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Unanswered>, D::Error> {
    Ok(Option::<forward_compat::OrFallback<Unanswered>>::deserialize(from)?.map(|known| known.0))
}

/// Details about a task that only its owner knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Activity {
    /// How long the task has been in its current state on its owner.
    pub since_ms: Option<u64>,
    /// The last progress that the task reported.
    pub progress: Option<Progress>,
    /// The time since the progress last changed.
    pub progress_age_ms: Option<u64>,
    /// The number of the current or next step, counted from 1.
    pub step: Option<u64>,
    /// How long the current step has been running, or `None` between steps.
    pub step_ms: Option<u64>,
    /// The duration of the task's longer recent steps. Each step is measured from its last wait for
    /// a message or a child. `None` until a step has finished on the current owner.
    pub usual_step_ms: Option<u64>,
    /// How many attempts in a row have failed.
    pub attempts: u32,
    /// The number of consecutive failed attempts after which the run fails.
    pub max_attempts: Option<u32>,
    /// How long the task's attempts have been failing.
    pub failing_ms: Option<u64>,
    /// The error of the last failed attempt on the current owner, truncated to 512 bytes. The error
    /// stays after a later attempt succeeds.
    pub last_error: Option<String>,
    /// The time until the next attempt, or until the next step after
    /// [`Step::Wait`](crate::Step::Wait).
    pub next_try_ms: Option<u64>,
    /// The event that the task waits for, such as "a message".
    pub waits_for: Option<String>,
    /// The task whose answer the current step waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub asked: Option<Name>,
    /// The last 32 steps of a [flow](crate::flow), the oldest first. Listings may omit them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "limits::list::<_, _, { Trail::MAX }>")]
    pub steps: Vec<FlowStep>,
}

/// One step, sleep or other call of a [flow](crate::flow).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FlowStep {
    /// The step's name, after those of its loops, as in `pages#3/copy`.
    pub name: String,
    /// When the flow reached the step.
    pub began_unix_ms: u64,
    /// The time until the step ended, including its retries, or `None` if it has not ended.
    pub took_ms: Option<u64>,
    /// The number of attempts. `retry` starts the count again.
    pub attempts: u32,
    /// Whether the step ended with an error. A deadline that the flow allows for with `or_none` is
    /// no error.
    pub failed: bool,
}

impl FlowStep {
    pub(crate) fn list(trail: Option<&Trail>) -> Vec<Self> {
        let steps = trail.iter().flat_map(|trail| &trail.0);
        let steps = steps.filter(|step| step.kind != CallKind::Error).map(|step| Self {
            name: step.name.clone(),
            began_unix_ms: step.began_ms,
            took_ms: step.took_ms,
            attempts: step.retries.saturating_add(1),
            failed: step.has_failed,
        });
        steps.collect()
    }
}

impl TaskInfo {
    /// Adds the unread signals, and mentions them if the run has ended or waits for other signals.
    pub(crate) fn add_unread_signals(&mut self, unread: usize, is_full: bool) {
        self.unread_signals = unread;
        let signals = super::words::count(unread, "signal", "signals");
        let waits = self.why.reason == "waits_for_signal";
        if waits && is_full {
            self.why = super::why::inbox_full(&self.why.text);
        } else if unread > 0 && (waits || self.state.is_ended()) {
            self.why.text += &format!("; it has not read {signals}");
        }
    }

    /// Adds a flow's steps, after this many failed attempts of the current step.
    pub(crate) fn add_steps(&mut self, trail: &Trail, failed_attempts: u32) {
        let steps = &mut self.activity.get_or_insert_default().steps;
        *steps = FlowStep::list(Some(trail));
        if let Some(current) = steps.iter_mut().rfind(|step| step.took_ms.is_none()) {
            current.attempts = current.attempts.max(failed_attempts);
            let name = one_line(format!("step \"{}\"", current.name));
            if !self.why.text.contains(&name) {
                self.why.text += &format!("; the flow is at {name}");
            }
        }
    }
}

/// An explanation of the state of a task, a name or a node, with advice for the operator.
///
/// The codes below appear as `reason` in the admin API, and in `handover why` and `handover status`
/// with `--json`. Scripts can match on them.
///
/// # Tasks that need nothing
///
/// | reason | meaning |
/// |---|---|
/// | `running` | A step is running or about to run. |
/// | `sleeping` | The task sleeps after `Step::Wait`. |
/// | `retry_after` | The step returned `Error::retry_after`, and repeats after that delay. |
/// | `waits_for_message` | The step listens for a message, or for [input](crate::Cx::idle), and may be doing other work too. Such a step is never reported as hung. |
/// | `undeclared` | The task is parked with its state, because no live node [declares](crate::NodeBuilder::declare) it any more. |
/// | `waits_for_signal` | The task waits for a signal. |
/// | `waits_for_answer` | The step has called another task. Run `handover why` for that task. |
/// | `waits_for_child` | The step waits for a child. Run `handover why CHILD`. |
/// | `waits_for_slot` | The task is ready to continue, but running steps hold all slots of its node or kind. |
/// | `waits_for_room` | The task or its child cannot start until a node has capacity. Raise `max_running`, or add a node. |
/// | `waits_for_time`, `waits_for_limit` | The enqueued task waits for its start time, or for its concurrency limit. A retried child waits for the bound of its fan-out. |
/// | `waits_for_rate` | The task waits under the rate of a key, to start or in `Cx::throttle`. |
/// | `waits_for_turn` | The enqueued task may start, after the tasks ahead of it. |
/// | `all_paused` | The task's kind or key is paused, until `handover resume-kind` or `resume-key`. |
/// | `in_store` | The store has assigned the task to a node, and gossip has not reported it, or this node has no link to that node. If that node is gone, the task resumes once the node is declared dead. |
/// | `waits_for_store` | The task waits for the store to confirm its owner, or to save its result or a `checkpoint_now`. Or the store has been unreachable for `store_grace`. |
/// | `stands_by` | The store assigned the task to an unreachable node, so this node's copy waits. Check the network. |
/// | `unheard` | The task waits until peers acknowledge its node's heartbeats. Check the network. |
/// | `brake` | Takeovers are delayed, because many nodes became unreachable at once. Check the network. |
/// | `overloaded` | The next step waits, because its node is overloaded, or its drain is short of time. |
/// | `unanswered` | The task was last seen running, but its node did not answer. Ask that node directly. |
/// | `runtime_blocked` | Other code blocks all threads of the task's node. Restart that process. |
/// | `pausing`, `resuming`, `cancelling` | The command is pending until the current step ends, or is interrupted at the time that the text gives. A flow is also `cancelling` while it undoes its work. |
/// | `paused` | The task is paused until `handover resume`. |
/// | `moving` | The task is moving to another node. |
/// | `conflict` | The task is stopping, because another copy of it was found. |
/// | `starting` | The task's node is fetching the checkpoint, or waiting for replies from peers. |
/// | `stored` | A restarted node found the task on its disk, and is asking peers for newer checkpoints. |
/// | `released`, `stopped` | The task has stopped. Any node may resume a `released` task. A `stopped` task is about to move or end. |
/// | `finished`, `cancelled`, `superseded` | The run has ended. |
/// | `dismissed` | The run has failed, and an operator has given up on it. It can still be retried. |
///
/// # Tasks that need an operator
///
/// `handover status` flags these tasks at once, unless a delay is stated, and
/// `handover tasks --failing` lists them. For `failing`, `step_timed_out` and `child_failed`, the
/// delay is 60 s of failures or 10 attempts. A failed run is flagged from its failure until you
/// retry, replace or dismiss it, or its kind's own retention ends.
///
/// | reason | meaning | what to do |
/// |---|---|---|
/// | `failing` | The step returns errors or panics, and is being retried. | Fix the cause. Meanwhile, pause the task to save its attempts. |
/// | `step_timed_out` | The step keeps exceeding `Task::timeout`. | Find what the step waits for, or raise the timeout. |
/// | `failed` | The run had a fatal error, or ran out of attempts. | Fix the cause, then run `handover retry`, for some flows with `--from`. To give up, run `handover dismiss`. |
/// | `run_timed_out` | The run exceeded `Task::run_timeout`. | `handover retry` resumes the run, and restarts its time limit. |
/// | `child_failed` | A child failed or was cancelled. | Retry the parent if that has failed, and otherwise its failed children. The overview shows only the highest such task of a family. If the child was cancelled or has expired, cancel and restart the parent. |
/// | `call_cycle` | Tasks wait for each other's answers. The log and `why` name them; listings show `step_hangs`. | Let one of them send without waiting. |
/// | `work_failing` | An actor's alarm, start or message keeps failing. It is flagged after five attempts. | Fix the cause, or set a message aside with `dismiss`. The actor answers meanwhile. |
/// | `dead_letters` | An actor keeps messages that their receivers have refused for good. | Retry the actor, or drop them. |
/// | `alarm_failed` | An actor's alarm has no attempt left. The actor still answers. | Retry the actor. |
/// | `step_hangs` | A step has taken ten times its usual duration, and at least 10 s. For a task's first step on a node, the threshold is `drain_budget`. | Find what the step waits for. To repeat the step, pause and resume the task. For an undo, `handover resume` drops it after `stop_grace`, and repeats it with the same key. |
/// | `blocking` | The task has run for seconds without an `await`. | Kill the process, and move the work into `Cx::blocking`. |
/// | `unstoppable` | The task's code did not return after a stop request or a timeout. | Kill the process, and make `Cx::blocking` closures check `Cx::stopping`. |
/// | `unreplicated` | No replica has acknowledged the task's checkpoints for 12 s, or a `checkpoint_now` has delayed its step by 10 s. | Keep its node running. Check the other nodes' connections and disks. |
/// | `takeover` | The task has had no live owner for 30 s. | Check `handover status`. |
/// | `alone` | The task's owner is unreachable, and the node that you asked is itself isolated. | Fix the network, or ask another node. |
/// | `fenced` | The node that you asked reaches too few peers to run the task. | Restore nodes, or fix the network. |
/// | `no_votes` | In the mode `quorum`, no majority of the voters has approved the task's owner. | Bring the voters back, and give all nodes the same `voters`. |
/// | `full` | Every node that could run the task is at capacity. | Raise `max_running`, or add a node. |
/// | `no_matching_node`, `no_kind` | No node has the label or id that the task requires, or registers its kind. | Start such a node, or finish removing the kind or the queue (`docs/operations/changing.md`). |
/// | `none_up` | Every node that could run the task is cordoned, starting, stopping or partitioned. | Uncordon or add a node. |
/// | `other_mode` | The task waits in the store, but the nodes run its kind in another mode than `external`. | Change the kind's mode, or cancel the task. |
/// | `too_many_names` | The nodes already track `max_names` unfinished tasks. | Raise `max_names` on every node. |
/// | `more_kinds` | Further tasks have failed or have no node, and the overview had no room or time for an example. | Run `handover tasks --failing`. |
/// | `no_reader`, `unreadable` | No node supports the task's state version, or decoding its state or arguments failed. | Roll back, or deploy a compatible build. For a flow, mark the changed step (`docs/guides/changing-state.md`). |
/// | `inbox_full` | The task waits for a signal, and signals that it does not read have filled its inbox. | Stop sending them, or deploy a build that reads them. |
/// | `unreadable_signal` | The value of the awaited signal does not fit its type. | Send a correct value under a new key. |
/// | `waits_for_node` | After a full stop, the task or node waits for a node that may have newer states. | Start that node with its data directory. If that is lost, run `handover stop-waiting`. |
/// | `state_lost` | No reachable node has the task's newest checkpoint. | Bring such a node back. Or `handover resume` continues from an older checkpoint, or from the beginning. |
/// | `parked` | The task cannot run, for example because its state is too large. | Fix the cause that `handover why` prints, then run `handover resume`. |
/// | `undo_failed` | An undo keeps failing, or has given up. The run is still cancelling. | Fix the cause, then run `handover resume`. A retry, a restart of its node, or with Postgres another cancel also tries the undo again. Or give up with `handover cancel --without-undo`. |
/// | `in_isolated_retry` | The task is a suspected poison task, and suspects are retried one at a time. It is flagged after a minute, or at once if only one node remains. | Add a node, or resume the task. If it is not parked, pause it first. |
/// | `quarantined` | The task repeatedly crashed its process, so no node runs it. | Deploy a fix, or cancel the task. |
///
/// # Names, locks and groups
///
/// `handover status` flags none of these.
///
/// | reason | meaning |
/// |---|---|
/// | `name_held`, `lock_held` | A node holds the name or the lock. |
/// | `lock_free` | Callers wait for a lock that no node holds. If that lasts, check whether their nodes reach their peers. |
/// | `group` | The group has members. |
/// | `holder_unreachable` | The node that you asked has no link to a holder, and shows the last known state. |
///
/// # Problems of nodes and of the cluster
///
/// `handover status` flags all of these.
///
/// | reason | meaning | what to do |
/// |---|---|---|
/// | `runtime_blocked` | Code blocks all threads of the node's runtime. | Restart the process, and move the work into `Cx::blocking`. |
/// | `runtime_lost`, `gossip_ended` | The node's Tokio runtime for tasks has shut down, or the node has stopped gossiping. | Restart the process. |
/// | `overloaded` | The node handles its own events late, and may delay steps and starts. | Check its CPU limit and the load of its machine, or lower `max_running`. |
/// | `other_voters` | This node's `voters` setting differs from that of a voting node. | Give all nodes the same `voters`. |
/// | `same_id` | Two live processes share a node id. | Give each node a unique `node_id`. |
/// | `too_many_names` | The node tracks too many unfinished tasks (`max_names`), so it cannot start new ones. | Raise `max_names`. |
/// | `cluster_not_met` | The node has met neither a running node nor a majority of its seeds, or reaches a seed only over TCP, so it starts nothing. | Fix what it names. If no other node is running, run `handover stop-waiting`. |
/// | `no_majority` | The node hears no majority of the members, so it starts no new run and confirms nothing. | Fix the network. If the other nodes are gone for good, run `handover stop-waiting`. |
/// | `outdated_peer` | A peer runs a release before 0.5.0. A starting node stays unready, and a running node continues. | Upgrade that peer to 0.5.0, or stop it. |
/// | `unreachable_address` | Other nodes do not reach the node at the address that it advertises. A starting node stays unready. | Fix `listen` or `advertise`, on the peer that it names too. |
/// | `check_not_passed` | The service's own `ready_check` has not passed. It needs you after 30 s. | Fix the check's error, or undo the rollout. |
/// | `joining` | A starting node is still waiting for known peers to answer. This is flagged after twice the sum of `solo_after` and `boot_wait` (30 s by default). | Start those peers, or fix the network. |
/// | `fenced` | The node stopped its tasks, because it reaches too few peers. | Restore nodes, or fix the network. |
/// | `cut_off` | No peer acknowledges the node's heartbeats. | Check its network, and ask another node. |
/// | `silent` | Peers receive no heartbeats from the node, because of a partition, a lost host or a frozen process. The problem clears when the node returns, or becomes `lost_peers` when its peers drop it from their member lists. | Fix its network, or restart its process. |
/// | `stranger` | The node cannot read gossip from a sender with a different cluster key, cluster name or format. The problem clears 25 s after the last such report. | Give all nodes the same key and cluster name. |
/// | `no_seed` | No seed has answered, and the node has found no peer. | Check the seeds, key and cluster name. |
/// | `unlinked` | The node reaches a peer over UDP but not TCP. | Open the TCP port, or correct `advertise`. |
/// | `udp_blocked` | The node reaches a peer over TCP, but receives no datagram from it. | Open the UDP port. |
/// | `one_direction` | A peer's datagrams arrive, but it receives none of this node's. | Open the path to that peer. |
/// | `indirect` | A peer's heartbeats arrive only through other nodes. | Open the path between the two nodes. |
/// | `small_packets_only`, `large_packets_lost` | The network to a peer loses large packets. The link works with smaller ones, or stays down. | Lower the MTU of the nodes' interfaces. |
/// | `lost_peers` | Nodes that were `silent` have been dropped from the member list, and may still run behind a partition. The problem is shown for `Timing::address_book`. | Fix the network. If a node is gone for good, run `handover stop-waiting` with its id. |
/// | `disk` | A write to the data directory failed. The problem clears once all tasks are saved and no write has failed for 25 s. | Free space, or replace the disk. |
/// | `unreplicated` | No peer has acknowledged some tasks' checkpoints for `silence_floor` plus 2 s, or longer with large states or an overload. | Keep the node running. Check the other nodes' connections and disks. |
/// | `damage` | The node found corruption in its data directory. The problem is shown for an hour. | Check the disk. |
/// | `too_many_failures` | Failed runs fill most of their share of `max_ended_bytes`, or the node has evicted one in the last 24 h. An evicted run cannot be retried. | Retry or dismiss the failed runs, or raise `max_ended_bytes`. |
/// | `store_away` | The store is unavailable. | Restore the database. |
/// | `locks_not_shared` | The node takes locks, and shares only the store with other live nodes, which can hold the same locks. | Link the nodes, or use a task or a limit of 1. |
/// | `actors_not_linked` | The node runs actors, and shares only the store with other live nodes that run them. Messages between the two sides fail or wait. | Link the nodes. |
/// | `directory_missing` | The node stopped last, and has returned without its data directory. | Restart it on that directory. If that is lost, run `handover stop-waiting`. |
/// | `state_not_merged` | After a full stop, the node returned too late for some of its states. The problem is shown for an hour. | Repeat the starts, commands and signals that only that node accepted. |
/// | `store_missing` | The node has no store, but its cluster has used one. | Restore the setting, or confirm the change with `NodeBuilder::without_store`. |
/// | `import_stalled` | The import into the store has made no progress for 10 minutes, or has kept calls waiting for 30 s. | Look at the node or task that it names. |
/// | `started_without_store` | These tasks were started while the store was missing, and have rows now. Shown for an hour. | Check their effects for repeats. |
/// | `displaced_by_store` | The same, but the store had other runs of these names, which continue instead. | Check their effects for repeats. |
/// | `uncounted` | The store did not count its tasks in time, so the overview may miss failed tasks. | Ask again, and check the database's load. |
/// | `cluster_full` | Every available node is at capacity. | Raise `max_running`, or add a node. |
/// | `all_cordoned` | Every remaining node is cordoned, so none accepts tasks. | Run `handover uncordon`. |
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Why {
    /// A machine-readable code, such as `failing`. [`Why`] lists the codes.
    /// Later releases may add more.
    pub reason: String,
    /// One sentence without its subject, such as "is paused, and keeps its state".
    pub text: String,
    /// Advice for the operator, if there is any.
    pub advice: Option<String>,
    /// A `handover` command line that follows the advice, quoted for a POSIX shell.
    pub command: Option<String>,
    /// Whether an operator should act.
    pub needs_you: bool,
}

/// Why a node has not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Unanswered {
    /// The node was not asked, because it has died, left or stopped sending heartbeats.
    Gone,
    /// The node was not asked, because there is no TCP connection to it.
    NoLink,
    /// The node did not answer within one second.
    TimedOut,
    /// The task left the node before the node answered.
    Moved,
}

impl forward_compat::Public for Unanswered {
    const UNKNOWN: &'static str = "timed_out";
}

impl Unanswered {
    /// Returns a phrase that follows the node's name, such as "did not answer in time".
    pub const fn text(self) -> &'static str {
        match self {
            Self::Gone => "is down or unreachable",
            Self::NoLink => "has no link to this node",
            Self::TimedOut => "did not answer in time",
            Self::Moved => "has just handed the task over",
        }
    }
}

/// Selects the tasks to list. A task must match every filter that is set.
///
/// ```
/// let mut query = handover::inspect::TaskQuery::default();
/// (query.prefix, query.failing) = ("import/".into(), true);
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TaskQuery {
    /// Only tasks whose names begin with this prefix.
    pub prefix: String,
    /// Only tasks of this kind.
    pub kind: Option<Kind>,
    /// Only tasks in this state.
    pub state: Option<TaskState>,
    /// Only tasks that this node holds.
    pub node: Option<NodeId>,
    /// Only tasks that need an operator, or whose last attempt failed, except dismissed ones.
    pub failing: bool,
    /// Only tasks that are awake, sleeping or held.
    pub rest: Option<Rest>,
    /// Only tasks that were enqueued with this key.
    pub key: Option<Name>,
    /// Only tasks whose time is this or later. A task's time is its end, or else the time at which
    /// it was requested.
    pub since_unix_ms: Option<u64>,
    /// Only tasks whose time is before this.
    pub until_unix_ms: Option<u64>,
    /// Leaves out attached children, unless the prefix is their parent's
    /// [`TaskInfo::children_prefix`].
    pub folded: bool,
    /// The sort key. Ties are sorted by name.
    pub sort: Sort,
    /// Reverses the order.
    pub descending: bool,
    /// The number of matching tasks to skip.
    pub offset: usize,
    /// The maximum number of tasks to list. The default is 100, and the limit is
    /// [`TaskQuery::MAX_LIMIT`].
    pub limit: usize,
}

impl TaskQuery {
    /// The maximum number of tasks in one page.
    pub const MAX_LIMIT: usize = 1000;
}

impl Default for TaskQuery {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            kind: None,
            state: None,
            node: None,
            failing: false,
            rest: None,
            key: None,
            since_unix_ms: None,
            until_unix_ms: None,
            folded: false,
            sort: Sort::Name,
            descending: false,
            offset: 0,
            limit: 100,
        }
    }
}

/// The sort key of a task listing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sort {
    /// By name.
    #[default]
    Name,
    /// By kind.
    Kind,
    /// By state.
    State,
    /// By node.
    Node,
    /// By the start of the run, the oldest first.
    Started,
    /// By the task's [time](TaskQuery::since_unix_ms), the oldest first.
    Time,
}

/// One page of a listing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskPage {
    /// The node that answered. The listing is that node's view of the cluster.
    pub seen_by: NodeId,
    /// The number of tasks that match the filters.
    pub total: usize,
    /// The number of matching tasks before this page.
    pub offset: usize,
    /// The tasks of this page.
    pub tasks: Vec<TaskInfo>,
    /// The nodes that could not be asked, if [`TaskQuery::failing`] is set. Tasks whose attempts
    /// fail on those nodes are missing from the listing.
    pub not_asked: Vec<NodeId>,
    /// Why the store or the queue did not answer. Its waiting and ended tasks are then missing from
    /// the listing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog_error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claimed_number_of_steps_is_refused_before_memory_is_reserved() {
        // The header of an array of 2^32 - 1 items.
        let decoded = crate::msgpack::decode::<Activity>(b"\x81\xa5steps\xdd\xff\xff\xff\xff");
        assert!(decoded.is_err_and(|error| error.to_string().contains(limits::ERROR_PREFIX)));
    }
}
