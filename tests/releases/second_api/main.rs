//! A program written against the public API that 466079c added, in all four library crates.
//! `tests/releases/api` has the API of 97261d2.
//!
//! `cargo test --workspace` builds this program with today's crates. The test `releases` builds and runs it with
//! 466079c too, so that nothing newer slips in.
//!
//! **Never change this program to make a change of the API pass.** If it fails to compile or a test
//! fails, users' programs break as well: fix the library.

#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(deprecated, reason = "deprecated items must keep working")]

#[macro_use]
mod shapes;

mod crates;
#[cfg(feature = "fifth")]
#[path = "../fifth_api/mod.rs"]
mod fifth_api;
#[cfg(feature = "fourth")]
#[path = "../fourth_api/mod.rs"]
mod fourth_api;
mod inspect;
mod store;
mod tasks;
#[cfg(feature = "third")]
#[path = "../third_api/mod.rs"]
mod third_api;

use std::time::Duration;

use handover::{Cx, Node, NodeBuilder, Result, Step, Task, Timing};

const SOON: Duration = Duration::from_secs(60);

/// A node on loopback that has no peers, and is ready at once.
fn alone() -> NodeBuilder {
    let mut timing = Timing::default();
    (timing.solo_after, timing.boot_wait) = (Duration::from_millis(50), Duration::ZERO);
    Node::builder(observer::cluster_name()).node_id("n1").revision("1").timing(timing).task(Double)
}

async fn ready(node: NodeBuilder) -> Node {
    let node = soon(node.start()).await.unwrap();
    soon(node.wait_ready()).await.unwrap();
    node
}

async fn soon<F: Future>(work: F) -> F::Output {
    tokio::time::timeout(SOON, work).await.expect("it should not take that long")
}

/// States a call's result, and that any thread may await it. The call is not made.
fn yields<T>(_: impl Future<Output = T> + Send) {}

struct Double;

impl Task for Double {
    const KIND: &'static str = "double";
    type Args = u64;
    type State = ();
    type Output = u64;

    async fn step(&self, _: &mut Cx, number: &u64, (): &mut ()) -> Result<Step<u64>> {
        Ok(Step::Done(2 * number))
    }
}
