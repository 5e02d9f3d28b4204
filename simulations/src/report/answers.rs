//! Answers a user's questions about a scenario in plain words.

use std::time::Duration;

use super::{Report, Spread, counted};
use crate::verdict::Work;
use crate::windows::duration;

/// The first lines of a report. The counts are sums over all seeds.
pub(super) fn answers(report: &Report) -> String {
    let mut text =
        format!("{} ({}): {}\n", report.scenario, counted(report.runs, "run"), report.about);
    if report.work.tasks == 0 {
        text +=
            "  Duplicates and lost work were not measured: no task of `[tasks]` was observed.\n";
        return text;
    }
    for (question, answer) in [
        ("Did a task run twice?", duplicates(report)),
        ("Was work lost?", losses(report)),
        ("Were steps repeated?", repeats(report)),
        ("Did a task pause?", pauses(report)),
    ] {
        text += &format!("  {question:<22} {answer}\n");
    }
    text
}

fn duplicates(report: &Report) -> String {
    let Work { tasks, duplicated, finished_twice, .. } = report.work;
    let mut text = match (duplicated, finished_twice) {
        (0, 0) => "No.".to_owned(),
        (0, _) => "Never on two nodes at once.".to_owned(),
        _ => format!(
            "Yes. {duplicated} of {} ran on two nodes at once, for up to {}.",
            counted(tasks, "task"),
            longest(report.overlaps)
        ),
    };
    if finished_twice > 0 {
        text += &format!(" {} reached the end twice.", counted(finished_twice, "task"));
    }
    text
}

fn losses(report: &Report) -> String {
    let Work { tasks, finished, set_back, longest_setback, .. } = report.work;
    let answer = if set_back > 0 {
        let tasks = counted(set_back, "task");
        format!("Yes. {tasks} lost progress, and redid up to {longest_setback} steps.")
    } else if finished < tasks {
        "Yes.".to_owned()
    } else if report.failures.is_empty() {
        "No.".to_owned()
    } else {
        "Possibly: see the failure below.".to_owned()
    };
    format!("{answer} {finished} of {} finished with the right result.", counted(tasks, "task"))
}

fn repeats(report: &Report) -> String {
    match report.repeated {
        0 => "No.".to_owned(),
        repeated => format!("Yes. {repeated} of {} completed steps had run before.", report.steps),
    }
}

fn pauses(report: &Report) -> String {
    match report.gaps.count {
        // A pause is measured only when it ends.
        0 if report.work.finished < report.work.tasks => "None paused and then resumed.".to_owned(),
        0 => "No.".to_owned(),
        _ => format!("Yes. The longest pause was {}.", longest(report.gaps)),
    }
}

fn longest(spread: Spread) -> String {
    duration(Duration::from_secs_f64(spread.max_ms / 1e3))
}
