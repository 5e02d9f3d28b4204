//! A run stops its descendants before it undoes its own work (Rule 39).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use crate::error::{Error, Result, one_line};
use crate::node::backend::bulk::AT_ONCE;
use crate::node::backend::task::TaskRef;
use crate::node::{Node, RunError};
use crate::rules::claim::Want;
use crate::rules::family;
use crate::rules::ids::Name;
use crate::task::{ChildWait, Cx, Wait};

/// The shortest and the longest time between two searches for descendants.
const SEARCH_AGAIN: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];

impl Cx {
    /// Cancels this run's attached descendants, and waits until each has ended, and so has undone
    /// its work. Cancel-safe.
    ///
    /// # Errors
    /// The task is leaving its node, or the node is closing.
    pub(crate) async fn stop_children(&self) -> Result<()> {
        let (mut cancelled, mut pause, mut _waiting) = (BTreeSet::new(), SEARCH_AGAIN[0], None);
        loop {
            let round = async {
                let node = self.node()?;
                match node.backend().open_descendants(self.task(), self.run()).await {
                    Ok(open) if open.is_empty() => return Ok(true),
                    Ok(open) => {
                        let child = |name: &Name| ChildWait { name: name.clone(), for_room: false };
                        _waiting =
                            open.keys().next().map(|it| self.waiting(Wait::Child(child(it))));
                        cancel_topmost(&node, &open, &mut cancelled).await;
                    }
                    Err(error) => {
                        // The text of that variant is about starting a task.
                        let error = match error {
                            RunError::TimedOut => "the call timed out".to_owned(),
                            error => one_line(error),
                        };
                        tracing::warn!(target: "handover::task", error, "the undos wait, because the run's children cannot be listed");
                    }
                }
                Ok::<_, Error>(false)
            };
            tokio::select! {
                biased;
                is_done = round => if is_done? { return Ok(()) },
                () = self.leaving() => return Err(Error::moved()),
            }
            if timeout(pause, self.leaving()).await.is_ok() {
                return Err(Error::moved());
            }
            pause = (pause * 2).min(SEARCH_AGAIN[1]);
        }
    }
}

/// Cancels the tasks without an open ancestor. Each passes the cancel on itself: a task that is not
/// cancelled yet would take the cancel of its child for an error.
async fn cancel_topmost(node: &Node, open: &BTreeMap<Name, bool>, cancelled: &mut BTreeSet<Name>) {
    let is_topmost =
        |name: &Name| family::ancestors(name).all(|(it, _)| !open.contains_key(&it.name));
    let is_due = |(name, is_cancelled): &(&Name, &bool)| {
        !**is_cancelled && !cancelled.contains(*name) && is_topmost(name)
    };
    let cancel = |(name, _): (&Name, &bool)| {
        let task = TaskRef::named(node.local(), name.clone());
        async move { node.backend().command(&task, Want::Cancel).await.ok().map(|()| task.name) }
    };
    let cancels: Vec<_> = open.iter().filter(is_due).map(cancel).collect();
    // The next search finds a task again whose cancel has failed.
    let accepted: Vec<_> = stream::iter(cancels).buffer_unordered(AT_ONCE).collect().await;
    cancelled.extend(accepted.into_iter().flatten());
}
