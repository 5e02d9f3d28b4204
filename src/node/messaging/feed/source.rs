//! Fills a feed from wherever the task's events are: its loop, its last node, or its row.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::{Buffer, End, Origin, State};
use crate::messaging::timings::FETCH_RENEW_INTERVAL;
use crate::messaging::{Batch, EventPosition, Fetch, Log, Purpose, Undeliverable};
use crate::msgpack;
use crate::node::backend::Inner;
use crate::node::backend::task::TaskRef;
use crate::node::wire::Query;
use crate::registry::{Entry, TaskState};
use crate::rules::backoff::Backoff;
use crate::rules::ids::SessionId;
use crate::rules::lease::Epoch;
use crate::rules::rows::owner::{Observer, Owner, RowMatch, row_overrules_end};
use crate::store::{Status, Summary};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(500));
/// The source tries this long to get the last events of a run that has ended.
const LAST_EVENTS_TIMEOUT: Duration = Duration::from_secs(5);
/// Saved events count as rolled back once a running loop has lacked them this long, unless a store
/// has them.
const ROLLBACK_THRESHOLD: Duration = Duration::from_secs(5);
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between two reads of the row while nodes without a link may run the task. New events
/// reset it.
const UNLINKED_POLL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));

/// For this time after a broken link is back, another run of the name may be one from across a partition.
const HEALING_WINDOW: Duration = Duration::from_secs(60);

/// What the source does after a look at the task.
enum Next {
    Continue,
    /// Tries again after a pause, or when the task changes.
    Retry,
    /// Waits until the task changes, or a reader comes.
    Rest,
    /// The same, and until the store or the queue has the run's end.
    RestInactive,
    /// Follows this run instead, which has the name now.
    ChangeRun(Uuid),
    End(End),
}

struct Source {
    node: Arc<Inner>,
    task: TaskRef,
    buffer: Arc<Buffer>,
    /// Where the last batch came from.
    last: Option<Last>,
    /// Since when batches have lacked saved events.
    doubted_since: Option<Instant>,
    /// `SharedState::relinks` when the feed was last known to be up to date.
    relinks: u64,
    /// The time until the next look for a name that has no run.
    unknown_backoff: Backoff,
    observer: Observer,
    /// Since when the run has been over or unknown, while its last events are missing.
    missing_since: Option<Instant>,
    unlinked_backoff: Backoff,
    /// Since when the node of a paused task has sent no checkpoint.
    unread_since: Option<Instant>,
}

#[derive(PartialEq, Eq)]
enum Last {
    Running,
    /// A loop that had ended on this node, under this epoch.
    Stopped {
        on: SessionId,
        epoch: Epoch,
        has_ended_run: bool,
    },
    /// The row. For a sleeper, with the node and the epoch that gossip showed.
    Row(Option<(SessionId, Epoch)>),
}

/// Runs until the run or the node ends.
pub(super) async fn follow(node: Arc<Inner>, task: TaskRef, buffer: Arc<Buffer>) {
    let (shared_state, name) = (Arc::clone(&node.local.shared_state), task.name.clone());
    let mut changes = shared_state.registry.changes_of(&name);
    let mut source = Source::new(node, task, Arc::clone(&buffer));
    let mut backoff = RETRY_BACKOFF;
    // A node that has just started knows no tasks yet.
    let mut views = shared_state.views();
    drop(
        timeout(super::SYNC_TIMEOUT / 2, views.wait_for(|view| view.ready || view.is_over())).await,
    );
    let end = loop {
        let wanted = buffer.wanted.notified();
        let (round, is_synced) =
            buffer.read(|it| (it.wanted_round, it.synced_round == it.wanted_round));
        let (task, entry, relinks) =
            (source.task.clone(), source.task.entry(), shared_state.relinks());
        // Gossip reports progress, too.
        let changed = async {
            while changes.next().await.is_ok() {
                let has_moved =
                    task.entry().as_ref().map(whereabouts) != entry.as_ref().map(whereabouts);
                if has_moved || shared_state.relinks() != relinks {
                    return true;
                }
            }
            false
        };
        let (mut changed, mut wanted) = (std::pin::pin!(changed), std::pin::pin!(wanted));
        let next = tokio::select! {
            biased;
            next = source.look(entry.as_ref(), round, is_synced) => next,
            is_open = &mut changed => if is_open { continue } else { break End::NodeClosed },
            // A round is never interrupted for the next one, which would starve both.
            () = &mut wanted, if is_synced => continue,
        };
        let rest = match next {
            Next::End(end) => break end,
            Next::ChangeRun(run) => {
                buffer.write(|state| state.change_run(run));
                let task = TaskRef::named(&task.node, name.clone());
                source = Source::new(Arc::clone(&source.node), task, Arc::clone(&buffer));
                continue;
            }
            Next::Continue => {
                buffer.sync(round);
                backoff.reset();
                continue;
            }
            Next::Retry => Some(backoff.next_delay()),
            Next::Rest | Next::RestInactive => {
                buffer.sync(round);
                source.pause_for_unlinked()
            }
        };
        let rested = async {
            match (rest, &next) {
                (Some(rest), _) => sleep(rest).await,
                (None, Next::RestInactive) => source.until_ended().await,
                (None, _) => pending().await,
            }
        };
        tokio::select! {
            biased;
            is_open = changed => if is_open { backoff.reset() } else { break End::NodeClosed },
            () = wanted, if !matches!(next, Next::Retry) => {}
            () = rested => {}
        }
    };
    let end = match end {
        End::Empty if source.was_isolated() => End::Incomplete,
        end => end,
    };
    tracing::debug!(target: "handover::task", %name, run = ?source.run(), ?end, "the event stream has ended");
    buffer.write(|state| state.end = Some(end));
    buffer.synced.notify_waiters();
}

fn whereabouts(entry: &Entry) -> (Uuid, &SessionId, Epoch, TaskState, bool) {
    (entry.run.uuid, &entry.session, entry.epoch, entry.state, entry.expired)
}

impl Source {
    fn new(node: Arc<Inner>, task: TaskRef, buffer: Arc<Buffer>) -> Self {
        Self {
            relinks: node.local.shared_state.relinks(),
            node,
            task,
            buffer,
            last: None,
            doubted_since: None,
            unknown_backoff: Backoff::new(RETRY_BACKOFF.max() * 2, FETCH_RENEW_INTERVAL),
            observer: Observer::default(),
            missing_since: None,
            unread_since: None,
            unlinked_backoff: UNLINKED_POLL_BACKOFF,
        }
    }

    /// Cancel-safe.
    async fn look(&mut self, entry: Option<&Entry>, round: u64, is_synced: bool) -> Next {
        let Some(entry) = entry else { return self.look_in_store(None, round).await };
        let (run, gossiped) = (self.run(), entry.facts());
        let owner = self.observer.owner_by_gossip(run, gossiped);
        if owner.has_open_run() {
            self.bind(entry.run.uuid);
            self.missing_since.take_if(|_| entry.is_active());
        }
        match owner {
            Owner::RunningOnNode => self.follow_loop(entry, round, is_synced).await,
            Owner::HaltedOnNode => self.read_halted(entry, round).await,
            Owner::AsleepInStore => self.read_sleeper(entry, round).await,
            Owner::NextNode | Owner::Contested => Next::Retry,
            Owner::LastNode { may_be_outdated } => {
                let row = if may_be_outdated { self.describe().await.flatten() } else { None };
                match row.filter(|it| row_overrules_end(run, gossiped, &it.facts())) {
                    Some(row) => self.read_row(&row, None, round).await,
                    None => self.read_last_events(entry, round).await,
                }
            }
            Owner::Replaced => self.replaced(None),
            Owner::Unknown => self.look_in_store(None, round).await,
        }
    }

    /// For a task that sleeps in the store.
    async fn read_sleeper(&mut self, entry: &Entry, round: u64) -> Next {
        // The row has only the backlog, and a loop that this feed has missed may have emitted more.
        if self.buffer.read(|state| state.log.is_some())
            && !self.has_all_of(entry)
            && !self.has_row_of(entry)
            && let Ok(Ok(batch)) = timeout(super::SYNC_TIMEOUT / 2, self.fetch(entry, false)).await
        {
            self.absorb(batch, entry, round).await;
        }
        self.look_in_store(Some(entry), round).await
    }

    /// For a task that waits for an operator.
    async fn read_halted(&mut self, entry: &Entry, round: u64) -> Next {
        let has_failed = match timeout(LAST_EVENTS_TIMEOUT, self.fetch(entry, false)).await {
            Ok(Ok(batch)) => {
                self.absorb(batch, entry, round).await;
                false
            }
            _ if entry.in_store => {
                matches!(self.look_in_store(Some(entry), round).await, Next::Retry)
            }
            Ok(Err(Undeliverable::NoWay)) | Err(_) => !self.is_gone(&entry.session),
            Ok(Err(_)) => !self.read_checkpoint(entry, round).await,
        };
        if has_failed { Next::Retry } else { Next::Rest }
    }

    /// Takes the events from the checkpoint of a task that has not run on its present node. Returns
    /// false if another attempt should follow.
    async fn read_checkpoint(&mut self, entry: &Entry, round: u64) -> bool {
        let query = Query::Events { name: entry.name.clone(), run: entry.run };
        let answer = self.task.fetch(query).await.ok().flatten();
        let Some(batch) = answer.and_then(|it| msgpack::decode(&it).ok()) else {
            // The checkpoint may be on its way to that node, or there may be none.
            self.buffer.sync(round);
            return self.unread_since.get_or_insert_with(Instant::now).elapsed()
                >= LAST_EVENTS_TIMEOUT;
        };
        self.buffer.absorb(batch, round, Origin::Asleep);
        (self.last, self.unread_since) = (Some(Last::Row(None)), None);
        true
    }

    fn is_gone(&self, node: &SessionId) -> bool {
        let shared_state = &self.node.local.shared_state;
        !shared_state.tasks.reaches(node)
            && !shared_state
                .view()
                .peers
                .iter()
                .any(|peer| peer.session == *node && peer.gone.is_none())
    }

    fn run(&self) -> Option<Uuid> {
        self.buffer.read(|state| state.run)
    }

    /// Binds the feed to the first run that it sees.
    fn bind(&self, run: Uuid) {
        self.buffer.state.lock().run.get_or_insert(run);
    }

    /// The run is over, and nothing more can be learned of it. `queued` is the name's open run in the queue.
    fn replaced(&self, queued: Option<Uuid>) -> Next {
        let has_last_events = matches!(self.last, Some(Last::Stopped { has_ended_run: true, .. }));
        if has_last_events && !self.was_isolated() {
            return Next::End(End::Complete);
        }
        let end =
            Next::End(if self.observer.has_seen_open() { End::Incomplete } else { End::Empty });
        self.follow_rival(queued).unwrap_or(end)
    }

    /// Changes to a run that the other side of a partition may have started, if a reader follows the name.
    fn follow_rival(&self, queued: Option<Uuid>) -> Option<Next> {
        let shared_state = &self.node.local.shared_state;
        let entry = shared_state
            .registry
            .get(&self.task.name)
            .filter(|it| !it.in_store && !it.state.is_ended() && Some(it.run.uuid) != self.run());
        // Gossip can cross a healed partition before a link does.
        let is_unlinked = |entry: &Entry| {
            shared_state
                .view()
                .peers
                .iter()
                .any(|peer| peer.session == entry.session && !peer.linked)
        };
        let is_healing = entry.as_ref().is_some_and(is_unlinked)
            || shared_state.last_relink().is_some_and(|at| at.elapsed() < HEALING_WINDOW);
        if !is_healing || !self.buffer.read(|it| it.readers.values().any(|it| it.is_by_name)) {
            return None;
        }
        match entry {
            Some(entry) if entry.facts().state.may_lose_its_name() => Some(Next::Retry),
            Some(entry) => Some(Next::ChangeRun(entry.run.uuid)),
            None => queued.map(Next::ChangeRun),
        }
    }

    fn has_been_missing_for(&mut self, time: Duration) -> bool {
        self.missing_since.get_or_insert_with(Instant::now).elapsed() >= time
    }

    async fn follow_loop(&mut self, entry: &Entry, round: u64, is_synced: bool) -> Next {
        let may_prove = !self.is_isolated(entry);
        let is_current =
            |state: &State| state.live_round == round && !(may_prove && state.awaits_proof());
        let waits = is_synced && self.buffer.read(is_current);
        match timeout(FETCH_RENEW_INTERVAL, self.fetch(entry, waits)).await {
            Ok(Ok(batch)) => {
                // Gossip is about to say what has become of a loop that has ended.
                let is_live =
                    self.absorb(batch, entry, round).await && self.last == Some(Last::Running);
                if is_live { Next::Continue } else { Next::Retry }
            }
            Ok(Err(_)) => Next::Retry,
            Err(_) => {
                self.buffer.state.lock().trim();
                Next::Retry
            }
        }
    }

    async fn read_last_events(&mut self, entry: &Entry, round: u64) -> Next {
        self.bind(entry.run.uuid);
        if self.has_all_of(entry) {
            return Next::End(End::Complete);
        }
        let is_gone = self.is_gone(&entry.session);
        let is_late = self.has_been_missing_for(LAST_EVENTS_TIMEOUT);
        let was_at_rest = matches!(self.last, Some(Last::Row(_) | Last::Stopped { .. }));
        Next::End(match timeout(LAST_EVENTS_TIMEOUT, self.fetch(entry, false)).await {
            Ok(Ok(batch)) => {
                self.absorb(batch, entry, round).await;
                End::Complete
            }
            Ok(Err(Undeliverable::Untaken(_))) if self.last != Some(Last::Running) => End::Empty,
            Ok(Err(Undeliverable::NoWay)) | Err(_) if !is_gone && !is_late => return Next::Retry,
            _ if was_at_rest && entry.state == TaskState::Cancelled => End::Empty,
            _ => End::Incomplete,
        })
    }

    /// None if the store or the queue does not answer.
    async fn describe(&self) -> Option<Option<Summary>> {
        timeout(STORE_TIMEOUT, self.node.backend().describe(&self.task.name, None)).await.ok()?.ok()
    }

    /// For a task without a loop, as far as gossip knows.
    async fn look_in_store(&mut self, entry: Option<&Entry>, round: u64) -> Next {
        let Some(row) = self.describe().await else { return Next::Retry };
        let discovery_time = self.node.local.discovery_time();
        let row = match (row, self.run()) {
            (Some(row), run) => match self.observer.match_row(run, &row.facts()) {
                RowMatch::ThisRun => row,
                RowMatch::EarlierRun => {
                    self.has_not_begun();
                    return Next::RestInactive;
                }
                RowMatch::OtherRun => {
                    let is_queued = !self.node.has_runs_in_store() && !row.status.is_ended();
                    return self.replaced(is_queued.then_some(row.run));
                }
            },
            (None, None) => {
                self.relinks = self.node.local.shared_state.relinks();
                self.has_not_begun();
                return Next::RestInactive;
            }
            (None, Some(_)) if self.has_been_missing_for(discovery_time) => {
                return self.replaced(None);
            }
            // Gossip may not have brought a run that has just started.
            (None, Some(_)) => {
                self.has_not_begun();
                return Next::Retry;
            }
        };
        if !row.status.is_ended() {
            return self.read_row(&row, entry, round).await;
        }
        self.bind(row.run);
        if row.status == Status::Cancelled && self.last != Some(Last::Running) {
            // The store may report the end before a node that has stalled notices its broken links.
            let is_settled = self.last.is_none() || self.has_been_missing_for(discovery_time);
            return if is_settled { Next::End(End::Empty) } else { Next::Retry };
        }
        // Gossip is about to name the node that has the last events.
        let was_awaited =
            self.observer.has_seen_open() || self.buffer.read(|state| state.log.is_some());
        match (was_awaited, self.has_been_missing_for(discovery_time)) {
            (true, false) => Next::Retry,
            (true, true) => Next::End(End::Incomplete),
            (false, _) => Next::End(End::Empty),
        }
    }

    /// Takes the events from the row of a run that has not ended.
    async fn read_row(&mut self, row: &Summary, entry: Option<&Entry>, round: u64) -> Next {
        self.bind(row.run);
        self.observer.record_open_row();
        self.missing_since = None;
        let origin =
            if matches!(row.status, Status::Sleeping(_)) { Origin::Asleep } else { Origin::Row };
        // A loop's last batch does not suffice: after a stall, the tombstone of an earlier sleep can come last.
        let is_current = entry.is_some_and(|entry| self.has_row_of(entry))
            && self.buffer.read(|it| it.log.as_ref().is_some_and(|log| log.last() == it.saved))
            && !self.buffer.read(State::awaits_proof)
            && !self.node.backend().may_have_unlinked()
            && !self.was_isolated();
        let relinks = self.node.local.shared_state.relinks();
        if is_current {
            return Next::RestInactive;
        }
        match timeout(STORE_TIMEOUT, self.node.backend().stored_checkpoint(&row.name, row.run))
            .await
        {
            Ok(Ok(Some((header, state)))) => {
                let saved = self.buffer.read(|state| state.saved);
                self.buffer.absorb(Batch::stored(header, state), round, origin);
                let sleeper = entry.filter(|it| it.state == TaskState::Waiting);
                self.last = Some(Last::Row(sleeper.map(|it| (it.session.clone(), it.epoch))));
                if self.buffer.read(|state| state.saved != saved) {
                    self.unlinked_backoff.reset();
                }
            }
            Ok(Ok(None)) => self.has_not_begun(),
            _ => return Next::Retry,
        }
        self.relinks = relinks;
        Next::RestInactive
    }

    /// The time until the row is read again, if a node without a link may run the task.
    fn pause_for_unlinked(&mut self) -> Option<Duration> {
        let pause = self.unlinked_backoff.next_delay();
        self.node.backend().may_have_unlinked().then_some(pause)
    }

    /// Readers that come now get the run's events from the first one.
    fn has_not_begun(&self) {
        if self.buffer.read(|state| state.log.is_none()) {
            self.buffer.write(|state| {
                state.log = Some(Log::default());
                for place in state.readers.values_mut() {
                    place.position.get_or_insert(EventPosition::START);
                }
            });
        }
    }

    /// Completes when a run that no node has may have been cancelled. Cancel-safe.
    async fn until_ended(&mut self) {
        let began = Instant::now();
        if let Some(run) = self.run() {
            let task = TaskRef::stored(&self.task.node, self.task.name.clone(), run);
            if matches!(self.node.backend().ended_record(&task).await, Ok(Some(_))) {
                return sleep(RETRY_BACKOFF.max().saturating_sub(began.elapsed())).await;
            }
        }
        sleep(self.unknown_backoff.next_delay()).await;
    }

    async fn fetch(&self, entry: &Entry, waits: bool) -> Result<Batch, Undeliverable> {
        let router = &self.node.local.shared_state.tasks;
        if !router.reaches(&entry.session) || !router.has_record(&entry.session) {
            return Err(Undeliverable::NoWay);
        }
        let fetch = self.buffer.read(|state| Fetch {
            run: entry.run.uuid,
            epoch: entry.epoch,
            after: state.log.as_ref().map_or(EventPosition::START, |log| log.position(log.last())),
            saved: (state.saved_readers > 0).then_some(state.saved),
            waits,
        });
        let answer = router.request(&entry.session, &entry.name, Purpose::Fetch(fetch)).await?;
        let answer = answer.encoded().map_err(Undeliverable::Refused)?;
        msgpack::decode(&answer).map_err(|_| Undeliverable::NoWay)
    }

    /// Adds a batch from the loop that `entry` names. Returns false if the batch seems to be outdated.
    async fn absorb(&mut self, batch: Batch, entry: &Entry, round: u64) -> bool {
        let is_final = entry.state.is_ended();
        if !is_final && self.is_outdated(&batch, entry).await {
            return false;
        }
        let (on, epoch) = (entry.session.clone(), batch.epoch);
        let last = Last::Stopped { on, epoch, has_ended_run: batch.is_last };
        self.last = Some(if batch.is_closed { last } else { Last::Running });
        self.doubted_since = None;
        // Later loops may have followed one that has stopped.
        if !batch.is_closed || batch.is_last || is_final {
            self.relinks = self.node.local.shared_state.relinks();
        }
        let origin = match batch.is_closed {
            _ if is_final => Origin::Current,
            true => Origin::Stopped,
            false if self.is_isolated(entry) => Origin::Isolated,
            false => Origin::Current,
        };
        self.buffer.absorb(batch, round, origin);
        true
    }

    /// Whether the batch lacks events because its loop was replaced, and not because of a rollback.
    ///
    /// Gossip can show an earlier loop again after its node has stalled or was unreachable. The epochs of a task that
    /// sleeps in a store may fall, so they do not tell.
    async fn is_outdated(&mut self, batch: &Batch, entry: &Entry) -> bool {
        let (lost, unproved) = self.buffer.read(|state| {
            let log = state.log.as_ref().filter(|log| !log.is_kept_by(&batch.page, state.saved));
            (log.map(|log| log.position(state.saved)), state.unproved_positions().collect())
        });
        let Some(lost) = lost else {
            let lacking = if batch.is_closed { Vec::new() } else { batch.page.lacking(unproved) };
            return !lacking.is_empty() && self.row_has_any(entry, &lacking).await == Some(true);
        };
        let doubted_for = self.doubted_since.get_or_insert_with(Instant::now).elapsed();
        if batch.is_closed || doubted_for < ROLLBACK_THRESHOLD {
            return true;
        }
        let is_lost = self.row_has_any(entry, &[lost]).await == Some(false);
        self.doubted_since = None;
        !is_lost
    }

    /// Whether the checkpoint in the store has one of these events. None if the store does not answer.
    async fn row_has_any(&self, entry: &Entry, positions: &[EventPosition]) -> Option<bool> {
        if !entry.in_store {
            return Some(false);
        }
        if self.node.backend().is_unavailable() {
            return None;
        }
        let read = self.node.backend().stored_checkpoint(&entry.name, entry.run.uuid);
        Some(timeout(STORE_TIMEOUT, read).await.ok()?.ok()?.is_some_and(|(header, state)| {
            let log = Log::of(Batch::stored(header, state).page);
            positions.iter().any(|it| log.has(*it))
        }))
    }

    /// Whether the loop runs on this node, and the store could not report a successor.
    fn is_isolated(&self, entry: &Entry) -> bool {
        entry.in_store
            && entry.session == self.node.local.session
            && self.node.backend().is_unavailable()
    }

    /// Whether the last batch came from the end of the loop that `entry` names.
    fn has_all_of(&self, entry: &Entry) -> bool {
        matches!(&self.last, Some(Last::Stopped { on, epoch, .. }) if (on, *epoch) == (&entry.session, entry.epoch))
    }

    /// Whether the last batch came from the row, since the sleep that `entry` shows began.
    fn has_row_of(&self, entry: &Entry) -> bool {
        self.last == Some(Last::Row(Some((entry.session.clone(), entry.epoch))))
    }

    /// Whether this node may have missed that the task ran, since its last batch.
    fn was_isolated(&self) -> bool {
        self.relinks != self.node.local.shared_state.relinks()
    }
}
