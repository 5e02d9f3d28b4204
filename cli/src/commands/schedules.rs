//! The list of schedules, and the commands to one of them.

use handover::inspect::{ScheduleInfo, TaskInfo};
use handover::tasks::{Name, TaskState};
use serde::Deserialize;
use serde_json::json;

use super::task::state_word;
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Page, Span, Tone, plain, prompt};
use crate::remote::Remote;
use crate::text::{age, command, date_and_time, now_unix_ms, span, suggestion};

#[derive(Debug, Deserialize)]
struct List {
    schedules: Vec<ScheduleInfo>,
}

#[derive(Debug, Deserialize)]
struct Started {
    run: Name,
}

pub(super) fn list(remote: &Remote, out: &mut Out) -> Outcome {
    let answer = remote.get::<List>("schedules", &[])?;
    out.either(&answer, |page| match answer.value.schedules.as_slice() {
        [] => page.text(plain("This node has no schedules; `Schedules::start` adds them.")),
        all => all.iter().for_each(|schedule| draw(page, schedule)),
    });
    Ok(Code::Done)
}

pub(super) fn act(remote: &Remote, out: &mut Out, action: &str, name: &Name) -> Outcome {
    let ScheduleInfo { name, task_name, .. } = find(remote, name.as_str())?;
    if action == "run" {
        let answer = remote.order::<Started>("schedule/run", &[("name", name)])?;
        out.either(&answer, |page| {
            page.text(plain(format!("The extra run is {}.", answer.value.run)));
            page.indented(prompt(&command("show", answer.value.run.as_str())));
        });
        return Ok(Code::Done);
    }
    let task =
        remote.order::<TaskInfo>(&format!("task/{action}"), &[("name", task_name.to_string())])?;
    out.either(&json!({ "name": name, "task": task }), |page| {
        if action == "pause" {
            page.text(plain(format!("The schedule {name} starts no further runs, until you run")));
            page.indented(prompt(&command("schedule resume", &name)));
        } else {
            page.text(plain(format!("The schedule {name} is resumed.")));
        }
    });
    Ok(Code::Done)
}

fn find(remote: &Remote, name: &str) -> Result<ScheduleInfo, Failure> {
    let all = remote.get::<List>("schedules", &[])?.value.schedules;
    all.iter().find(|it| it.name == name).cloned().ok_or_else(|| {
        let next = suggestion(name, all.iter().map(|it| it.name.as_str()));
        Failure::new(
            Code::NotFound,
            "unknown_schedule",
            format!("no schedule is named {name}{next}"),
        )
    })
}

fn draw(page: &mut Page, schedule: &ScheduleInfo) {
    let ScheduleInfo { name, kind, expression, zone, last_run, .. } = schedule;
    page.blank();
    page.beside([
        Tone::Strong.of(name),
        plain(expression),
        plain(zone),
        plain(format!("kind {kind}")),
    ]);
    page.labelled(plain("  next "), next_run(schedule));
    page.labelled(
        plain("  last "),
        last_run.as_ref().map_or(plain("none is remembered"), describe_run),
    );
}

fn next_run(schedule: &ScheduleInfo) -> Span {
    match (&schedule.task, schedule.next_unix_ms) {
        (None, _) => Tone::Warning.of(format!("unknown: {} was not found", schedule.task_name)),
        (Some(task), _) if task.state == TaskState::Paused => {
            Tone::Warning.of("none: the schedule is paused")
        }
        (Some(task), _) if task.why.needs_you || task.state == TaskState::Cancelled => {
            Tone::Bad.of(format!("none: {} {}", task.name, task.why.text))
        }
        (_, None) => plain("none: the expression has no further occurrence"),
        (_, Some(ms)) => plain(format!(
            "{} UTC, in {}",
            date_and_time(ms),
            span(ms.saturating_sub(now_unix_ms()))
        )),
    }
}

fn describe_run(run: &TaskInfo) -> Span {
    let tone = if run.why.needs_you { Tone::Bad } else { Tone::Plain };
    let ended = run.ended_unix_ms.map(|ms| format!(" {} ago", age(ms))).unwrap_or_default();
    tone.of(format!("{}, {}{ended}", run.name, state_word(run)))
}
