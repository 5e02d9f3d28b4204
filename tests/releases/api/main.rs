//! A program written from the manual of 0.5.0. `cargo test --workspace` builds it with today's crates,
//! and the test `releases` with those of 0.5.0, so that nothing newer slips in.
//! Functions whose names begin with `_` are only compiled.
//!
//! **Never change this program to make a change of the API pass.** A break that has an upgrade step
//! goes to `bridge.rs`. For any other, fix the library.

#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(unreachable_pub, reason = "a program has no callers")]

mod actors;
#[path = "../bridge.rs"]
mod bridge;
mod flows;
mod names;
mod services;
mod tasks;

use std::time::Duration;

use handover::NodeBuilder;
use handover::prelude::*;

const SOON: Duration = Duration::from_secs(60);

fn alone() -> NodeBuilder {
    Node::builder(observer::cluster_name()).revision("1").single_process().task(Double)
}

async fn ready(node: NodeBuilder) -> Node {
    let node = soon(node.start()).await.unwrap();
    soon(node.wait_ready()).await.unwrap();
    node
}

async fn soon<F: IntoFuture>(work: F) -> F::Output {
    tokio::time::timeout(SOON, work).await.expect("it should not take that long")
}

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
