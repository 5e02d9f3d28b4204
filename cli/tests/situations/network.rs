//! Nodes do not reach each other.

use super::desk::{Site, TASK};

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
        "it cannot reach a, b",
        "c reaches no peer: either it is isolated",
        "check the node's network, and run",
        "wait: the node cannot reach a, b",
    ]);
    a.status(&[
        "c is unreachable: the network may be partitioned",
        "its tasks can run twice",
        "check the node's network and host",
    ]);
    a.why(&["is running:"]).without("on c");

    site.write("firewall", "");
    a.status(&["nothing needs you", "RUN TWICE: 1", "`handover twice` names the tasks"]);
    a.says(&["twice"], &[TASK, "at once for"]);
    c.status(&["nothing needs you", "RUN TWICE: 1"]);
}

#[test]
fn a_cut_and_the_lock_that_had_two_holders() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let b = site.node("b", Some(&a), &[]);
    let c = site.node("c", Some(&a), &["--firewall", &site.path("firewall")]);
    c.hold("lock", "report");
    b.says(&["why", "report"], &["report is a lock, held by c for"]);
    b.hold("lock", "report");
    a.says(
        &["why", "report"],
        &["held by c", "1 caller on b has waited", "restart the process of c"],
    );
    a.says(&["names"], &["report lock c", "1 on b"]);

    site.write("firewall", "tcp udp");
    a.says(&["why", "report"], &["held by b"]);
    site.write("firewall", "");
    for node in [&a, &b, &c] {
        let entry = "b acquired the lock while c still held it";
        node.says(&["twice"], &["A lock had two holders", "report: had two holders", entry]);
    }
    a.status(&["RUN TWICE: 1, of which 1 lock had two holders", "names the tasks and locks"]);
}

#[test]
fn a_cut_between_two_nodes() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let b = site.node("b", Some(&a), &["--firewall", &site.path("firewall")]);
    b.run_here(&[]);
    b.is_backed_up();
    site.write("firewall", "tcp udp");
    a.why(&["was last reported running on b; a reaches no other node", "check the network"]);
    a.status(&["it cannot reach b", "a reaches no peer: either it is isolated, or b is down"]);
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
    a.status(&[
        "a receives gossip from b over UDP, but cannot connect over TCP",
        "port is open for TCP",
    ]);
    b.status(&[
        "b receives gossip from a over UDP, but cannot connect over TCP",
        "port is open for TCP",
    ]);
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
        "a has stopped its tasks: fewer than 2 of the voters a, b, c acknowledge its heartbeats",
        "check that the voters are up",
    ]);
    a.why(&["a lacks a majority of the voters", "check that the voters are up"]);
    let _b = site.node("b", Some(&a), &voters);
    a.sees_progress_on(&a);
    a.calms_down();
}
