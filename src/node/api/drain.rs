//! The life of a service: readiness, the drain and its trigger, and the goodbye.

use std::future::Future;
use std::time::Duration;

use futures_core::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::time::{Instant, timeout};

use crate::node::Node;
use crate::node::shared::FORWARDER;
use crate::node::shared::command::Command;
use crate::node::shared::drain::DrainReport;
use crate::node::shared::error::{LeaveError, NodeClosed};
use crate::node::shared::timings::DUPLICATE_SIGNAL_WINDOW;
use crate::registry::{Entry, TaskState};
use crate::signal::{Signal, Signals};

/// On a lone node, `Node::drain` first waits this long for the forwarders to end.
const FORWARDER_TIMEOUT: Duration = Duration::from_secs(1);

/// The event that starts a drain: any future, or the process's signals.
///
/// A future starts the drain when it completes. With [`crate::signal::term_or_int`], the first
/// signal starts the drain, the second interrupts running steps, and the third ends the drain at
/// once.
///
/// Process groups deliver signals twice, so duplicates are ignored. A duplicate is any signal
/// within 1 s of the first, or a repeat of the second signal within 1 s.
pub trait Trigger {
    /// Returns the stream of signals. The first item starts the drain.
    fn signals(self) -> BoxStream<'static, Option<Signal>>;
}

impl<F: Future + Send + 'static> Trigger for F {
    fn signals(self) -> BoxStream<'static, Option<Signal>> {
        stream::once(self.map(|_| None)).boxed()
    }
}

impl Trigger for Signals {
    fn signals(self) -> BoxStream<'static, Option<Signal>> {
        self.map(Some).boxed()
    }
}

/// # Serve and shut down
impl Node {
    /// Waits until [`Node::is_ready`] is true, which never happens with wrong seeds or a wrong key.
    /// Cancel-safe. It does not wait for a
    /// [`ready_check`](crate::NodeBuilder::ready_check), which may need your first tasks.
    ///
    /// Run this concurrently with [`Node::drain_on`], so that the process reacts to a stop signal
    /// that arrives during the wait.
    ///
    /// # Errors
    /// The node is closed or draining, and will never become ready. In a step of a task, a drain
    /// interrupts the step instead, which costs no attempt.
    pub async fn wait_ready(&self) -> Result<(), NodeClosed> {
        self.wait_for(1).await
    }

    /// Returns whether this node is ready for traffic.
    ///
    /// A ready node has joined its cluster and received its peers' records, or is deliberately
    /// alone. It is neither draining nor self-fenced. Use this method for a readiness probe, never
    /// for a liveness probe.
    ///
    /// A node is also unready while the tasks' runtime is blocked, and until its
    /// [`ready_check`](crate::NodeBuilder::ready_check) has passed.
    pub fn is_ready(&self) -> bool {
        self.local().shared_state.view().serves()
    }

    /// Waits for the trigger, then hands over all tasks within the drain budget. The node continues
    /// to serve lookups and gossip until you call [`Node::leave`].
    ///
    /// The trigger is any future, or [`signal::term_or_int()`](crate::signal::term_or_int). A
    /// second and a third signal shorten the drain; see [`Trigger`]. The command
    /// [`NodeOrder::Drain`](crate::nodes::NodeOrder::Drain) from any node also triggers the drain.
    ///
    /// Dropping the future before the trigger fires has no effect. If you drop it later, the drain
    /// continues and you receive no report.
    ///
    /// Tasks move a few at a time, and the others keep working and answering calls. A task starts
    /// another step only if its longest step so far took under 100 ms, or would end before half of
    /// the [budget](crate::NodeBuilder::drain_budget) has passed.
    ///
    /// The drain outlasts its budget while a [protected step](crate::Task::uninterrupted_for) runs.
    /// After the last such step, it has one more budget to hand that task over.
    ///
    /// A suspended peer can delay the drain until it is declared dead. If the process is killed
    /// while it drains, its remaining tasks resume elsewhere after the failure timeout.
    ///
    /// A caller of a task needs its own node, so let your HTTP server finish between this call and
    /// [`Node::leave`]. `handover_admin::run` does all of that.
    pub async fn drain_on(&self, trigger: impl Trigger) -> DrainReport {
        let mut signals = trigger.signals().fuse();
        let mut views = self.local().shared_state.views();
        // When the first signal came. A trigger that can fire no more is not one that has fired.
        let mut begun = tokio::select! {
            biased;
            Some(_) = signals.next() => Some(Instant::now()),
            _ = views.wait_for(|view| view.is_drain_commanded) => None,
        };
        let budget = self.local().drain_budget;
        let drained = async {
            let report = self.local().request(|reply| Command::Drain { budget, reply }).await;
            report.unwrap_or_else(|_| self.local().shared_state.report())
        };
        tokio::pin!(drained);
        // The second one, which is delivered twice as well.
        let mut hurried: Option<(Option<Signal>, Instant)> = None;
        loop {
            tokio::select! {
                biased;
                report = &mut drained => return report,
                Some(signal) = signals.next() => {
                    let command = match hurried {
                        Some((of, at)) if of == signal && at.elapsed() < DUPLICATE_SIGNAL_WINDOW => continue,
                        Some(_) => Command::Abort { signal },
                        None if begun.get_or_insert_with(Instant::now).elapsed() < DUPLICATE_SIGNAL_WINDOW => continue,
                        None => {
                            hurried = Some((signal, Instant::now()));
                            Command::Hurry { signal }
                        }
                    };
                    if self.local().send(command).await.is_err() {
                        return self.local().shared_state.report();
                    }
                }
            }
        }
    }

    /// Returns a future that completes when your server should stop accepting connections.
    ///
    /// The future completes [`NodeBuilder::accept_delay`](crate::NodeBuilder::accept_delay) (5 s by
    /// default) after a drain begins, or when the node closes. The delay gives load balancers time
    /// to stop sending traffic. The future does not keep the node alive.
    ///
    /// Use it as in `axum::serve(..).with_graceful_shutdown(node.stop_accepting())`.
    pub fn stop_accepting(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        let mut views = self.local().shared_state.views();
        let delay = self.local().accept_delay;
        async move {
            let ended = match views.wait_for(|view| view.draining || view.closed).await {
                Ok(view) => view.closed,
                Err(_) => true,
            };
            if !ended {
                // A node that closes meanwhile has nothing left to accept for.
                let closed = views.wait_for(|view| view.closed);
                let _ = timeout(delay, closed).await;
            }
        }
    }

    /// Drains this node as [`Node::drain`] does, notifies its peers, and closes the node.
    ///
    /// After the drain, the notification takes at most 1 s, and a busy disk can add up to 10 s. The
    /// node's address is free when the call returns. The process keeps running. A service that
    /// exits with [`DrainReport::code`] should log this method's error instead of returning it.
    ///
    /// # Errors
    /// [`LeaveError::Lost`] if work is lost, as when the last node of a cluster in memory leaves with
    /// unfinished tasks or actors. To discard them on purpose, call [`Node::close`] instead.
    ///
    /// After [`LeaveError::Unstoppable`], the node remains a member, because its peers would
    /// otherwise start tasks that still run here. After any other error the node is closed.
    pub async fn leave(&self) -> Result<(), LeaveError> {
        // One that is under way, or over, gives its report.
        self.drain().await;
        let goodbye = match self.local().request(|reply| Command::Leave { reply }).await {
            Ok(Err(running)) => return Err(LeaveError::Unstoppable(running)),
            Ok(Ok(goodbye)) => Ok(goodbye),
            Err(closed) => Err(closed),
        };
        self.local().running.join().await;
        // Only now is the report final.
        let DrainReport { abandoned: mut lost, cut_protected, .. } =
            self.local().shared_state.report();
        lost.extend(cut_protected);
        lost.sort_unstable();
        lost.dedup();
        if !lost.is_empty() {
            return Err(LeaveError::Lost(lost));
        }
        // Another call of this may have been the first.
        let goodbye =
            goodbye.or_else(|closed| self.local().shared_state.goodbye().ok_or(closed))?;
        if goodbye.acknowledged < goodbye.told {
            return Err(LeaveError::Unheard { heard: goodbye.acknowledged, told: goodbye.told });
        }
        Ok(())
    }

    /// Hands over all tasks now, within the drain budget. A second call waits for the same drain,
    /// or returns the report of the completed drain.
    ///
    /// After [`Node::leave`] the report is final, so take the exit code from it: a node that came
    /// late may have saved tasks that the first report lists as abandoned.
    pub async fn drain(&self) -> DrainReport {
        let _ = timeout(FORWARDER_TIMEOUT, self.await_forwarders()).await;
        self.drain_on(std::future::ready(())).await
    }

    /// A forwarder learns only after a run's end that its signals were read. Stopped before, it would count as lost work.
    async fn await_forwarders(&self) {
        let shared_state = &self.local().shared_state;
        for forwarder in shared_state.registry.in_gossip(FORWARDER) {
            let mut changes = shared_state.registry.changes_of(&forwarder.name);
            let is_awaited = || {
                let view = shared_state.view();
                let runs = |it: Entry| it.state == TaskState::Running;
                !view.draining
                    && !view.peers.iter().any(|peer| peer.takes_part())
                    && shared_state.registry.get(&forwarder.name).is_some_and(runs)
            };
            while is_awaited() && changes.next().await.is_ok() {}
        }
    }
}
