//! A run stops its descendants before it undoes its own work (Rule 39).

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;

use crate::error::{Error, Result, one_line};
use crate::node::RunError;
use crate::rules::backoff::Backoff;
use crate::rules::ids::Name;
use crate::task::{ChildWait, Cx, Wait};

/// The delay between two searches for descendants.
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

impl Cx {
    /// Cancels this run's attached descendants, and waits until each has ended, and so has undone
    /// its work. Cancel-safe.
    ///
    /// # Errors
    /// The task is leaving its node, or the node is closing.
    pub(crate) async fn stop_children(&self) -> Result<()> {
        let (mut cancelled, mut backoff, mut _waiting) = (BTreeSet::new(), SEARCH_BACKOFF, None);
        loop {
            let round = async {
                let node = self.node()?;
                match node.backend().open_descendants(self.task(), self.run()).await {
                    Ok(open) if open.is_empty() => return Ok(true),
                    Ok(open) => {
                        let child =
                            |name: &Name| ChildWait { name: name.clone(), awaits_capacity: false };
                        _waiting =
                            open.keys().next().map(|it| self.waiting(Wait::Child(child(it))));
                        // The next search finds a task again whose cancel has failed.
                        let _ = node.backend().cancel_topmost(&open, &mut cancelled).await;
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
            if timeout(backoff.next_delay(), self.leaving()).await.is_ok() {
                return Err(Error::moved());
            }
        }
    }
}
