//! Pauses, rates and bulk commands. A few tasks call a provider at the same moments. The operator
//! pauses and resumes their kind, and in the end cancels them by filter.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use handover::controls::{Rate, Target};
use handover::inspect::{BulkCommand, TaskQuery};
use handover::{Cx, Enqueue, Node, Result, Step, Task};

use super::model::Model;
use super::{GOSSIP, PATIENCE, SECOND, Workload};
use crate::fabric::{Nanos, nanos};
use crate::store::LATE;
use crate::verdict::{Invariant, seconds};

const CALLERS: usize = 3;
const RATE: Rate = Rate::per_second(10);
/// The time between two calls of one task.
const ROUND: Nanos = 7 * SECOND;
/// The time between two of the operator's commands.
const PHASE: Nanos = 37 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command {
    Resume,
    Pause,
    Cancel,
}

#[derive(Debug, Default)]
pub(super) struct Provider {
    /// The commands that have not been acknowledged, each with its time.
    planned: VecDeque<(Nanos, Command)>,
    /// The last command and when it was acknowledged, unless a fault may have undone it.
    in_force: Option<(Nanos, Command)>,
    /// Since when a call has been possible.
    owed: Option<Nanos>,
    /// The times of the last two calls.
    calls: [Option<Nanos>; 2],
}

impl Provider {
    pub(super) fn plan(end: Nanos) -> Self {
        let times = (0..end.div_ceil(PHASE)).map(|phase| phase * PHASE);
        let commands = times.zip([Command::Resume, Command::Pause].into_iter().cycle());
        let last = [(end, Command::Resume), (end + GOSSIP, Command::Cancel)];
        Self { planned: commands.chain(last).collect(), ..Self::default() }
    }

    pub(super) fn is_due(&self, now: Nanos) -> bool {
        self.planned.front().is_some_and(|(at, _)| *at <= now)
    }
}

/// Its steps take a fraction of a second, so only the rule for `why` counts their slots.
pub(super) struct Caller(pub(super) Arc<Workload>);

impl Task for Caller {
    const KIND: &'static str = "caller";
    type Args = ();
    type State = ();
    type Output = ();

    async fn step(&self, cx: &mut Cx, (): &(), (): &mut ()) -> Result<Step<()>> {
        // A caller keeps its slot during a short wait for its turn.
        self.0.model().note_brief_work(SECOND / 2);
        cx.throttle("provider", RATE).await?;
        let mut model = self.0.model();
        model.calls_provider(cx.name());
        Ok(Step::Wait(Duration::from_nanos(ROUND - model.now() % ROUND)))
    }
}

/// Sends the operator's next command.
pub(super) async fn operate(workload: &Workload, node: &Node) {
    let (next, was_calm) = {
        let mut model = workload.model();
        model.provider.in_force = None;
        (model.provider.planned.front().copied(), model.is_calm_for(PATIENCE))
    };
    // A node in a partition would acknowledge a command that the other side then overrides.
    let Some((_, command)) = next.filter(|_| was_calm) else { return };
    let answer = send(node, command).await;
    tracing::debug!(target: "simulations::workload", ?command, ?answer, "operated the callers");
    let mut model = workload.model();
    if answer.is_ok() && model.is_calm_for(PATIENCE) {
        model.provider.planned.pop_front();
        model.provider.in_force = Some((model.now(), command));
    } else if answer.is_err() {
        // The outcome is unknown, so the command may still arrive, and undo the next one.
        let settled = model.now() + nanos(LATE) + SECOND;
        if let Some((at, _)) = model.provider.planned.get_mut(1) {
            *at = settled.max(*at);
        }
    }
}

async fn send(node: &Node, command: Command) -> anyhow::Result<()> {
    let kind = Target::kind(Caller::KIND)?;
    match command {
        Command::Pause => node.pause_all(kind, "").await?,
        Command::Resume => {
            for number in 0..CALLERS {
                node.enqueue::<Caller>(format!("caller-{number}"), (), Enqueue::default()).await?;
            }
            node.resume_all(kind).await?;
        }
        Command::Cancel => {
            let mut callers = TaskQuery::default();
            callers.prefix = "caller-".to_owned();
            let errors = node.bulk(BulkCommand::Cancel, &callers).await?.errors;
            anyhow::ensure!(errors.is_empty(), "{errors:?}");
        }
    }
    Ok(())
}

impl Model {
    fn calls_provider(&mut self, name: &str) {
        tracing::debug!(target: "simulations::workload", name, "calls the provider");
        let (now, excuse) = (self.now(), self.fault_excuse(GOSSIP));
        let Provider { in_force, calls: [before_last, last], .. } = self.provider;
        (self.provider.calls, self.provider.owed) = ([last, Some(now)], None);
        let forbidden =
            in_force.filter(|(at, command)| *command != Command::Resume && now > at + GOSSIP);
        self.findings.check_unless(excuse, Invariant::W8, name, forbidden.is_none(), || {
            format!("runs after the command {forbidden:?}")
        });
        // A call may be late by one interval. A store keeps the rate in a partition too.
        let excuse = excuse.filter(|_| !self.cluster.has_store || self.health.store_forgets);
        let is_paced = before_last.is_none_or(|at| now >= at + nanos(RATE.interval()));
        self.findings.check_unless(excuse, Invariant::W3, name, is_paced, || {
            "makes the third call within one interval of its rate".to_owned()
        });
    }

    /// Called once a second. `is_free` says that the cluster is calm, and no node is full.
    pub(super) fn check_callers(&mut self, is_free: bool) {
        let (now, is_lax, provider) = (self.now(), self.is_lax(), &mut self.provider);
        provider.in_force = provider.in_force.filter(|_| !is_lax);
        let is_owed = is_free && matches!(provider.in_force, Some((_, Command::Resume)));
        provider.owed = is_owed.then(|| provider.owed.unwrap_or(now));
        if let Some(since) = provider.owed {
            self.findings.check(Invariant::W2, "callers", now < since + ROUND + PATIENCE, || {
                format!("have been resumed, and have made no call since {}", seconds(since))
            });
        }
    }
}
