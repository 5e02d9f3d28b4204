//! Orders to tasks, and the cordon.

use handover::inspect::TaskInfo;
use handover::nodes::NodeId;
use handover::tasks::{Name, TaskState};
use serde::de::IgnoredAny;
use serde_json::json;

use super::{task, tasks};
use crate::failure::{Code, Failure, Outcome};
use crate::out::{Out, complain};
use crate::page::{plain, prompt};
use crate::remote::Remote;
use crate::text::{command, counted};

/// Gives the order to each task. In JSON each has a line: its name with `task`, or with `error` and `message`.
pub(super) fn give(
    remote: &Remote,
    out: &mut Out,
    order: &str,
    names: &[Name],
    parameter: Option<(&'static str, String)>,
) -> Code {
    let mut first = None;
    // A fault of the token or of all addresses would only be met again, and waited for again.
    let mut hopeless: Option<Code> = None;
    for (at, name) in names.iter().enumerate() {
        if hopeless.is_some() && !out.json {
            out.note(&format!(
                "The command was not sent for {}.",
                counted(names.len() - at, "further task")
            ));
            break;
        }
        let mut query = vec![("name", name.to_string())];
        query.extend(parameter.clone());
        let answer = match hopeless {
            Some(code) => Err(Failure::new(
                code,
                "not_sent",
                "the command was not sent, because of the previous error",
            )),
            None => remote.order::<TaskInfo>(&format!("task/{order}"), &query),
        };
        match answer {
            Ok(task) => out.either(&json!({ "name": name, "task": task }), |page| {
                page.text(plain(told(order, &task.value)));
            }),
            Err(failure) => {
                // Looking for similar names costs requests, and a script may give thousands.
                let failure = if first.is_none() {
                    task::with_similar(remote, name, with_pending_move(remote, name, failure))
                } else {
                    failure
                };
                let Failure { code, error, message } = failure;
                first.get_or_insert(code);
                hopeless = matches!(code, Code::Unreachable | Code::Forbidden).then_some(code);
                match out.json {
                    true => out.value(&json!({ "name": name, "error": error, "message": message })),
                    false => complain(&format!("{order} {name}: {message}")),
                }
            }
        }
    }
    first.unwrap_or(Code::Done)
}

/// Says what a move that has timed out waits for, such as a protected step.
fn with_pending_move(remote: &Remote, name: &Name, failure: Failure) -> Failure {
    let task = (failure.error == "timed_out").then(|| task::find(remote, name).ok()).flatten();
    match task.map(|it| it.value.why).filter(|why| why.reason == "moving") {
        Some(why) => {
            Failure { message: format!("the task has not moved yet: it {}", why.text), ..failure }
        }
        None => failure,
    }
}

/// The cluster has taken the order; the task may not have obeyed yet.
fn told(order: &str, task: &TaskInfo) -> String {
    let TaskInfo { name, node, state, .. } = task;
    match (order, state) {
        // Only the store has answered, and the node may be gone.
        ("pause", TaskState::Paused) if task.run.number == 0 => format!("{name} is paused"),
        ("pause", TaskState::Paused) => format!("{name} is paused on {node}"),
        ("dismiss", _) if task.why.reason == "dismissed" => {
            format!("{name} is dismissed, and can still be retried")
        }
        ("dismiss", TaskState::Running | TaskState::Waiting) => {
            format!("{name} has set each receiver's failing message aside as a dead letter")
        }
        ("drop-dead-letters", _) => {
            format!("{name} has dropped its dead letters, and any failed alarm")
        }
        ("cancel-without-undo", _) => format!("{name} runs no further undo; it {}", task.why.text),
        ("cancel", TaskState::Cancelled) => format!("{name} is cancelled"),
        ("cancel", _) if task.why.reason == "stopped" => {
            format!("{name} is cancelled, and has stopped")
        }
        ("resume", _) if task.why.needs_you => {
            format!("{name} was asked to resume, but it {}", task.why.text)
        }
        ("resume", _) if ["paused", "pausing"].contains(&task.why.reason.as_str()) => {
            format!("{name} was asked to resume, and continues in a moment")
        }
        ("move", state) => format!("{name} is on {node}, {}", state.as_str()),
        _ => format!("{name} was asked to {order}; now it {}", task.why.text),
    }
}

pub(super) fn resume_parked(remote: &Remote, out: &mut Out) -> Outcome {
    let mut names = Vec::new();
    for state in [TaskState::Parked, TaskState::Quarantined] {
        let list = tasks::list(remote, &[("state", state.as_str().into())], 0, usize::MAX)?;
        // A deploy has stopped these on purpose.
        let wanted = list.value.tasks.into_iter().filter(|task| task.why.reason != "undeclared");
        names.extend(wanted.map(|task| task.name));
    }
    if names.is_empty() {
        out.note("No task is parked or quarantined.");
    }
    Ok(give(remote, out, "resume", &names, None))
}

pub(super) fn cordon(remote: &Remote, out: &mut Out, node: &NodeId, on: bool) -> Outcome {
    let path = if on { "node/cordon" } else { "node/uncordon" };
    let answer = remote.order::<IgnoredAny>(path, &[("node", node.to_string())])?;
    out.either(&answer, |page| {
        if on {
            page.text(plain(format!(
                "{node} is cordoned: it keeps its tasks and accepts no new ones, until it restarts or you run"
            )));
            page.indented(prompt(&command("uncordon", node.as_str())));
        } else {
            page.text(plain(format!("{node} takes tasks again")));
        }
    });
    Ok(Code::Done)
}

pub(super) fn stop_waiting(remote: &Remote, out: &mut Out, node: &NodeId) -> Outcome {
    let answer = remote.order::<IgnoredAny>("node/stop-waiting", &[("node", node.to_string())])?;
    out.either(&answer, |page| {
        page.text(plain("the live nodes continue with the states that they have"));
    });
    Ok(Code::Done)
}
