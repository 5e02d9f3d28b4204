//! Corrects the advice for a failed flow, which only its last state can justify.

use tokio::time::timeout;

use super::AnyTask;
use crate::inspect::why::child_in;
use crate::inspect::words::retry_command;
use crate::inspect::{TaskInfo, Trouble, Why};
use crate::node::backend::retry::is_flow;
use crate::node::shared::inquiry::ANSWER_TIMEOUT;
use crate::node::{HandleError, Node};
use crate::registry::{Entry, TaskState};
use crate::rules::ids::Name;
use crate::rules::undo::is_pending;
use crate::task::rewind::{Obstacle, ObstacleKind};

impl AnyTask {
    pub(super) async fn advise_on_retry(&self, info: &mut TaskInfo) {
        // Only these runs can be refused, and the state of another task may be huge.
        let is_flow = info.kind.as_ref().and_then(|kind| is_flow(self.node.local(), kind));
        let may_be_refused = is_flow.unwrap_or_else(|| info.why.text.contains("step \""))
            || child_in(&info.why.text).is_some();
        let Ok(task) = self.task() else { return };
        if info.state != TaskState::Failed || !may_be_refused {
            return;
        }
        let why = info.why.clone();
        info.why = match timeout(ANSWER_TIMEOUT, self.node.backend().check_retry(&task)).await {
            Ok(Err(HandleError::NothingToRetry { task, step, cause })) => {
                refused(why, &info.name, (&task, step), &cause)
            }
            Ok(Ok(Some(doubt))) => doubtful(why, &info.name, &doubt),
            _ => why,
        };
    }
}

impl Node {
    /// Refers to `why` for failed flows. An overview is asked for too often to read their states.
    pub(super) async fn refer_failed_flows(&self, troubles: &mut [Trouble]) {
        for Trouble { task, why, .. } in troubles {
            let has_failed = ["failed", "run_timed_out"].contains(&why.reason.as_str());
            let Some(name) = task.as_ref().filter(|_| has_failed) else { continue };
            let kind = match self.registry().get(name) {
                Some(Entry { name, run, .. }) => {
                    let read =
                        self.local().read(move |it| it.machine().kind_of(&name, run).cloned());
                    read.await.ok().flatten()
                }
                None => self.backend().row(name).await.map(|row| row.kind),
            };
            if kind.is_some_and(|kind| is_flow(self.local(), &kind) == Some(true)) {
                let advice = "see whether a retry can continue the flow, and from which step";
                *why = why.clone().advise(advice).with_command("why", name.as_str());
            }
        }
    }
}

fn refused(why: Why, name: &Name, (task, step): (&Name, Option<String>), cause: &str) -> Why {
    let then = if task == name { "" } else { "; then retry this task" };
    let (advice, command) = match step {
        Some(step) => (
            format!("fix the cause, and retry from the step {step:?}{then}"),
            Some(retry_command(task, &step)),
        ),
        None if is_pending(&why.text) => {
            ("undo the run's steps with `handover cancel`, or start a new run".to_owned(), None)
        }
        None => ("start a new run, or give up with `handover dismiss`".to_owned(), None),
    };
    let advice = match why.needs_you {
        true => format!("{advice}; a plain retry would run nothing, because {cause}"),
        false => {
            format!("nothing needs to be done; a plain retry would run nothing, because {cause}")
        }
    };
    Why { command, ..why }.advise(advice)
}

fn doubtful(why: Why, name: &Name, Obstacle { step, kind }: &Obstacle) -> Why {
    let plain = match kind {
        ObstacleKind::MissedDeadline => "if you send the signal first",
        ObstacleKind::EarlierError => "if a deploy has changed what the flow does after that step",
        _ => "if the flow handles the unknown outcome of that step",
    };
    let advice = format!("retry from the step {step:?}; a plain retry helps only {plain}");
    match why.needs_you {
        true => Why { command: Some(retry_command(name, step)), ..why }.advise(advice),
        false => why,
    }
}
