//! Dismissing failures with a store: `Store::dismiss` marks their rows.

use std::slice;

use tokio::time::{sleep, timeout};

use super::StoreBackend;
use super::retry::WRITE_RETRY_DELAY;
use crate::inspect::BulkProgress;
use crate::inspect::bulk::Pass;
use crate::inspect::words::count;
use crate::node::backend::nodes::dismiss::{self, check_failed};
use crate::node::backend::task::TaskRef;
use crate::node::shared::error::{HandleError, RunError};
use crate::node::shared::records::task_state;
use crate::registry::TaskState;
use crate::rules::ids::Name;
use crate::store::{Applied, Filter};

/// The number of failures that one request dismisses.
const BATCH: usize = 1000;

impl StoreBackend {
    pub(super) async fn dismiss_one(&self, task: &TaskRef) -> Result<(), HandleError> {
        task.node.ensure_open()?;
        let attempts = async {
            let mut may_have_written = false;
            loop {
                let summary = match self.summary(task).await {
                    Ok(Some(summary)) => summary,
                    Ok(None) => return dismiss::dismiss(self, task).await,
                    Err(_) if may_have_written => return Err(HandleError::TimedOut),
                    Err(error) => return Err(error),
                };
                check_failed(summary.status.state().map_or(TaskState::Running, task_state))?;
                dismiss::check_undone(&summary.note)?;
                match self.0.client.dismiss(slice::from_ref(&summary)).await {
                    Ok(applied) if applied.changed > 0 || summary.dismissed => return Ok(()),
                    answer => may_have_written |= answer.is_err(),
                }
                sleep(WRITE_RETRY_DELAY).await;
            }
        };
        timeout(task.node.call_timeout, attempts).await.unwrap_or(Err(HandleError::TimedOut))
    }

    /// Dismisses one batch. Returns its last name if there may be more.
    pub(super) async fn dismiss_all(
        &self,
        filter: Filter,
        pass: Pass,
        progress: &mut BulkProgress,
    ) -> Result<Option<Name>, RunError> {
        let filter = Filter { limit: BATCH, ignores_total: true, ..filter };
        let mut failures = self.0.client.list(&filter).await?.runs;
        let last = failures.get(BATCH - 1).map(|it| it.name.clone());
        failures.retain(|it| match dismiss::check_undone(&it.note) {
            Err(error) if pass == Pass::BacklogAgain => {
                progress.fail(1, [format!("{}: {error}", it.name)]);
                false
            }
            checked => checked.is_ok() && !it.kind.is_internal(),
        });
        if failures.is_empty() {
            return Ok(last);
        }
        let Applied { changed, locked, .. } = self.0.client.dismiss(&failures).await?;
        progress.changed += changed;
        if locked > 0 && pass == Pass::BacklogAgain {
            let tasks = count(locked, "task", "tasks");
            progress.fail(locked, [format!("a transaction has locked {tasks}")]);
        }
        Ok(last)
    }
}
