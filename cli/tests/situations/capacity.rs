//! No node can take a task.

use super::desk::{Site, TASK};

#[test]
fn a_full_cluster() {
    let site = Site::new();
    let a = site.node("a", None, &["--max-running", "1"]);
    let b = site.node("b", Some(&a), &["--max-running", "1"]);
    a.run("other", &[("only", "a")]);
    a.run(TASK, &[]);
    a.status(&["every node is full", "raise `max_running`, or start another node"]);
    b.terminate();
    a.why(&["every node that runs import is full", "raise `max_running`, or start another node"]);
    let c = site.node("c", Some(&a), &[]);
    a.sees_progress_on(&c);
    a.calms_down();
}

#[test]
fn a_missing_label() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let b = site.node("b", Some(&a), &["--label", "gpu"]);
    a.run(TASK, &[("label", "gpu")]);
    a.sees_progress_on(&b);
    b.terminate();
    let parts = ["there is no node with the label gpu", "start a node with the label gpu"];
    a.why(&parts);
    a.status(&[&parts[..], &["1 task: 1 waiting for a node"]].concat());
    let c = site.node("c", Some(&a), &["--label", "gpu"]);
    a.sees_progress_on(&c);
    a.calms_down();
}

#[test]
fn all_nodes_cordoned() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    a.order(&["cordon", "a"]);
    let b = site.node("b", Some(&a), &[]);
    a.run(TASK, &[]);
    b.is_backed_up();
    b.terminate();
    let said = a.why(&["b has left", "a, which could run it, is cordoned"]);
    a.status(&["every remaining node is cordoned", "> handover uncordon a"]);
    said.obey(&a);
    a.sees_progress_on(&a);
    a.calms_down();
}

#[test]
fn too_many_names() {
    let site = Site::new();
    let a = site.node("a", None, &["--max-names", "3"]);
    for name in ["one", "two", "three"] {
        a.run(name, &[]);
    }
    assert!(a.post("/start", &[("name", TASK)]).is_err());
    a.status(&["a knows 3 tasks", "no new task can start", "raise `max_names`"]);
    let b = site.node("b", Some(&a), &["--max-names", "4"]);
    a.terminate();
    b.calms_down();
    b.run(TASK, &[]);
}
