//! A task's own code is the cause.

use super::desk::{Site, TASK};
use crate::support::Shop;

/// One node with a task whose fault lasts until the file `mended` exists.
fn faulty(settings: &[&str], order: &[(&str, &str)]) -> (Site, Shop) {
    let site = Site::new();
    let a = site.node("a", None, settings);
    a.run(TASK, &[order, &[("mended_by", &site.path("mended"))]].concat());
    (site, a)
}

#[test]
fn a_step_that_fails() {
    let (site, a) = faulty(&[], &[("fault", "fails")]);
    let b = site.node("b", Some(&a), &[]);
    let parts = [
        ": connection refused (crm:443);",
        "attempts made",
        "fix the cause, and the task continues automatically",
    ];
    b.why(&parts);
    b.status(&[&parts[..], &["1 NEEDS YOU", TASK]].concat());
    site.write("mended", "");
    b.why(&["is running:"]);
    b.calms_down();
}

#[test]
fn a_step_that_panics() {
    let (site, a) = faulty(&[], &[("fault", "panics"), ("error", "index out of bounds")]);
    a.why(&["a step panicked: index out of bounds", "fix the cause"]);
    site.write("mended", "");
    a.sees_progress_on(&a);
}

#[test]
fn a_fatal_error() {
    let (site, a) = faulty(&[], &[("fault", "fatal"), ("error", "no such account")]);
    let said = a.why(&["has failed: no such account", "fix the cause, then retry the task"]);
    a.status(&["1 failed; 1 NEEDS YOU", "no such account"]);
    site.write("mended", "");
    said.obey(&a);
    a.sees_progress_on(&a);
    a.calms_down();
}

#[test]
fn a_closure_that_outlasts_the_timeout_of_its_step() {
    let (_site, a) = faulty(&["--step-timeout-ms", "2000"], &[("fault", "closure")]);
    a.why(&["`Cx::blocking` has not returned: the step timed out", "restart the node's process"]);
}

#[test]
fn a_step_that_hangs() {
    let (site, a) = faulty(&[], &[("fault", "hangs")]);
    let said = a.why(&[
        "has been in step 4 for",
        "without progress",
        "`Task::timeout`",
        "pause the task and then resume it",
    ]);
    a.status(&["1 NEEDS YOU", "without progress"]);
    site.write("mended", "");
    said.obey(&a);
    a.why(&["is paused"]).obey(&a);
    a.sees_progress_on(&a);
}

#[test]
fn a_step_that_times_out() {
    let (site, a) = faulty(&["--step-timeout-ms", "500"], &[("fault", "hangs"), ("step_ms", "10")]);
    a.why(&[
        "the step timed out after 500ms",
        "check what the step waits for, or raise `Task::timeout`",
    ]);
    site.write("mended", "");
    a.sees_progress_on(&a);
}

#[test]
fn a_run_that_times_out() {
    let (_site, a) = faulty(&["--run-timeout-ms", "1000"], &[]);
    a.why(&["has failed: the run timed out after 1s (`Task::run_timeout`)", "retry the task"])
        .obey(&a);
    a.sees_progress_on(&a);
}

#[test]
fn a_task_that_somebody_has_paused() {
    let (_site, a) = faulty(&[], &[]);
    a.order(&["pause", TASK]);
    let said = a.why(&["is paused", "resume the task"]);
    a.status(&["1 paused; nothing needs you"]);
    said.obey(&a);
    a.sees_progress_on(&a);
}

#[test]
fn a_state_over_the_limit() {
    let (site, a) = faulty(&[], &[("fault", "grows")]);
    let said = a.why(&[
        "is parked: after step 4: a state over the limit",
        "keep bulk data in a file",
        "resume the task",
    ]);
    site.write("mended", "");
    said.obey(&a);
    a.sees_progress_on(&a);
}

#[test]
fn a_parent_that_waits_for_a_child_that_keeps_failing() {
    let (site, a) = faulty(&[], &[("fault", "fails"), ("children", "1"), ("steps", "5")]);
    a.status(&["1 NEEDS YOU", "/part-0 on a has been failing for"]);
    let of_child = a.why(&["waits for its child import/1", "/part-0"]).obey(&a);
    assert!(of_child.has("connection refused (crm:443)"));
    site.write("mended", "");
    a.why(&["has finished"]);
}

#[test]
fn a_parent_whose_child_has_failed() {
    let order =
        [("fault", "fatal"), ("error", "no such account"), ("children", "1"), ("steps", "5")];
    let (site, a) = faulty(&[], &order);
    let said = a.why(&["the child import/1", "no such account", "retry the child"]);
    site.write("mended", "");
    said.obey(&a);
    a.why(&["has finished"]);
}

#[test]
fn a_parent_whose_child_was_cancelled() {
    let (_site, a) = faulty(&[], &[("children", "1")]);
    let child = a.why(&["waits for its child"]).command().pop().unwrap();
    a.order(&["cancel", &child]);
    a.why(&[&child, "the task was cancelled", "cancel this task"]).obey(&a);
    a.why(&["import/1 on a was cancelled"]);
}
