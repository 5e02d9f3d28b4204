//! A process dies, stands still or cannot write.

use rustix::process::Signal;

use super::desk::{Site, TASK, shell};
use crate::support::{Shop, until};

#[test]
fn a_poison_task() {
    let site = Site::new();
    // It runs no imports, and so lives to answer.
    let desk = site.node("desk", None, &["--release", "without"]);
    let mut workers = ["a", "b"].map(|id| site.node(id, Some(&desk), &[]));
    desk.run(TASK, &[("fault", "aborts"), ("mended_by", &site.path("mended"))]);
    until("the processes stop dying", || {
        for worker in &mut workers {
            if worker.exited().is_some() {
                *worker = site.spawn(&worker.id, Some(&desk), &[]);
            }
        }
        let task = desk.get(&format!("/api/task?name={TASK}"))?;
        if task.contains(r#""state":"quarantined""#) { Ok(()) } else { Err(task) }
    });
    desk.why(&[
        "is quarantined: 3 processes died while it was in step",
        "deploy a build that fixes the step",
    ])
    .without("> handover resume");
    desk.status(&["1 NEEDS YOU", "is quarantined", "crashes"]);
    site.write("mended", "");
    let _mended = site.node("c", Some(&desk), &["--revision", "r2"]);
    desk.why(&["is running:"]);
}

#[test]
fn a_blocked_runtime() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let b = site.node("b", Some(&a), &["--label", "old"]);
    b.run("bystander", &[("only", "b")]);
    // One for each thread. The first step is long, so that both have started before either blocks.
    let order = [
        ("label", "old"),
        ("fault", "blocks"),
        ("step_ms", "300"),
        ("mended_by", &site.path("mended")),
    ];
    a.run(TASK, &order);
    a.run("import/2", &order);
    a.status(&[
        "b is stalled: code of import/1, import/2 blocks all threads",
        "restart the process",
        "`Cx::blocking`",
    ]);
    a.why(&["without an `await`, in step 4", "`Cx::blocking`", "restart the node's process"]);
    a.says(&["why", "bystander"], &["is stalled", "import/1, import/2", "restart"]);
    site.write("mended", "");
    drop(b);
    let b = site.node("b", Some(&a), &["--label", "old"]);
    a.sees_progress_on(&b);
}

#[test]
fn a_closure_that_does_not_stop() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let b = site.node("b", Some(&a), &[]);
    b.run(TASK, &[("only", "b"), ("fault", "closure"), ("step_ms", "1")]);
    a.why(&["step 4 for"]);
    a.order(&["cancel", TASK]);
    a.why(&[
        "was asked to stop, but its code has not returned",
        "restart the node's process",
        "`Cx::stopping`",
    ]);
    drop(b);
    let _b = site.node("b", Some(&a), &[]);
    a.why(&["was cancelled"]);
}

#[test]
fn a_frozen_process() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let _b = site.node("b", Some(&a), &[]);
    let c = site.node("c", Some(&a), &[]);
    a.run(TASK, &[("only", "c")]);
    c.is_backed_up();
    c.signal(Signal::STOP);
    a.status(&[
        "c is unreachable",
        "its process stalled",
        "make sure that its old process has ended",
    ]);
    a.why(&["may still run on c, which is unreachable", "bring c back"]);
    c.signal(Signal::CONT);
    a.sees_progress_on(&c);
    a.calms_down();
}

/// A limit on the size of files fails writes as a full disk does, and needs no root.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: calls prlimit")]
fn a_full_disk() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let settings = ["--data-dir", &site.path("b")];
    let b = Shop::spawn(shell("trap '' XFSZ"), &site.name, "b", Some(&a), &settings);
    a.sees_up(&b);
    a.run(TASK, &[("only", "b")]);
    a.sees_progress_on(&b);
    observer::process::limit_file_size(b.pid(), 0).unwrap();
    a.status(&[
        "b could not write to its checkpoint store",
        "File too large",
        "check the free space",
    ]);
    a.sees_progress_on(&b);
}

#[test]
fn a_state_that_has_died_with_its_node() {
    let site = Site::new();
    let first = site.node("first", None, &[]);
    let last = site.node("last", Some(&first), &["--firewall", &site.path("firewall")]);
    first.run_here(&[]);
    first.sees_progress_on(&first);
    first.terminate();
    last.sees_progress_on(&last);
    // The newcomers hear of the task, and get none of its checkpoints.
    site.write("firewall", "tcp");
    let [a, b] = ["a", "b"].map(|id| site.spawn(id, Some(&last), &[]));
    a.sees_up(&b);
    for node in [&a, &b] {
        node.why(&["was last reported running on last"]);
    }
    drop(last);
    a.why(&[
        "holds its newest checkpoint",
        "bring back a node that holds the checkpoint",
        "from the beginning",
    ])
    .without("> handover resume");
    a.order(&["resume", TASK]);
    a.why(&["is running:"]);
}
