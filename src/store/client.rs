//! A node's side of its store: one queue of writes, sent in batches and repeated until they are answered.

mod batcher;
mod ends;
pub(crate) mod import;
pub(crate) mod import_rows;
mod late_writes;
pub(crate) mod poll_claims;
mod queue;
mod reads;
mod session;
mod sleepers;
pub(crate) mod suspects;
mod writer;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};

use self::ends::Ends;
use self::late_writes::LATE_WRITE_WINDOW;
use self::poll_claims::PollClaims;
use self::queue::{Pending, Queue, Waiter};
use self::reads::Reads;
use super::call::{Call, Lane};
use super::heartbeats::Heartbeats;
use super::timings::{DEFAULT_RETENTION, MIN_RETENTION};
use super::versions::{FIRST_TIMED, StoreClock, next_version};
use super::{
    Action, Answer, Change, Checkpoint, Command, End, Sample, Store, StoreError, Suspect, Write,
};
use crate::clock::SharedClock;
use crate::mutex::Mutex;
use crate::rules::backoff::Backoff;
use crate::rules::claim::RunCommand;
use crate::rules::ids::{Name, NodeId, SessionId};
use crate::rules::lease::{Epoch, Fence};
use crate::rules::time::Time;

/// One poll and one announcement can be on their way at once.
const SESSION_REQUESTS: u32 = 2;
/// A call is given up after this long without progress.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A call gets longer if its failure keeps the node from starting.
const START_CALL_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const FAILURE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// The delay before a locked record is tried again.
pub(crate) const LOCKED_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

/// How long a record is kept after its run has ended, given its kind's own retention.
pub(crate) fn retention(own: Option<Duration>) -> Duration {
    own.map_or(DEFAULT_RETENTION, |own| own.max(MIN_RETENTION))
}

/// A session as the store, and a fencing token, name it.
pub(crate) fn session_text(session: &SessionId) -> String {
    Fence::of(Epoch(0), session).session
}

/// The reverse of [`session_text`].
pub(crate) fn session_of(text: &str) -> Option<SessionId> {
    Some(SessionId::new(node_of(text)?, text.rsplit_once('/')?.1.parse().ok()?))
}

/// The node's id in a [`session_text`].
pub(crate) fn node_of(session: &str) -> Option<NodeId> {
    NodeId::new(session.rsplit_once('/')?.0).ok()
}

pub(crate) struct Client {
    store: Arc<dyn Store>,
    pub(crate) session: String,
    revision: String,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) import: import::Import,
    pub(crate) sleeper_news: sleepers::SleeperNews,
    pub(crate) suspects: suspects::Suspects,
    clock: SharedClock,
    store_clock: StoreClock,
    /// Tasks run on for so long without the store.
    grace: Duration,
    queue: Mutex<Queue>,
    /// Wakes the small lane, which also sorts the writes into the lanes.
    queued: Notify,
    queued_large: Notify,
    /// A permit for each poll or announcement on its way. Both record the session in the store.
    session_requests: Semaphore,
    reads: Reads,
    ends: Ends,
    poll_claims: PollClaims,
    health: watch::Sender<StoreHealth>,
}

/// The state of the store and of the cluster, as of the last beat.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreHealth {
    /// When the store last answered; none before its first answer.
    pub(crate) answered_at: Option<Time>,
    /// The sessions that are reachable by gossip.
    pub(crate) present: BTreeSet<String>,
    /// Why the last call of each [`Caller`] has failed.
    troubles: [Option<StoreError>; 3],
    write_failed_at: Option<Instant>,
}

/// The calls whose failure means that the store is away.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Caller {
    Polls,
    SmallWrites,
    LargeWrites,
}

/// A change to one task's record. Both kinds share a queue, so that they keep their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Write(Write),
    Command(Command),
}

impl Client {
    pub(crate) fn new(
        store: Arc<dyn Store>,
        (me, revision): (&SessionId, String),
        clock: SharedClock,
        grace: Duration,
    ) -> Self {
        let (queue, queued, reads, ends, health, heartbeats, store_clock) = Default::default();
        Self {
            store,
            session: session_text(me),
            revision,
            heartbeats,
            sleeper_news: sleepers::SleeperNews::default(),
            import: import::Import::default(),
            suspects: suspects::Suspects::default(),
            clock,
            store_clock,
            grace,
            queue,
            queued,
            queued_large: Notify::new(),
            session_requests: Semaphore::new(SESSION_REQUESTS as usize),
            reads,
            ends,
            poll_claims: PollClaims::default(),
            health,
        }
    }

    /// Writes, and waits for as long as the store is away. Dropped, the write is made or not.
    pub(crate) async fn ask(&self, request: impl Into<Request>) -> Answer {
        self.answer(request.into(), false, None).await
    }

    /// As [`Client::ask`], for the one write of a user's call. Users may call as often as they like.
    pub(crate) async fn ask_for_user(&self, request: impl Into<Request>) -> Answer {
        self.answer(request.into(), true, None).await
    }

    /// As [`Client::ask`], for a claim. Also returns the crashes that count against a suspect.
    pub(crate) async fn claim(&self, claim: Write) -> (Answer, Option<Suspect>) {
        let suspect = Arc::new(OnceLock::new());
        let answer = self.answer(claim.into(), false, Some(Arc::clone(&suspect))).await;
        (answer, suspect.get().copied())
    }

    async fn answer(
        &self,
        request: Request,
        is_from_user: bool,
        suspect: Option<Arc<OnceLock<Suspect>>>,
    ) -> Answer {
        let (caller, answer) = oneshot::channel();
        let mut pending = Pending::new(request, Waiter::Caller(caller));
        (pending.is_from_user, pending.suspect) = (is_from_user, suspect);
        self.push(pending);
        match answer.await {
            Ok(answer) => answer,
            // The node has ended, and its tasks with it.
            Err(_) => std::future::pending().await,
        }
    }

    /// Writes, after all earlier writes of the name. A later checkpoint of the same claim takes the place of one that
    /// waits, whose `then` is dropped: so the queue holds a few writes for each task, however long the store is away.
    pub(crate) fn send(
        &self,
        request: impl Into<Request>,
        then: impl FnOnce(Answer) + Send + 'static,
    ) {
        self.push(Pending::new(request.into(), Waiter::Callback(Box::new(then))));
    }

    fn push(&self, new: Pending) {
        self.queue.lock().push(new);
        self.queued.notify_one();
    }

    /// Whether a write of this name is not answered yet.
    pub(crate) fn has_pending(&self, name: &Name) -> bool {
        self.queue.lock().writes.contains_key(name)
    }

    /// Whether fewer names than `count` have writes that are not answered.
    pub(crate) fn has_fewer_writes_than(&self, count: usize) -> bool {
        self.queue.lock().writes.len() < count
    }

    /// Whether all writes are answered.
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.lock().writes.is_empty()
    }

    /// Returns the version for a command that is given now, after a command with the version `after`.
    pub(crate) fn next_version(&self, after: u64, command: RunCommand) -> u64 {
        let now = self.store_clock.estimate_us(self.clock.boot());
        next_version(after.max(now).max(FIRST_TIMED), command)
    }

    /// Waits for the node's first poll. Until then, its versions are below those of commands that rows still lack.
    pub(crate) async fn until_clock_is_known(&self) -> Result<(), Elapsed> {
        timeout(CALL_TIMEOUT, self.store_clock.until_known()).await
    }

    /// Waits until [`Self::next_version`] exceeds the versions of all writes that are complete now.
    pub(crate) async fn outwait_earlier_versions(&self) {
        sleep(self.store_clock.max_lag()).await;
    }

    pub(crate) async fn add_samples(&self, samples: &[Sample]) -> Result<(), StoreError> {
        patiently(CALL_TIMEOUT, self.store.add_samples(samples)).await
    }

    pub(crate) fn wakes(&self) -> watch::Receiver<()> {
        self.store.wakes()
    }

    /// Changes with each beat, and when the store goes away or comes back.
    pub(crate) fn watch_health(&self) -> watch::Receiver<StoreHealth> {
        self.health.subscribe()
    }

    /// Notes a beat that was sent at this time, and answered.
    pub(crate) fn saw(&self, sent: Time, present: BTreeSet<String>) {
        self.health.send_modify(|health| {
            health.answered_at =
                if health.trouble().is_none() { Some(sent) } else { health.answered_at };
            health.present = present;
        });
    }

    /// Whether a task that sleeps may leave the cluster now. A late claim would end its sleep, and
    /// the run would then wait for the poller's review.
    pub(crate) fn takes_sleepers(&self) -> bool {
        let health = self.health.borrow();
        let is_settled = health.write_failed_at.is_none_or(|at| at.elapsed() >= LATE_WRITE_WINDOW);
        health.answered_at.is_some()
            && health.trouble().is_none()
            && is_settled
            && !self.import.stage().is_before_switch()
    }

    /// The time of the last write that has failed.
    pub(crate) fn write_failed_at(&self) -> Option<Instant> {
        self.health.borrow().write_failed_at
    }

    /// Whether the last beat has shown a session that gossip does not reach.
    pub(crate) fn may_have_unlinked(&self) -> bool {
        self.heartbeats.has_others_than(&self.health.borrow().present)
    }

    /// Why the store does not answer.
    pub(crate) fn trouble(&self) -> Option<StoreError> {
        self.health.borrow().trouble().cloned()
    }

    /// Whether tasks have run on without the store for as long as they may.
    pub(crate) fn is_overdue(&self) -> bool {
        let answered_at = self.health.borrow().answered_at;
        answered_at.is_some_and(|answered_at| self.clock.boot().since(answered_at) > self.grace)
    }

    /// Logs when the store goes away, and when it is back.
    fn note(&self, caller: Caller, trouble: Option<&StoreError>) {
        self.health.send_if_modified(|health| {
            let was_away = health.trouble().is_some();
            health.troubles[caller as usize] = trouble.cloned();
            if caller != Caller::Polls && trouble.is_some() {
                health.write_failed_at = Some(Instant::now());
            }
            match (was_away, health.trouble()) {
                (false, Some(error)) => tracing::warn!(
                    target: "handover::store", grace = ?self.grace,
                    "{error}; until the store answers again, this node claims no tasks, and running tasks pause after their grace period"
                ),
                (true, None) => tracing::info!(target: "handover::store", "the store answers again"),
                _ => return false,
            }
            true
        });
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("store", &self.store).finish_non_exhaustive()
    }
}

impl StoreHealth {
    pub(crate) fn trouble(&self) -> Option<&StoreError> {
        self.troubles.iter().flatten().next()
    }
}

impl Request {
    const fn name(&self) -> &Name {
        match self {
            Self::Write(Write { name, .. }) | Self::Command(Command { name, .. }) => name,
        }
    }

    /// The bytes of the user's data that the request carries.
    fn weight(&self) -> usize {
        let of = |state: &Option<Checkpoint>| state.as_ref().map_or(0, |it| it.bytes.len());
        match self {
            Self::Write(Write { change, .. }) => match change {
                Change::End { end: End::Finished(output), .. } => output.len(),
                Change::Keep { checkpoint, .. } | Change::End { checkpoint, .. } => of(checkpoint),
                Change::Enqueue(work, _) | Change::Start(work) => work.args.len(),
                Change::Claim(_) | Change::Pause => 0,
            },
            Self::Command(Command { action: Action::Sleep(sleep), .. }) => {
                sleep.checkpoint.bytes.len()
            }
            Self::Command(Command { action: Action::Signal(signal), .. }) => signal.value.len(),
            Self::Command(Command { action: Action::Forward { signal, next }, .. }) => {
                signal.value.len() + next.args.len()
            }
            Self::Command(_) => 0,
        }
    }
}

impl From<Write> for Request {
    fn from(write: Write) -> Self {
        Self::Write(write)
    }
}

impl From<Command> for Request {
    fn from(command: Command) -> Self {
        Self::Command(command)
    }
}

/// Gives a call up once it has made no progress for `patience`.
async fn patiently<T>(
    patience: Duration,
    call: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    Call::new(Lane::Small).run(patience, call).await?
}
