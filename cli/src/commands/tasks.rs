//! The table of tasks.

use std::collections::{BTreeSet, HashSet};

use handover::inspect::{TaskInfo, TaskPage, TaskQuery};
use handover::tasks::TaskState;
use serde_json::json;

use super::task::state_word;
use super::{check_node, watch};
use crate::args::Tasks;
use crate::failure::{Code, Failure, Outcome};
use crate::out::Out;
use crate::page::{Page, Span, Tone, plain};
use crate::remote::{Answer, Query, Remote};
use crate::text::{age, counted, day_and_minute, fraction, joined};

pub(super) fn run(remote: &Remote, out: &mut Out, args: &Tasks) -> Outcome {
    let mut filters = args.filter.query(args.prefix.as_deref())?;
    filters.push(("sort", args.sort.clone()));
    filters.extend(args.reverse.then(|| ("descending", "true".into())));
    let limit = if args.all { usize::MAX } else { args.limit };
    let ask = || list(remote, &filters, args.offset, limit);
    if args.watch.watch {
        return watch::forever(out, &args.watch, ask, |mut page, answer| {
            remarks(&answer.value).iter().for_each(|remark| page.text(plain(remark)));
            draw(&mut page, &answer.value.tasks);
            page
        });
    }
    let answer = ask()?;
    if let (0, Some(node)) = (answer.value.total, &args.filter.node) {
        check_node(remote, node)?;
    }
    out.either(&answer, |page| draw(page, &answer.value.tasks));
    if !out.json && !out.is_closed() {
        remarks(&answer.value)
            .iter()
            .chain(&args.filter.period())
            .for_each(|remark| out.note(remark));
        if let (0, Some(kind)) = (answer.value.total, &args.filter.kind)
            && list(remote, &[("kind", kind.to_string())], 0, 0)?.value.total == 0
        {
            out.note(&format!("No task has the kind {kind}; `handover kinds` shows the kinds."));
        }
    }
    Ok(Code::Done)
}

/// Up to `limit` tasks as one page, from as many of the router's pages as that takes.
pub(super) fn list(
    remote: &Remote,
    filters: Query<'_>,
    offset: usize,
    limit: usize,
) -> Result<Answer<TaskPage>, Failure> {
    let page = |skipped: usize| {
        let limit = (limit - skipped).min(TaskQuery::MAX_LIMIT);
        let part =
            [("offset", offset.saturating_add(skipped).to_string()), ("limit", limit.to_string())];
        remote.get::<TaskPage>("tasks", &[filters, &part].concat())
    };
    let mut all = page(0)?;
    let mut read = all.value.tasks.len();
    let wanted = limit.min(all.value.total.saturating_sub(offset));
    if read >= wanted {
        return Ok(all);
    }
    // A task that starts meanwhile pushes another one onto the next page.
    let mut seen: HashSet<_> = all.value.tasks.iter().map(|task| task.name.to_string()).collect();
    while read < wanted {
        let next = page(read)?.value;
        if next.tasks.is_empty() {
            break;
        }
        read += next.tasks.len();
        all.value
            .tasks
            .extend(next.tasks.into_iter().filter(|task| seen.insert(task.name.to_string())));
        all.value.not_asked.extend(next.not_asked);
        all.value.backlog_error = all.value.backlog_error.take().or(next.backlog_error);
    }
    all.value.not_asked.sort();
    all.value.not_asked.dedup();
    all.json = json!(all.value);
    Ok(all)
}

pub(super) fn draw(page: &mut Page, tasks: &[TaskInfo]) {
    if tasks.is_empty() {
        return;
    }
    let has_ends = tasks.iter().any(|task| task.ended_unix_ms.is_some());
    let mut head = vec!["NAME", "KIND", "STATE", "NODE", "AGE"];
    head.extend(has_ends.then_some("ENDED (UTC)"));
    head.extend(["PROGRESS", "WHY"]);
    page.table(&head, tasks.iter().map(|task| row(task, has_ends)).collect());
}

fn row(task: &TaskInfo, has_ends: bool) -> Vec<Span> {
    let tone = match task.state {
        _ if task.why.needs_you => Tone::Bad,
        _ if task.unanswered.is_some() => Tone::Warning,
        _ if task.activity.as_ref().is_some_and(|of| of.attempts > 0) => Tone::Warning,
        TaskState::Finished => Tone::Good,
        _ => Tone::Plain,
    };
    let mark = if task.unanswered.is_some() { "?" } else { "" };
    let progress = task.activity.as_ref().and_then(|of| of.progress.as_ref());
    let or_dash = |text: Option<String>| plain(text.as_deref().unwrap_or("-"));
    let mut cells = vec![
        plain(&task.name),
        or_dash(task.kind.as_ref().map(ToString::to_string)),
        tone.of(format!("{}{mark}", state_word(task))),
        // A run without a number is only in the store or the queue.
        or_dash(has_node(task).then(|| task.node.to_string())),
        or_dash(task.started_unix_ms.map(age)),
    ];
    cells.extend(has_ends.then(|| or_dash(task.ended_unix_ms.map(day_and_minute))));
    cells.extend([or_dash(progress.map(fraction)), tone.of(&task.why.text)]);
    cells
}

/// The limits of a listing. They stand beside the table, so that its lines can be counted and cut.
fn remarks(list: &TaskPage) -> Vec<String> {
    let TaskPage { seen_by, total, offset, tasks, not_asked, backlog_error, .. } = list;
    let mut remarks = Vec::new();
    let (end, all) = (offset.saturating_add(tasks.len()), counted(*total, "task"));
    if *total == 0 {
        remarks.push(format!("No task matches, as {seen_by} sees it."));
    } else if tasks.is_empty() {
        remarks.push(format!("The list has only {all}: lower --offset."));
    } else if end < *total {
        let first = offset.saturating_add(1);
        remarks.push(format!(
            "{first} to {end} of {all}; --offset {end} lists the next, --all the rest."
        ));
    }
    let silent =
        tasks.iter().filter_map(|task| Some(format!("{} {}", task.node, task.unanswered?.text())));
    let silent: BTreeSet<String> = silent.collect();
    if !silent.is_empty() {
        remarks.push(format!("A ? marks the last known state: {}.", joined(silent)));
    }
    if !not_asked.is_empty() {
        remarks.push(format!(
            "Failing tasks may be missing: {} could not be asked.",
            joined(not_asked)
        ));
    }
    if let Some(error) = backlog_error {
        remarks.push(format!("Waiting and ended tasks may be missing: {error}."));
    }
    remarks
}

/// A run without a number is only in the store, or on a node that the router cannot ask.
pub(super) const fn has_node(task: &TaskInfo) -> bool {
    task.run.number > 0 || task.unanswered.is_some()
}
