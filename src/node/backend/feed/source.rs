//! Fills a feed from wherever the task's events are: its loop, its last node, or its row.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::{Buffer, End};
use crate::msgpack;
use crate::node::backend::Inner;
use crate::node::backend::task::TaskRef;
use crate::post::{Batch, EventPosition, Fetch, Purpose, Undeliverable};
use crate::registry::{Entry, TaskState};
use crate::rules::ids::SessionId;
use crate::rules::lease::Epoch;

/// A fetch is renewed after this time. The task's node forgets a much older one.
const RENEW: Duration = Duration::from_secs(30);
/// The pause after a failed attempt: at first, and at most.
const RETRY: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(500)];
/// How long the source tries to get the last events of a run that has ended.
const LAST_EVENTS: Duration = Duration::from_secs(5);
/// The time limit for a question to the store.
const STORE: Duration = Duration::from_secs(10);
/// The interval at which the row is read while nodes without a link may run the task.
const UNLINKED: Duration = Duration::from_secs(1);

/// What the source does after a look at the task.
enum Next {
    Continue,
    /// Tries again after a pause, or when the task changes.
    Retry,
    /// Waits until the task changes, or a reader comes.
    Rest,
    /// The same, and until the store or the queue has the run's end.
    RestInactive,
    End(End),
}

struct Source {
    node: Arc<Inner>,
    task: TaskRef,
    buffer: Arc<Buffer>,
    /// Set if the last batch came from a loop that had ended, or from a checkpoint: its epoch.
    closed: Option<Epoch>,
    /// Gossip or the store has shown the feed's run.
    has_seen_run: bool,
    ended_at: Option<Instant>,
}

/// Runs until the run or the node ends.
pub(super) async fn follow(node: Arc<Inner>, task: TaskRef, buffer: Arc<Buffer>) {
    let (board, name) = (Arc::clone(&node.local.board), task.name.clone());
    let mut changes = board.registry.changes_of(&name);
    let mut source = Source {
        node,
        task,
        buffer: Arc::clone(&buffer),
        closed: None,
        has_seen_run: false,
        ended_at: None,
    };
    let mut pause = RETRY[0];
    // A node that has just started knows no tasks yet.
    let mut views = board.views();
    drop(timeout(super::SYNC / 2, views.wait_for(|view| view.ready || view.is_over())).await);
    let end = loop {
        let wanted = buffer.wanted.notified();
        let (round, is_synced) =
            buffer.read(|it| (it.wanted_round, it.synced_round == it.wanted_round));
        let (task, entry) = (source.task.clone(), source.task.entry());
        // Gossip reports progress, too.
        let changed = async {
            while changes.next().await.is_ok() {
                if task.entry().as_ref().map(whereabouts) != entry.as_ref().map(whereabouts) {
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
            Next::Continue => {
                buffer.sync(round);
                pause = RETRY[0];
                continue;
            }
            Next::Retry => {
                pause = (pause * 2).min(RETRY[1]);
                Some(pause)
            }
            Next::Rest | Next::RestInactive => {
                buffer.sync(round);
                source.node.backend.may_have_unlinked().then_some(UNLINKED)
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
            is_open = changed => if is_open { pause = RETRY[0] } else { break End::NodeClosed },
            () = wanted, if !matches!(next, Next::Retry) => {}
            () = rested => {}
        }
    };
    buffer.write(|state| state.end = Some(end));
    buffer.synced.notify_waiters();
}

fn whereabouts(entry: &Entry) -> (Uuid, &SessionId, Epoch, TaskState, bool) {
    (entry.run.uuid, &entry.session, entry.epoch, entry.state, entry.expired)
}

impl Source {
    /// Cancel-safe.
    async fn look(&mut self, entry: Option<&Entry>, round: u64, is_synced: bool) -> Next {
        let bound = self.buffer.read(|state| state.run);
        let Some(entry) = entry.filter(|it| bound.is_some() || !it.expired) else {
            return self.look_in_store(round).await;
        };
        if !self.is_our_run(entry.run.uuid) {
            return self.replaced();
        }
        match entry.state {
            TaskState::Running => self.follow_loop(entry, round, is_synced).await,
            TaskState::Waiting => self.look_in_store(round).await,
            state if state.is_ended() => self.read_last_events(entry, round).await,
            TaskState::Paused | TaskState::Parked | TaskState::Quarantined => {
                match self.fetch(entry, false).await {
                    Ok(batch) => self.absorb(batch, round, false),
                    Err(_) => _ = self.look_in_store(round).await,
                }
                Next::Rest
            }
            _ => Next::Retry,
        }
    }

    /// Binds the feed to the first run that it sees.
    fn is_our_run(&mut self, run: Uuid) -> bool {
        let is_ours = *self.buffer.lock().run.get_or_insert(run) == run;
        self.has_seen_run |= is_ours;
        is_ours
    }

    /// The name has another run by now.
    fn replaced(&self) -> Next {
        Next::End(match (self.closed, self.has_seen_run) {
            (Some(_), _) => End::Complete,
            (None, true) => End::Incomplete,
            (None, false) => End::Empty,
        })
    }

    async fn follow_loop(&mut self, entry: &Entry, round: u64, is_synced: bool) -> Next {
        if self.node.local.board.tasks.serves(&entry.session) == Some(false) {
            return Next::Rest;
        }
        let waits = is_synced && self.buffer.read(|state| state.live_round == round);
        match timeout(RENEW, self.fetch(entry, waits)).await {
            Ok(Ok(batch)) => {
                self.absorb(batch, round, false);
                // Gossip is about to say what has become of a loop that has ended.
                if self.closed.is_none() { Next::Continue } else { Next::Retry }
            }
            Ok(Err(_)) => Next::Retry,
            Err(_) => {
                self.buffer.lock().live_round = 0;
                Next::Retry
            }
        }
    }

    async fn read_last_events(&mut self, entry: &Entry, round: u64) -> Next {
        if self.closed >= Some(entry.epoch) {
            return Next::End(End::Complete);
        }
        let office = &self.node.local.board.tasks;
        let was_live = self.closed.is_none() && self.buffer.read(|state| state.live_round > 0);
        let is_gone = !office.reaches(&entry.session) && office.serves(&entry.session).is_none();
        let is_older = office.serves(&entry.session) == Some(false);
        let is_late = self.ended_at.get_or_insert_with(Instant::now).elapsed() >= LAST_EVENTS;
        Next::End(match timeout(LAST_EVENTS, self.fetch(entry, false)).await {
            Ok(Ok(batch)) => {
                self.absorb(batch, round, true);
                End::Complete
            }
            Ok(Err(Undeliverable::Untaken(_))) if !was_live => End::Empty,
            _ if is_older => End::Empty,
            Ok(Err(Undeliverable::NoWay)) | Err(_) if !is_gone && !is_late => return Next::Retry,
            _ => End::Incomplete,
        })
    }

    /// For a task that no node has, as far as gossip knows.
    async fn look_in_store(&mut self, round: u64) -> Next {
        let (node, name) = (Arc::clone(&self.node), self.task.name.clone());
        let known = self.buffer.read(|state| state.run);
        let Ok(Ok(row)) = timeout(STORE, node.backend.describe(&name, None)).await else {
            return Next::Retry;
        };
        let Some(row) = row else {
            if self.has_seen_run
                && self.ended_at.get_or_insert_with(Instant::now).elapsed() >= node.local.hearsay()
            {
                return self.replaced();
            }
            self.has_not_begun();
            return if self.has_seen_run { Next::Retry } else { Next::Rest };
        };
        if !self.is_our_run(row.run) {
            return self.replaced();
        }
        let is_current = self.task.entry().is_some_and(|it| self.closed >= Some(it.epoch))
            && self.buffer.read(|it| it.log.as_ref().is_some_and(|log| log.last() == it.saved))
            && !node.backend.may_have_unlinked();
        if row.status.is_ended() {
            let has_no_loop =
                row.status == crate::store::Status::Cancelled && self.closed.is_some();
            return Next::End(match (has_no_loop, known) {
                (true, _) => End::Complete,
                (false, Some(_)) if self.closed.is_some() => End::Incomplete,
                (false, _) => End::Empty,
            });
        }
        if !is_current {
            match timeout(STORE, node.backend.stored_checkpoint(&name, row.run)).await {
                Ok(Ok(Some((header, state)))) => {
                    self.absorb(Batch::stored(header, state), round, false);
                }
                Ok(Ok(None)) => self.has_not_begun(),
                _ => return Next::Retry,
            }
        }
        Next::RestInactive
    }

    /// Readers that come now get the run's events from the first one.
    fn has_not_begun(&self) {
        self.buffer.write(|state| {
            if state.log.is_none() {
                state.log = Some(crate::post::Log::default());
                for place in state.readers.values_mut() {
                    place.position.get_or_insert(EventPosition::START);
                }
            }
        });
    }

    /// Completes when a run that no node has is cancelled, or else never. Cancel-safe.
    async fn until_ended(&self) {
        let Some(run) = self.buffer.read(|state| state.run) else { return pending().await };
        let task = TaskRef::stored(&self.task.node, self.task.name.clone(), run);
        if !matches!(self.node.backend.ended_record(&task).await, Ok(Some(_))) {
            sleep(RENEW).await;
        }
    }

    async fn fetch(&self, entry: &Entry, waits: bool) -> Result<Batch, Undeliverable> {
        let office = &self.node.local.board.tasks;
        if !office.reaches(&entry.session) || office.serves(&entry.session) != Some(true) {
            return Err(Undeliverable::NoWay);
        }
        let fetch = self.buffer.read(|state| Fetch {
            run: entry.run.uuid,
            epoch: entry.epoch,
            after: state.log.as_ref().map_or(EventPosition::START, |log| log.position(log.last())),
            saved: state.readers.values().any(|it| it.saved_only).then_some(state.saved),
            waits,
        });
        let answer = office.request(&entry.session, &entry.name, Purpose::Fetch(fetch)).await?;
        let answer = answer.encoded().map_err(Undeliverable::Refused)?;
        msgpack::decode(&answer).map_err(|_| Undeliverable::NoWay)
    }

    fn absorb(&mut self, batch: Batch, round: u64, is_final: bool) {
        (self.closed, self.ended_at) = (batch.closed, None);
        self.buffer.absorb(batch, round, is_final);
    }
}
