//! One node's settings do not fit the others'.

use std::net::UdpSocket;

use super::desk::{Site, TASK};

const KEY: [&str; 2] = ["--key", "3f9c1b7e5a2d48c6b0e7f1a9d3c5b8e24a6f0d1c9b7e3a5f"];
const OTHER_KEY: [&str; 2] = ["--key", "b84e0a6c2f1d97e35c8a4b0f6d2e1c793a5b9f7d0e4c6a28"];

#[test]
fn a_wrong_key_on_one_node() {
    let site = Site::new();
    let a = site.node("a", None, &KEY);
    let b = site.spawn("b", Some(&a), &OTHER_KEY);
    let from = format!("datagrams from {}", b.gossip);
    a.status(&[
        &from,
        "a key that this node does not hold",
        "give all nodes of the cluster the same keys",
    ]);
    b.status(&["b has not met its cluster", "the handshake fails", "check the key"]);
    drop(b);
    a.sees_up(&site.spawn("b", Some(&a), &KEY));
}

#[test]
fn a_wrong_name_of_the_cluster() {
    let (site, other) = (Site::new(), Site::new());
    let a = site.node("a", None, &KEY);
    let b = other.spawn("b", Some(&a), &KEY);
    let from = format!("datagrams from {}", b.gossip);
    a.status(&[
        &from,
        "their sender uses another cluster name",
        "give all nodes the same cluster name",
    ]);
    b.status(&["b has not met its cluster", "the handshake fails", "the cluster name"]);
}

#[test]
fn a_wrong_seed() {
    let site = Site::new();
    // Held, so that no other test's node comes to listen there.
    let nobody = UdpSocket::bind("127.0.0.1:0").unwrap();
    let seed = nobody.local_addr().unwrap().to_string();
    let waiting = site.spawn("w", None, &["--seed", &seed]);
    waiting.status(&["w has not met its cluster", &seed, "handover stop-waiting w"]);
    let a = site.spawn("a", None, &["--seed", &seed, "--may-start-alone"]);
    a.status(&["a is alone: no seed answers", &seed, "check the seed addresses"]);
    let _b = site.node("b", Some(&a), &[]);
    a.calms_down();
}

#[test]
fn different_voters() {
    let site = Site::new();
    let a = site.spawn("a", None, &["--voters", "a,b,c"]);
    let b = site.spawn("b", Some(&a), &["--voters", "a,b"]);
    a.status(&["has a different list of voters from", "give all nodes the same `voters`"]);
    b.status(&["has a different list of voters from", "and have the same list"])
        .without("check that the voters are up");
    drop(b);
    let b = site.node("b", Some(&a), &["--voters", "a,b,c"]);
    a.run(TASK, &[("only", "b")]);
    a.sees_progress_on(&b);
    a.calms_down();
}

#[test]
fn the_same_id_twice() {
    let site = Site::new();
    let a = site.node("a", None, &[]);
    let _first = site.node("b", Some(&a), &[]);
    let _second = site.spawn("b", Some(&a), &[]);
    a.status(&[
        "b shares its id with another live process",
        "give each node a `node_id` of its own",
    ]);
}
