//! Ends the pause of a copy that the store has given to a node without a link to this one. The
//! resume goes only to that node, and a paused copy writes nothing from which it could learn of it.

use std::time::Duration;

use tokio::time::sleep;

use super::poller::Poller;
use crate::registry::TaskState;
use crate::rules::claim::RunCommand;
use crate::store::{Status, Summary};

/// Each review reads the rows of all paused tasks.
const MIN_REVIEW_INTERVAL: Duration = Duration::from_secs(5);
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Poller {
    /// A resumed copy claims its row, and so learns who has the task, or how it has ended.
    pub(super) async fn review_paused(self) -> Option<()> {
        let mut paused = Vec::new();
        self.shared_state.registry.scan(|entry| {
            if entry.in_store && entry.state == TaskState::Paused {
                paused.push((entry.name.clone(), entry.run.uuid));
            }
        });
        for (name, run) in paused {
            let row = loop {
                match self.client.describe(&name).await {
                    Ok(row) => break row,
                    Err(_) => sleep(READ_RETRY_DELAY).await,
                }
            };
            let Some(Summary { status, version, .. }) = row.filter(|it| it.run == run) else {
                continue;
            };
            self.read(move |control| {
                let known = match control.machine.command_of(&name, run) {
                    Some((RunCommand::Pause, known)) => known,
                    Some(_) => return,
                    // This node forgot the run's commands when the run fell asleep.
                    None => 0,
                };
                let is_stopped =
                    matches!(status, Status::Paused | Status::Quarantined | Status::Cancelling);
                if status.is_ended() {
                    control.obey_row(
                        name,
                        run,
                        RunCommand::Run,
                        known.max(version).saturating_add(1),
                    );
                } else if version > known && !is_stopped {
                    control.obey_row(name, run, RunCommand::Run, version);
                }
            })
            .await?;
        }
        sleep(MIN_REVIEW_INTERVAL).await;
        Some(())
    }
}
