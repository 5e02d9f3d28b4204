//! The node's part in [`Mode::External`]: its work with the store beside the control loop, and what the loop tells the store.

mod commands;
mod import;
mod lost_ends;
mod outsiders;
mod paused;
mod poll_claims;
mod poller;
mod reports;
mod stale_claims;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use self::poller::Poller;
use super::Control;
use crate::clock::SharedClock;
use crate::file_lock::FileLock;
use crate::inspect::Why;
use crate::node::shared::QUEUE;
use crate::node::shared::command::Command;
use crate::node::shared::shared_state::SharedState;
use crate::rules::claim::{Claim, Phase, Spec};
use crate::rules::ids::{Kind, Name, SessionId};
use crate::rules::interface::{Cause, Origin};
use crate::rules::machine::{MachineConfig, OwnTask};
use crate::rules::mode::Mode;
use crate::rules::record::NodeRecord;
use crate::store::client::{self, Client};
use crate::task::Arrival;

/// A node that leaves waits this long for the store to take back its tasks. Otherwise other nodes
/// do that later.
const END_SESSION_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct StoreDriver {
    pub(crate) client: Arc<Client>,
    /// A task has stopped here, which frees a slot.
    freed: Arc<Notify>,
    /// The drain has nothing left to move, and waits until the store has the last states.
    ends_drain: bool,
    /// The peers whose links have come back since the last beat.
    relinked: BTreeSet<SessionId>,
    /// The tasks that have lost to another claim. Each stays until the first beat after it has stopped.
    losers: BTreeSet<Name>,
    /// The searches for the ends that were lost with a peer.
    lost_ends: JoinSet<()>,
    /// Leads the answers of writes back to the control loop.
    commands: mpsc::WeakSender<Command>,
    poller: AbortOnDropHandle<()>,
    import: import::Progress,
    outsiders: outsiders::Outsiders,
    _importer: AbortOnDropHandle<Option<()>>,
    _reporter: AbortOnDropHandle<Option<()>>,
    _writer: AbortOnDropHandle<()>,
    _reader: AbortOnDropHandle<()>,
    /// The lock of `NodeBuilder::single_process`.
    _lock: Option<FileLock>,
}

impl StoreDriver {
    /// Begins to talk to the store, on the control loop's runtime. `single` is the lock of
    /// `NodeBuilder::single_process`, with the sessions that held it before.
    pub(crate) fn start(
        client: Arc<Client>,
        commands: mpsc::WeakSender<Command>,
        (shared_state, clock): (Arc<SharedState>, SharedClock),
        single: Option<(FileLock, Vec<String>)>,
    ) -> Self {
        let (lock, ended) = single.unzip();
        let freed = Arc::new(Notify::new());
        let writer = write_all(client.clone(), shared_state.clone());
        let reader = client.clone();
        let poller = Poller {
            client: client.clone(),
            commands: commands.clone(),
            shared_state,
            clock,
            freed: freed.clone(),
            started: Instant::now(),
        };
        let importer = tokio::spawn(poller.clone().import_all());
        let reporter = tokio::spawn(poller.clone().report_all());
        Self {
            import: import::Progress::default(),
            outsiders: outsiders::Outsiders::default(),
            _importer: AbortOnDropHandle::new(importer),
            _reporter: AbortOnDropHandle::new(reporter),
            client,
            freed,
            ends_drain: false,
            relinked: BTreeSet::new(),
            losers: BTreeSet::new(),
            lost_ends: JoinSet::new(),
            commands,
            poller: AbortOnDropHandle::new(tokio::spawn(poller.run(ended.unwrap_or_default()))),
            _reader: AbortOnDropHandle::new(tokio::spawn(async move { reader.read_all().await })),
            _lock: lock,
            _writer: AbortOnDropHandle::new(tokio::spawn(writer)),
        }
    }

    /// Gives up all runs that this session keeps, so that the next node finds them at once.
    async fn leave(self, shared_state: &SharedState) {
        let end_session = async {
            let _ = timeout(END_SESSION_TIMEOUT / 2, self.client.stop_polls()).await;
            self.poller.abort();
            self.client.end_session().await;
        };
        let flush = shared_state.samples.flush(&self.client);
        let _ = timeout(END_SESSION_TIMEOUT, async { tokio::join!(end_session, flush) }).await;
    }
}

/// Sends the node's writes once the node knows the controls. A task needs a write to start, so no
/// task that moves here can miss a pause (Rule 34).
async fn write_all(client: Arc<Client>, shared_state: Arc<SharedState>) {
    let mut backoff = client::FAILURE_BACKOFF;
    while shared_state.controls.refresh(&client).await.is_err() {
        sleep(backoff.next_delay()).await;
    }
    client.write_all().await;
}

impl Control {
    /// How a task that starts has come here; none unless the store decides about its kind.
    pub(crate) fn arrival(&self, spec: &Spec, from: &Origin) -> Option<Arrival> {
        let config = self.machine.config();
        let driver =
            self.store_driver.as_ref().filter(|_| config.mode_of(&spec.kind) == Mode::External)?;
        let own = self.machine.own_task(&spec.name);
        // The claim dates from before the import, and the loop starts again under a new claim.
        if own.is_some_and(|own| own.claim().terms.mode != Mode::External) {
            return None;
        }
        let wrote = from.header().zip(own).and_then(|(header, own)| own.mode_of(&header.writer));
        let fresh = own.is_some_and(|own| own.cause() == Some(Cause::Start));
        let is_new = fresh && from.header().is_none();
        let foreign =
            config.import.is_before_switch() || wrote.is_some_and(|mode| mode != Mode::External);
        let without_rows = match foreign {
            true => [self.machine.open_children(spec), vec![spec.clone()]].concat(),
            false => Vec::new(),
        };
        Some(Arrival {
            poll_claim: driver.client.take_poll_claim(&spec.name, spec.run.uuid, is_new),
            is_quiet: own.is_some_and(OwnTask::is_quiet),
            client: driver.client.clone(),
            over: own.and_then(|own| own.stopped_predecessor().cloned()),
            follows_refusal: own.is_some_and(OwnTask::owner_port_refused),
            fresh,
            is_sole: own.is_some_and(OwnTask::is_sole_claimant),
            foreign,
            without_rows,
            retention: match config.declares(&spec.name, &spec.kind) {
                true => NodeRecord::MAX_RETENTION,
                false => retention(config, &spec.kind),
            },
            settles_in: self.silence_floor,
        })
    }

    /// Whether commands for a run that was found on a disk belong in the store.
    pub(super) fn may_have_row(&self, name: &Name, run: crate::rules::ids::RunId) -> bool {
        let config = self.machine.config();
        config.has_store
            && self
                .machine
                .kind_of(name, run)
                .is_some_and(|it| config.mode_of(it) == Mode::External)
    }

    /// A task has given up its slot, so the poller may take more work.
    pub(super) fn tell_poller_of_slot(&self) {
        self.store_driver.iter().for_each(|driver| driver.freed.notify_one());
    }

    /// A task stops for another claim, whose node may never claim the row: it may have put the task to sleep.
    pub(crate) fn tell_poller_of_loss(&mut self, name: &Name) {
        if let Some(driver) = &mut self.store_driver {
            driver.losers.insert(name.clone());
        }
    }

    /// Whether such a task has stopped since the last call.
    fn take_stopped_losers(&mut self) -> bool {
        let Some(StoreDriver { losers, .. }) = &mut self.store_driver else { return false };
        let before = losers.len();
        losers.retain(|name| {
            self.machine.own_task(name).is_some_and(|it| it.claim().phase == Phase::Running)
        });
        losers.len() < before
    }

    /// The drain has nothing left to move. It ends now, or once the store has the last states.
    pub(super) fn on_drained(&mut self) {
        match (self.awaits_store(), &mut self.store_driver) {
            (true, Some(driver)) => driver.ends_drain = true,
            _ => self.finish_drain(None),
        }
    }

    /// Whether a drain has waited for the store, and need wait no longer.
    pub(super) fn is_drain_stored(&self) -> bool {
        self.store_driver.as_ref().is_some_and(|it| it.ends_drain) && !self.awaits_store()
    }

    /// Stops talking to the store. A node that has `left` first gives up its runs there.
    pub(super) async fn close_store(&mut self, left: bool) {
        if let Some(driver) = self.store_driver.take().filter(|_| left) {
            driver.leave(&self.shared_state).await;
        }
    }

    /// Whether a drain has to wait for the store. It does without a store that is away, if other nodes have copies.
    fn awaits_store(&self) -> bool {
        self.store_driver.as_ref().is_some_and(|StoreDriver { client, import, .. }| {
            let is_alone = self.peers.staying(self.machine.members()).next().is_none();
            // The last node's memory may have the only record of the ends that are not imported yet.
            let has_unimported_ends = is_alone && import.has_unwritten_runs;
            has_unimported_ends || (!client.is_idle() && (client.trouble().is_none() || is_alone))
        })
    }

    /// Whether a task that this node has stopped needs no node to keep it: the store has its newest state, or it is a queue in
    /// which nothing waits.
    pub(super) fn needs_no_replica(&self, claim: &Claim) -> bool {
        if claim.name.as_str() == QUEUE {
            return self
                .checkpoints
                .progress
                .get(&claim.name)
                .is_some_and(|(_, waiting)| waiting.total == 0);
        }
        self.store_driver.as_ref().is_some_and(|StoreDriver { client, .. }| {
            claim.terms.mode == Mode::External
                && claim.phase != Phase::Running
                && !client.import.stage().is_before_switch()
                && !client.has_pending(&claim.name)
        })
    }

    /// The node's trouble, if its store is away.
    pub(super) fn of_store(&self) -> Option<Why> {
        let client = &self.store_driver.as_ref()?.client;
        let tasks = if client.is_overdue() {
            "its tasks pause"
        } else {
            "its running tasks continue for now"
        };
        Some(Why::urgent(
            "store_away",
            format!("starts no tasks from its store, and {tasks}: {}", client.trouble()?),
            "restore access to the database; the tasks then continue automatically",
        ))
    }
}

fn retention(config: &MachineConfig, kind: &Kind) -> Duration {
    client::retention(config.record.retention.get(kind).copied())
}
