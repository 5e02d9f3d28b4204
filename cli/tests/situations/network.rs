//! Nodes do not reach each other.

use crate::desk::{Site, TASK};

#[test]
fn a_cut_and_the_task_that_ran_twice() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let _b = site.node("b", Some(&a), &[]);
    let c = site.node("c", Some(&a), &["--firewall", &site.path("firewall")]);
    c.run_here(&[]);
    c.is_backed_up();
    site.write("firewall", "tcp udp");
    c.status(&[
        "it does not hear a, b",
        "c is heard by nobody: it is cut off",
        "look at its network",
        "wait: it is not heard by a, b",
    ]);
    a.status(&["c is silent: the network is cut", "its tasks can run twice", "mend its network"]);
    a.why(&["runs: step"]).without("on c");

    site.write("firewall", "");
    a.status(&["nothing needs you", "RUN TWICE: 1", "`handover twice` names the tasks"]);
    a.says(&["twice"], &[TASK, "at once for"]);
    c.status(&["nothing needs you", "RUN TWICE: 1"]);
}

#[test]
fn a_cut_between_two_nodes() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let b = site.node("b", Some(&a), &["--firewall", &site.path("firewall")]);
    b.run_here(&[]);
    b.is_backed_up();
    site.write("firewall", "tcp udp");
    a.why(&["runs on b as last heard; nobody hears a", "mend the network"]);
    a.status(&["it does not hear b", "a is heard by nobody: it is cut off, or b is down"]);
    site.write("firewall", "");
    a.sees_progress_on(&b);
    a.status(&["nothing needs you", "run twice: none"]);
}

#[test]
fn a_port_that_is_closed_for_tcp() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    site.write("firewall", "tcp");
    let b = site.spawn("b", Some(&a), &["--firewall", &site.path("firewall")]);
    a.status(&["a hears b by UDP, and cannot connect over TCP", "open the port for TCP"]);
    b.status(&["b hears a by UDP, and cannot connect over TCP", "open the port for TCP"]);
    site.write("firewall", "");
    a.sees_up(&b);
    a.calms_down();
}

#[test]
fn a_lost_quorum() {
    let (site, voters) = (Site::new(), ["--voters", "a,b,c"]);
    let a = site.spawn("a", None, &voters);
    let b = site.node("b", Some(&a), &voters);
    a.run(TASK, &[("only", "a")]);
    a.is_backed_up();
    drop(b);
    a.status(&[
        "a has stopped its tasks: fewer than 2 of the voters a, b, c hear it",
        "bring voters back",
    ]);
    a.why(&["a lacks a majority of the voters", "bring voters back"]);
    let _b = site.node("b", Some(&a), &voters);
    a.sees_progress_on(&a);
    a.calms_down();
}
