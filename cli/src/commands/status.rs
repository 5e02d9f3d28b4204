//! The first screen. It is read from the top, and stops being interesting as early as possible.

use handover::inspect::{NodeInfo, Overview, Trouble};
use handover::nodes::NodeState;

use super::{can_stop, controls, watch};
use crate::args::Watch;
use crate::failure::{Code, Outcome};
use crate::out::Out;
use crate::page::{Page, Span, Tone, plain, prompt};
use crate::remote::Remote;
use crate::text::{command, on_node, span, time_of_day, word};

/// The default revision is a hash; its beginning tells builds apart.
const REVISION: usize = 12;

pub(super) fn run(remote: &Remote, out: &mut Out, check: bool, watch: &Watch) -> Outcome {
    let ask = || remote.get::<Overview>("overview", &[]);
    if watch.watch {
        return watch::forever(out, watch, ask, |page, answer| draw(page, &answer.value));
    }
    let answer = ask()?;
    match out.json {
        true => out.value(&answer),
        false => out.print(&draw(out.page(), &answer.value)),
    }
    Ok(Code::needs_you(check && answer.value.needs_you > 0))
}

fn draw(page: Page, overview: &Overview) -> Page {
    let mut page = page.or_width(80);
    let time = format!("{} UTC", time_of_day(overview.now_unix_ms));
    page.beside([Tone::Strong.of(&overview.cluster), plain(time), plain(&overview.view)]);
    let tone = if overview.needs_you > 0 { Tone::Bad } else { Tone::Good };
    page.beside([tone.of(&overview.summary)].into_iter().chain(overview.deploy.iter().map(plain)));

    if !overview.troubles.is_empty() {
        page.blank();
        page.text(Tone::Bad.of("NEEDS YOU"));
        page.table(&[], overview.troubles.iter().flat_map(trouble).collect());
        let shown: usize = overview
            .troubles
            .iter()
            .map(|it| it.alike.saturating_add(1))
            .fold(0, usize::saturating_add);
        if overview.needs_you > shown {
            let more = format!("and {} more", overview.needs_you - shown);
            page.beside([plain(more), prompt("handover tasks --failing")]);
        }
    }

    controls::draw(&mut page, overview);

    page.blank();
    let mut head = vec!["NODE", "REV", "STATE", "TASKS", "LONGEST STEP", "STOP IT NOW?"];
    let mut rows: Vec<_> = overview.nodes.iter().map(node).collect();
    if overview.nodes.iter().any(|info| info.zone.is_some()) {
        head.insert(1, "ZONE");
        for (row, info) in rows.iter_mut().zip(&overview.nodes) {
            row.insert(1, plain(info.zone.as_deref().unwrap_or("-")));
        }
    }
    page.table(&head, rows);
    page.blank();
    page.labelled(Tone::Strong.of("LAST HOUR "), plain(&overview.last_hour.text));
    page
}

fn trouble(Trouble { task, node, why, alike, .. }: &Trouble) -> Vec<Vec<Span>> {
    let (subject, mut text) = match (task, node) {
        (Some(task), Some(node)) => (task.as_str(), on_node(node, &why.text)),
        (Some(task), None) => (task.as_str(), why.text.clone()),
        (None, Some(node)) => (node.as_str(), why.text.clone()),
        (None, None) => ("the cluster", why.text.clone()),
    };
    if *alike > 0 {
        text += &format!(" (and {alike} more like it)");
    }
    let next =
        why.command.clone().or_else(|| task.as_ref().map(|task| command("why", task.as_str())));
    let below = why.advice.iter().map(plain).chain(next.as_deref().map(prompt));
    let mut rows = vec![vec![Tone::Strong.of(subject), plain(text)]];
    rows.extend(below.map(|line| vec![plain(""), line]));
    rows
}

fn node(info: &NodeInfo) -> Vec<Span> {
    let revision = info.revision.as_deref().unwrap_or("?");
    let revision = match revision.chars().count() > REVISION {
        true => revision.chars().take(REVISION - 2).chain("..".chars()).collect(),
        false => revision.to_owned(),
    };
    let state = match (info.gone, info.state) {
        (Some(gone), _) => Tone::Bad.of(word(gone)),
        (None, NodeState::Up) => plain("up"),
        (None, state @ (NodeState::Fencing | NodeState::Fenced)) => Tone::Bad.of(word(state)),
        (None, state) => Tone::Warning.of(word(state)),
    };
    let step = match &info.report {
        Some(report) => {
            plain(report.longest_step.as_ref().map_or("-".into(), |step| span(step.step_ms)))
        }
        None => Tone::Warning.of("no answer"),
    };
    let tasks = plain(format!("{:>5}", info.tasks));
    let stop = can_stop::tone(info.stop).of(&info.stop_text);
    vec![plain(&info.node), plain(revision), state, tasks, step, stop]
}
