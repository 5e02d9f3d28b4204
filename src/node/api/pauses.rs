//! Pauses and rates for the whole cluster (Rule 34). `Operations::change_controls` records them.

use crate::error::one_line;
use crate::inspect::Happened;
use crate::node::Node;
use crate::node::shared::error::ControlError;
use crate::rules::controls::{ControlChange, Controls, Target};
use crate::rules::ids::Name;
use crate::rules::limits;
use crate::rules::rates::Rate;

/// # Operators: pauses and rates
impl Node {
    /// Pauses all present and future tasks of a kind or a key, in the whole cluster.
    ///
    /// Queued tasks stay in the queue. Tasks that have started finish their step, give up their
    /// slot, and begin no further step. A step that starts or awaits a child, or waits for a message,
    /// a signal or a rate, is held in that call. `run` and `enqueue` still accept tasks. The pause of a key
    /// reaches only the children that were [given that key](crate::Cx::limited). Operators see the `reason`, which is
    /// truncated to [`Controls::MAX_REASON`] bytes.
    ///
    /// Every reachable node obeys within about a second. The pause lasts through deploys, and with
    /// a store or data directories through a restart of all nodes. If you drop the future, the
    /// pause may still apply.
    ///
    /// The module [`controls`](crate::controls) says what a pause does to each call and timeout.
    ///
    /// # Errors
    /// See [`ControlError`].
    ///
    /// ```
    /// # async fn example(node: handover::Node) -> handover::Result<()> {
    /// use handover::controls::Target;
    ///
    /// node.pause_all(Target::kind("import")?, "the supplier is down").await?;
    /// node.resume_all(Target::kind("import")?).await?;
    /// # Ok(()) }
    /// ```
    pub async fn pause_all(&self, target: Target, reason: &str) -> Result<(), ControlError> {
        if let Target::Kind(kind) = &target
            && kind.is_internal()
        {
            return Err(ControlError::InternalKind(kind.clone()));
        }
        let reason = limits::clipped(one_line(reason.trim()), Controls::MAX_REASON);
        self.control(format!("pause {target}"), ControlChange::Pause(target, reason)).await
    }

    /// Ends the pause from [`Node::pause_all`], if there is one. Tasks that were paused one by one
    /// stay paused.
    ///
    /// # Errors
    /// The store did not answer, or the node is closed.
    pub async fn resume_all(&self, target: Target) -> Result<(), ControlError> {
        self.control(format!("resume {target}"), ControlChange::Resume(target)).await
    }

    /// Sets or removes the rate of a key in the whole cluster. The rate lasts as long as a
    /// [pause](Node::pause_all) does.
    ///
    /// Tasks that were enqueued with the [key](crate::Enqueue::key) start at this rate. The rate
    /// also replaces the rate that code passes to [`Cx::throttle`](crate::Cx::throttle) for the key.
    /// Starts and calls are counted separately.
    ///
    /// The retry of a failed task is a new start, and so are the undos of a cancelled flow. A
    /// repeated step is not, so use `throttle` to protect a provider. Without a store, a move of
    /// the queue can allow one extra start for each key.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn set_rate(
        &self,
        key: impl AsRef<str>,
        rate: Option<Rate>,
    ) -> Result<(), ControlError> {
        let key = Name::new(key)?;
        let command = match rate {
            Some(rate) => format!("set the rate of {key} to {rate}"),
            None => format!("remove the rate of {key}"),
        };
        self.control(command, ControlChange::SetRate(key, rate)).await
    }

    /// Returns the pauses and rates that this node obeys. Reads from memory.
    pub fn controls(&self) -> Controls {
        Controls::clone(&self.local().shared_state.controls.get())
    }

    async fn control(&self, command: String, change: ControlChange) -> Result<(), ControlError> {
        self.local().ensure_open()?;
        if !self.local().shared_state.controls.get().has_capacity_for(&change) {
            return Err(ControlError::TooMany);
        }
        let apply = || {
            let change = change.clone();
            self.backend().call(None, move |it| it.change_controls(change))
        };
        self.local().with_majority(None, apply).await?;
        // The change stands, even if this node has closed since.
        let _ = self.local().record(None, Happened::Ordered { order: command, node: None }).await;
        Ok(())
    }
}
