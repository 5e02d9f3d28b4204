//! Runs a service's own readiness check on the service's runtime, until it passes (Rule 45).

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::sleep;

use crate::error::one_line;
use crate::node::Node;
use crate::node::shared::command::Command;
use crate::node::shared::shared_state::View;
use crate::rules::backoff::Backoff;

const CHECK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// See [`NodeBuilder::ready_check`](crate::NodeBuilder::ready_check).
pub(crate) type ReadyCheck =
    Arc<dyn Fn(Node) -> BoxFuture<'static, crate::error::Result<()>> + Send + Sync>;

/// Runs the check once the node has joined, and drops it if the node drains or closes first.
pub(super) fn spawn(node: &Node, check: ReadyCheck) {
    let (weak, mut views) = (node.downgrade(), node.local().shared_state.views());
    let mut until_over = views.clone();
    let repeat = async move {
        views.wait_for(|view| view.ready).await.ok()?;
        let mut backoff = CHECK_BACKOFF;
        loop {
            let node = weak.upgrade()?;
            let attempt = AssertUnwindSafe(async { check(node.clone()).await });
            let outcome = match attempt.catch_unwind().await {
                Ok(outcome) => outcome.map_err(|error| one_line(format_args!("{error:#}"))),
                Err(_) => Err("the check has panicked".to_owned()),
            };
            let has_passed = outcome.is_ok();
            node.local().send(Command::Checked(outcome)).await.ok()?;
            if has_passed {
                return Some(());
            }
            drop(node);
            sleep(backoff.next_delay()).await;
        }
    };
    tokio::spawn(async move {
        tokio::select! {
            biased;
            _ = until_over.wait_for(View::is_over).map(drop) => {}
            _ = repeat => {}
        }
    });
}
