//! One task: `why` and `show`.

use handover::inspect::{
    Activity, FlowStep, History, Rest, TaskData, TaskInfo, TaskPage, TaskQuery,
};
use handover::tasks::Name;
use serde_json::json;

use super::{history, names, timeline};
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Page, Tone, plain, prompt};
use crate::remote::{Answer, Remote};
use crate::text::{distance, fraction, joined, moment, on_node, span, word};

pub(super) fn why(remote: &Remote, out: &mut Out, name: &Name) -> Outcome {
    match remote.get::<TaskInfo>("task", &[("name", name.to_string())]) {
        Ok(task) => out.either(&task, |page| sentence(page, &task.value)),
        Err(failure) => {
            // A node refuses if it cannot search its store, which names do not need.
            let may_be_name = matches!(failure.error.as_str(), "unknown_task" | "refused");
            if !(may_be_name && names::why(remote, out, name)) {
                return Err(with_similar(remote, name, failure));
            }
        }
    }
    Ok(Code::Done)
}

pub(super) fn show(remote: &Remote, out: &mut Out, name: &Name) -> Outcome {
    let task = find(remote, name)?;
    let past =
        remote.get::<History>("history", &[("task", name.to_string()), ("limit", "50".into())])?;
    out.either(&json!({ "task": task, "history": past }), |page| {
        sentence(page, &task.value);
        page.blank();
        let facts = facts(&task.value).into_iter();
        page.table(
            &[],
            facts.filter_map(|(label, fact)| Some(vec![plain(label), plain(fact?)])).collect(),
        );
        page.blank();
        if let Some(timeline) = &task.value.timeline {
            timeline::print(page, timeline);
        } else if let Some(activity) =
            task.value.activity.as_ref().filter(|it| !it.steps.is_empty())
        {
            flow_steps(page, &activity.steps);
        }
        history::entries(page, &past.value, false);
    });
    Ok(Code::Done)
}

pub(super) fn data(remote: &Remote, out: &mut Out, name: &Name) -> Outcome {
    let data = remote.get::<TaskData>("task/data", &[("name", name.to_string())]);
    let data = data.map_err(|failure| with_similar(remote, name, failure))?;
    match out.json {
        true => out.value(&data),
        false => out.indented_value(&data.value),
    }
    Ok(Code::Done)
}

/// The task's state, or else that it is sleeping or held.
pub(super) fn state_word(task: &TaskInfo) -> String {
    if task.rest == Rest::Awake { task.state.as_str().to_owned() } else { word(task.rest) }
}

pub(super) fn find(remote: &Remote, name: &Name) -> Result<Answer<TaskInfo>, Failure> {
    let found = remote.get("task", &[("name", name.to_string())]);
    found.map_err(|failure| with_similar(remote, name, failure))
}

/// Adds the names that may have been meant, if the failure is that of an unknown task.
pub(super) fn with_similar(remote: &Remote, name: &Name, failure: Failure) -> Failure {
    if failure.error != "unknown_task" {
        return failure;
    }
    let name = name.as_str();
    let folder = name.rfind('/').map_or("", |at| &name[..=at]);
    let but_last = name.char_indices().last().map_or("", |(at, _)| &name[..at]);
    let mut prefixes = vec![but_last, folder, ""];
    prefixes.dedup();
    let mut similar = Vec::new();
    // From the nearest names to all, for one page may not hold them all.
    for prefix in prefixes {
        let query = [("prefix", prefix.to_owned()), ("limit", TaskQuery::MAX_LIMIT.to_string())];
        let Ok(page) = remote.get::<TaskPage>("tasks", &query) else { break };
        let names = page.value.tasks.into_iter().map(|task| task.name);
        similar.extend(names.filter_map(|other| Some((distance(name, other.as_str())?, other))));
        if !similar.is_empty() {
            break;
        }
    }
    similar.sort_by(|a, b| (a.0, a.1.as_str()).cmp(&(b.0, b.1.as_str())));
    let next = match joined(similar.iter().take(3).map(|(_, other)| other)) {
        names if names.is_empty() => "`handover tasks` lists the tasks, and `handover names` the held names and locks; a task that has ended is forgotten after its retention".into(),
        names => format!("similar names: {names}"),
    };
    Failure { message: format!("no task is named {name}; {next}"), ..failure }
}

fn sentence(page: &mut Page, task: &TaskInfo) {
    let tone = if task.why.needs_you { Tone::Bad } else { Tone::Plain };
    // Only the store has a run without a number: no node does.
    let text = if task.run.number == 0 {
        task.why.text.clone()
    } else {
        on_node(&task.node, &task.why.text)
    };
    page.text(tone.of(format!("{} {text}", task.name)));
    if let Some(silence) = task.unanswered.filter(|it| !task.why.text.contains(it.text())) {
        page.indented(Tone::Warning.of(format!(
            "This is the last known state: {} {}.",
            task.node,
            silence.text()
        )));
    }
    if let Some(advice) = &task.why.advice {
        page.indented(plain(advice));
    }
    if let Some(command) = &task.why.command {
        page.indented(prompt(command));
    }
}

/// For a node whose release has no timelines.
fn flow_steps(page: &mut Page, steps: &[FlowStep]) {
    let row = |step: &FlowStep| {
        let took = match step.took_ms {
            Some(ms) if step.failed => Tone::Bad.of(format!("{}, failed", span(ms))),
            Some(ms) => plain(span(ms)),
            None => plain("current"),
        };
        vec![
            plain(&step.name),
            plain(moment(step.began_unix_ms)),
            took,
            plain(step.attempts.to_string()),
        ]
    };
    page.table(&["STEP", "BEGAN", "TOOK", "ATTEMPTS"], steps.iter().map(row).collect());
    page.blank();
}

fn facts(task: &TaskInfo) -> [(&'static str, Option<String>); 16] {
    let unknown = Activity::default();
    let of = task.activity.as_ref().unwrap_or(&unknown);
    let timed = |before: &str, ms: Option<u64>| {
        ms.map(|ms| format!("{before}{}", span(ms))).unwrap_or_default()
    };
    let progress = of.progress.as_ref().map(|progress| {
        let figures = format!("{} {}", fraction(progress), progress.note);
        figures.trim_end().to_owned() + &timed(", unchanged for ", of.progress_age_ms)
    });
    let step = of.step.map(|step| {
        let step = of.steps.last().map_or_else(|| step.to_string(), |last| last.name.clone());
        format!(
            "{step}{}{}",
            timed(", running for ", of.step_ms),
            timed("; longer steps take ", of.usual_step_ms)
        )
    });
    let attempts = (of.attempts > 0).then(|| {
        let limit = of.max_attempts.map(|limit| format!(" of {limit}")).unwrap_or_default();
        format!("{}{limit} failed{}", of.attempts, timed(" within ", of.failing_ms))
    });
    // The time in a state includes the steps before a sleep.
    let since_ms = of.since_ms.filter(|_| task.rest == Rest::Awake);
    let trace_id = task.traceparent.as_ref().and_then(|it| it.split('-').nth(1));
    [
        ("kind", task.kind.as_ref().map(ToString::to_string)),
        ("key", task.key.as_ref().map(ToString::to_string)),
        ("state", Some(state_word(task) + &timed(" for ", since_ms))),
        ("node", super::tasks::has_node(task).then(|| task.node.to_string())),
        ("run", Some(task.run.to_string())),
        ("started", task.started_unix_ms.map(moment)),
        ("ended", task.ended_unix_ms.map(moment)),
        ("trace id", trace_id.map(str::to_owned)),
        ("parent", task.parent.as_ref().map(ToString::to_string)),
        ("progress", progress),
        ("step", step),
        ("attempts", attempts),
        ("last error", of.last_error.clone()),
        ("next try", of.next_try_ms.map(|ms| format!("in {}", span(ms)))),
        ("waits for", of.waits_for.clone()),
        ("unread signals", (task.unread_signals > 0).then(|| task.unread_signals.to_string())),
    ]
}
