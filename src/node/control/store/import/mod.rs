//! Gives rows to the runs that began without the store (Rule 43). The machine says which runs are
//! due. The queue, the inboxes and the forwarders write their own contents, and then end.

mod report;
mod runs;

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::poller::Poller;
use crate::node::control::Control;
use crate::node::shared::{FORWARDER, INBOX, QUEUE};
use crate::rules::archive::BUCKETS;
use crate::rules::claim::Phase;
use crate::rules::ids::Name;
use crate::rules::import::ImportStage;
use crate::rules::interface::Event;
use crate::rules::machine::ImportedRun;
use crate::rules::record::NodeState;
use crate::rules::time::Time;
use crate::store::StoreError;
use crate::store::client::Client;

/// A round writes about this many runs, or this many bytes of their states.
const ROUND: (usize, usize) = (512, 32 << 20);
/// The delay after a round that has written nothing, during an import.
const IMPORT_ROUND_DELAY: Duration = Duration::from_millis(100);
const IDLE_ROUND_DELAY: Duration = Duration::from_secs(1);

/// The control thread's memory of an import.
#[derive(Debug, Default)]
pub(super) struct Progress {
    has_copied_controls: bool,
    /// Runs are due for their rows, and the store already answers for them.
    pub(super) has_unwritten_runs: bool,
    /// Where the search of the archive continues.
    bucket: Option<u32>,
    /// The number of things that the stage waits for, and when that or the stage last changed.
    left: (usize, Time),
    example: Option<Name>,
    /// The number of names that were started without the store, and when it last changed.
    reported: (usize, Time),
}

impl Poller {
    /// Imports until the node ends.
    pub(super) async fn import_all(self) -> Option<()> {
        loop {
            let (client, stage) = (self.client.clone(), self.client.import.stage());
            let (runs, lacks_controls) = self.read(move |it| it.import_round(&client)).await??;
            if lacks_controls && let Err(error) = self.import_controls().await? {
                tracing::warn!(target: "handover::store", "pauses and rates cannot be imported yet: {error}");
                sleep(IDLE_ROUND_DELAY).await;
            }
            let (mut writes, mut bytes) = (Vec::new(), 0);
            for run in runs {
                if bytes < ROUND.1
                    && let Some(loaded) = self.load(run).await
                {
                    bytes += loaded.len();
                    writes.push(self.import_run(loaded));
                }
            }
            if !join_all(writes).await.contains(&Some(())) {
                let pause =
                    if stage.is_importing() { IMPORT_ROUND_DELAY } else { IDLE_ROUND_DELAY };
                let _ = timeout(pause, self.client.import.until(|now| now != stage)).await;
            }
        }
    }

    async fn import_controls(&self) -> Option<Result<(), StoreError>> {
        let mut controls = self.read(|control| control.controls.of_nodes()).await?;
        let copying = async {
            // This node's disk may be older than another node's import.
            controls.drop_known(&self.client.controls().await?.1);
            for change in controls.changes() {
                self.client.control(&change).await?;
            }
            self.shared_state.controls.refresh(&self.client).await
        };
        let result = copying.await;
        let is_copied = result.is_ok();
        self.read(move |control| {
            control
                .store_driver
                .iter_mut()
                .for_each(|it| it.import.has_copied_controls = is_copied);
        })
        .await?;
        Some(result)
    }
}

impl Control {
    /// Reports the stage's progress to the machine. Returns the next runs to write, and whether the
    /// pauses and rates are due.
    fn import_round(&mut self, client: &Client) -> Option<(Vec<ImportedRun>, bool)> {
        let (stage, now) = (self.machine.config().import, self.clock.boot());
        let progress = &mut self.store_driver.as_mut()?.import;
        let mut state = client.import.state();
        state.is_return = self.controls.knows_of_store();
        state.has_peer_without_store = !self.machine.peers_without_store().is_empty();

        let mut work = self.machine.import_work(ROUND.0);
        let awaited = std::mem::take(&mut state.awaited);
        work.runs.extend(awaited.iter().filter_map(|name| self.machine.archived_to_import(name)));
        // Each node has the whole archive, and begins elsewhere in it.
        let bucket = progress.bucket.get_or_insert(self.me.nonce.as_u128() as u32 % BUCKETS);
        self.machine.add_archived_work(&mut work, bucket, ROUND.0);

        let own = matches!(stage, ImportStage::Copying | ImportStage::Finishing)
            .then(|| self.machine.own_tasks().filter(|own| own.claim().phase.holds_name()));
        for own in own.into_iter().flatten() {
            let (name, phase) = (&own.claim().name, &own.claim().phase);
            let is_awaited = match own.kind().as_str() {
                QUEUE => !phase.is_suspended(),
                INBOX | FORWARDER => stage == ImportStage::Finishing && !phase.is_suspended(),
                _ => *phase == Phase::Running && self.runner.is_importing(name),
            };
            if is_awaited && !state.staying.contains(name) {
                let queued = self.checkpoints.progress.get(name).filter(|_| name.as_str() == QUEUE);
                work.tasks_left += queued.map_or(1, |(_, progress)| progress.total.max(1) as usize);
                work.example_task.get_or_insert_with(|| name.clone());
            }
        }
        let lacks_controls = stage == ImportStage::Copying && !progress.has_copied_controls;
        work.tasks_left += match stage {
            ImportStage::Waiting | ImportStage::Claiming => usize::from(client.trouble().is_some()),
            // A caller may have stopped polling its call.
            ImportStage::Closing if now.since(progress.left.1) < self.silence_floor => state.calls,
            _ => usize::from(lacks_controls),
        };
        // While calls wait, the whole stage counts as a stall.
        let do_calls_wait = matches!(stage, ImportStage::Closing | ImportStage::Copying);
        if std::mem::replace(&mut progress.left.0, work.tasks_left) != work.tasks_left
            && !do_calls_wait
        {
            progress.left.1 = now;
        }
        if progress.reported.0 != state.started_without_store.len() {
            progress.reported = (state.started_without_store.len(), now);
        }
        progress.example = work.example_task;
        progress.has_unwritten_runs = work.rows_to_write > 0 && stage >= ImportStage::Finishing;
        drop(state);
        self.feed(Event::ImportProgress { remaining: work.tasks_left });
        Some((work.runs, lacks_controls))
    }

    /// Whether a drain should first let the import finish. Without a disk, the last nodes would
    /// otherwise take the tasks with them.
    pub(crate) fn import_precedes_drain(&self, waited: Duration) -> bool {
        let config = self.machine.config();
        // Such a peer may have got its own stop signal at the same time.
        let is_blocked =
            || {
                waited >= config.timing.gossip_interval
                    && config.import == ImportStage::Waiting
                    && self.machine.members().iter().any(|(_, it)| {
                        it.can_be_replica() && it.load.import == ImportStage::NoStore
                    })
            };
        config.import.is_importing() && !config.durable && !is_blocked()
    }

    /// Passes the machine's stage on to the calls, the tasks and the disk.
    pub(crate) fn enter_import_stage(&mut self, stage: ImportStage) {
        if let Some(driver) = &mut self.store_driver {
            let import = &driver.client.import;
            if import.stage() != ImportStage::Unknown
                && stage != ImportStage::Closing
                && (stage.is_importing() || import.stage().is_importing())
            {
                tracing::info!(target: "handover::store", "{}", report::activity(stage));
            }
            driver.import.left = (0, self.clock.boot());
            import.state().is_return = self.controls.knows_of_store();
            if stage == ImportStage::Done {
                import.state().staying.clear();
            }
            if import.stage().is_before_switch() && !stage.is_before_switch() {
                import.state().switched_ms = Some(self.clock.wall_ms());
            }
            // The peers may be further than this node's disk knows, so calls wait until it has joined.
            let is_unsure = stage.is_importing() && self.machine.state() == NodeState::Joining;
            import.set_stage(if is_unsure { ImportStage::Closing } else { stage });
            driver.freed.notify_one();
        }
        if stage == ImportStage::Finishing {
            self.remove_controls_of_nodes();
        }
        self.obey_settings();
        self.checkpoints.disk.save_import_stage(stage);
    }
}
