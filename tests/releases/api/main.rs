//! A program written against the public API of the first release, which uses all of it.
//!
//! CONTRIBUTING.md promises that such a program compiles and works with every later release. `cargo test --workspace` builds this one
//! with today's build. The test `releases` builds and runs it with the first release too, so that nothing newer slips in.
//!
//! **Nobody changes this program to make a change of the API pass.** Where it no longer compiles, or a test here fails,
//! programs of users break as well: mend the library.

#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(deprecated, reason = "what is deprecated goes on working")]

mod errors;
mod events;
mod names;
mod nodes;
mod seams;
mod settings;
mod stored;
mod tasks;
mod traits;
mod values;

use std::time::Duration;

use handover::{Node, NodeBuilder, Timing};

/// Nothing here takes longer than that.
const SOON: Duration = Duration::from_secs(20);

/// A node on loopback that is ready at once, since it waits for nobody.
fn alone(id: &str) -> NodeBuilder {
    alone_in("first-api", id)
}

fn alone_in(cluster: &str, id: &str) -> NodeBuilder {
    let mut timing = Timing::default();
    timing.solo_after = Duration::from_millis(50);
    timing.boot_wait = Duration::ZERO;
    Node::builder(cluster).node_id(id).revision("1").timing(timing)
}

/// Says what a call yields, and that any thread may wait for it. The call is not made.
fn yields<T>(_: impl Future<Output = T> + Send) {}

async fn soon<F: Future>(work: F) -> F::Output {
    tokio::time::timeout(SOON, work).await.expect("it should not take that long")
}
