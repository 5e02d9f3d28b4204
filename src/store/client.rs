//! A node's side of its store: one queue of writes, sent in batches and repeated until they are answered.

mod batcher;
mod ends;
pub(crate) mod import;
pub(crate) mod import_rows;
mod late_writes;
pub(crate) mod poll_claims;
mod reads;
mod session;
mod sleepers;
pub(crate) mod suspects;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::ends::Ends;
use self::late_writes::{LATE_WRITE_WINDOW, LateWrites};
use self::poll_claims::PollClaims;
use self::reads::Reads;
use super::heartbeats::Heartbeats;
use super::pace::Pace;
use super::timings::{DEFAULT_RETENTION, MIN_RETENTION};
use super::versions::{FIRST_TIMED, StoreClock, next_version};
use super::{
    Action, Answer, Change, Checkpoint, Command, End, Ledger, Sample, Store, StoreError, Suspect,
    Write, Written,
};
use crate::clock::SharedClock;
use crate::mutex::Mutex;
use crate::rules::backoff::Backoff;
use crate::rules::claim::RunCommand;
use crate::rules::ids::{Name, NodeId, SessionId};
use crate::rules::lease::{Epoch, Fence};
use crate::rules::time::Time;

/// A batch ends with so many writes, or once it has so many bytes.
const BATCH: (usize, usize) = (256, 4 << 20);
/// One poll and one announcement can be on their way at once.
const SESSION_REQUESTS: u32 = 2;
/// A call may take this long, and a second more for each mebibyte.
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
    queued: Notify,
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
    /// A live node whose release lacks the features of a [`Ledger`].
    pub(crate) older: Option<NodeId>,
    /// Why the last poll has failed, and the last write.
    troubles: [Option<StoreError>; 2],
    write_failed_at: Option<Instant>,
}

#[derive(Default)]
struct Queue {
    /// Each name that has writes, and none in flight, is here or in `delayed`.
    turns: VecDeque<Name>,
    /// Names whose next turn comes at a later time.
    delayed: BTreeSet<(Instant, Name)>,
    /// A name keeps its entry while one of its writes is in flight.
    writes: BTreeMap<Name, Writes>,
    pace: Pace,
    late: LateWrites,
}

/// The writes of one name.
#[derive(Default)]
struct Writes {
    pending: VecDeque<Pending>,
    /// The last pause for a locked record; zero after any other answer.
    pause: Duration,
}

/// A change to one task's record. Both kinds share a queue, so that they keep their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Write(Write),
    Command(Command),
}

struct Pending {
    request: Request,
    waiter: Waiter,
    /// It is made once for one call of the public API, and does not count against its task's pace.
    is_from_user: bool,
    /// The time from which the delay of a sleep counts.
    since: Instant,
    /// Of a claim: set before the answer, if the store names the run as a suspect.
    suspect: Option<Arc<OnceLock<Suspect>>>,
}

enum Waiter {
    /// The write is dropped unsent if its caller has gone.
    Caller(oneshot::Sender<Answer>),
    Callback(Box<dyn FnOnce(Answer) + Send>),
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

    /// As [`Client::ask`], for a claim. Also returns the crashes that count against the run,
    /// whose number is 0 if the store does not give it.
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
        self.push(Pending {
            is_from_user,
            suspect,
            ..Pending::new(request, Waiter::Caller(caller))
        });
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
        let mut queue = self.queue.lock();
        let writes = queue.writes_of(new.request.name());
        writes.retain(|old| !old.is_abandoned() && !new.replaces(old));
        writes.push_back(new);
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

    /// Sends the queue, for ever.
    pub(crate) async fn write_all(&self) {
        let mut backoff = FAILURE_BACKOFF;
        loop {
            let batch = self.queue.lock().take_batch(Instant::now());
            // The write that failed last may have been abandoned. An empty call tells whether a
            // ledger commits again.
            let probes = self.has_ledger() && self.health.borrow().troubles[1].is_some();
            if batch.is_empty() && !probes {
                self.note(1, None);
                let next = self.queue.lock().next_due();
                match next {
                    Some(at) => drop(timeout_at(at, self.queued.notified()).await),
                    None => self.queued.notified().await,
                }
                continue;
            }
            let requests = batch.iter().map(Pending::to_send).collect();
            let (Written { answers, suspects, evidence }, trouble) =
                self.send_batch(requests).await;
            for (at, name) in suspects.iter().enumerate() {
                let pending = batch.iter().find(|it| it.request.name() == name);
                if let Some(suspect) = pending.and_then(|it| it.suspect.as_ref()) {
                    let _ = suspect.set(evidence.get(at).copied().unwrap_or_default());
                }
            }
            self.note(1, trouble.as_ref());
            let has_failed = trouble.is_some();
            self.settle(batch, answers, has_failed);
            if has_failed {
                sleep(backoff.next_delay()).await;
            } else {
                backoff.reset();
            }
        }
    }

    /// Sends the batch's writes, and then its commands. Those of a failed call are answered `Busy`.
    async fn send_batch(&self, batch: Vec<Request>) -> (Written, Option<StoreError>) {
        let (mut writes, mut commands) = (Vec::new(), Vec::new());
        for request in &batch {
            match request.clone() {
                Request::Write(write) => writes.push(write),
                Request::Command(command) => commands.push(command),
            }
        }
        let bytes: usize = batch.iter().map(Request::weight).sum();
        let (mut written, mut applied, mut all) =
            (Vec::new(), Vec::new(), Written::new(Vec::new()));
        let sending = async {
            if !writes.is_empty() {
                all = self.store.write_as(&self.session, &self.revision, &writes).await?;
                written = one_each(std::mem::take(&mut all.answers), &writes)?;
            }
            if !commands.is_empty() || batch.is_empty() {
                let answers = self.ledger()?.apply(&self.session, &commands).await?;
                applied = one_each(answers, &commands)?;
            }
            Ok(())
        };
        let trouble =
            patiently(CALL_TIMEOUT + Duration::from_secs(bytes as u64 >> 20), sending).await.err();
        let (mut written, mut applied) = (written.into_iter(), applied.into_iter());
        let answers = batch.iter().map(|request| match request {
            Request::Write(_) => written.next().unwrap_or(Answer::Busy),
            Request::Command(_) => applied.next().unwrap_or(Answer::Busy),
        });
        (Written { answers: answers.collect(), ..all }, trouble)
    }

    /// Passes the answers on. After a failed call, the whole queue pauses.
    fn settle(&self, batch: Vec<Pending>, answers: Vec<Answer>, has_failed: bool) {
        let (mut queue, mut answered, now) = (self.queue.lock(), Vec::new(), Instant::now());
        for (pending, answer) in batch.into_iter().zip(answers) {
            let name = pending.request.name().clone();
            if let (Request::Write(write), true) = (&pending.request, has_failed) {
                queue.late.note_failure(write, now);
            }
            let Writes { pending: writes, pause } = queue.writes.entry(name.clone()).or_default();
            *pause = match answer == Answer::Busy && !has_failed {
                true => LOCKED_BACKOFF.after(*pause),
                false => Duration::ZERO,
            };
            match answer {
                Answer::Busy if writes.iter().any(|new| new.replaces(&pending)) => {}
                Answer::Busy => writes.push_front(pending),
                answer => answered.push((pending.waiter, answer)),
            }
            match (writes.is_empty(), *pause) {
                (true, _) => drop(queue.writes.remove(&name)),
                (false, Duration::ZERO) => queue.turns.push_back(name),
                (false, pause) => drop(queue.delayed.insert((now + pause, name))),
            }
        }
        drop(queue);
        for (waiter, answer) in answered {
            match waiter {
                Waiter::Caller(caller) => drop(caller.send(answer)),
                Waiter::Callback(then) => then(answer),
            }
        }
    }

    /// Whether the store answers for tasks that sleep or have ended. Only then may commands be sent.
    pub(crate) fn has_ledger(&self) -> bool {
        self.store.ledger().is_some()
    }

    pub(crate) fn passes_signals_on(&self) -> bool {
        self.store.ledger().is_some_and(Ledger::passes_signals_on)
    }

    /// Whether a cancel in the store leaves a run the time to undo its work: `Ledger::keeps_undos`.
    pub(crate) fn keeps_undos(&self) -> bool {
        self.store.ledger().is_some_and(Ledger::keeps_undos)
    }

    /// Whether the task's row is the authority for commands: `Ledger::versions_commands`.
    pub(crate) fn versions_commands(&self) -> bool {
        self.store.ledger().is_some_and(Ledger::versions_commands)
    }

    /// Returns the version for a command that is given now, after a command with the version `after`.
    pub(crate) fn next_version(&self, after: u64, command: RunCommand) -> u64 {
        let now = self.store_clock.estimate_us(self.clock.boot());
        next_version(after.max(now).max(FIRST_TIMED), command)
    }

    /// Waits until [`Self::next_version`] exceeds the versions of all writes that are complete now.
    pub(crate) async fn outwait_earlier_versions(&self) {
        sleep(self.store_clock.max_lag()).await;
    }

    pub(crate) async fn add_samples(&self, samples: &[Sample]) -> Result<(), StoreError> {
        patiently(CALL_TIMEOUT, self.ledger()?.add_samples(samples)).await
    }

    fn ledger(&self) -> Result<&dyn Ledger, StoreError> {
        self.store.ledger().ok_or_else(|| StoreError::new("the store does not implement `Ledger`"))
    }

    pub(crate) fn wakes(&self) -> watch::Receiver<()> {
        self.store.wakes()
    }

    /// Changes with each beat, and when the store goes away or comes back.
    pub(crate) fn watch_health(&self) -> watch::Receiver<StoreHealth> {
        self.health.subscribe()
    }

    /// Notes a beat that was sent at this time, and answered.
    pub(crate) fn saw(&self, sent: Time, present: BTreeSet<String>, older: Option<NodeId>) {
        self.health.send_modify(|health| {
            health.answered_at =
                if health.trouble().is_none() { Some(sent) } else { health.answered_at };
            (health.present, health.older) = (present, older);
        });
    }

    /// Whether a task that sleeps may leave the cluster now. A late claim would end its sleep, and
    /// the run would then wait for the feeder's review.
    pub(crate) fn takes_sleepers(&self) -> bool {
        let health = self.health.borrow();
        let is_settled = health.write_failed_at.is_none_or(|at| at.elapsed() >= LATE_WRITE_WINDOW);
        health.answered_at.is_some()
            && health.older.is_none()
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

    /// A live node of an older release, as of the last beat.
    pub(crate) fn older_node(&self) -> Option<NodeId> {
        self.health.borrow().older.clone()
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
    fn note(&self, which: usize, trouble: Option<&StoreError>) {
        self.health.send_if_modified(|health| {
            let was_away = health.trouble().is_some();
            health.troubles[which] = trouble.cloned();
            if which == 1 && trouble.is_some() {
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

impl Queue {
    /// The queued writes of a name, which gets a turn if it has none.
    fn writes_of(&mut self, name: &Name) -> &mut VecDeque<Pending> {
        if !self.writes.contains_key(name) {
            self.turns.push_back(name.clone());
        }
        &mut self.writes.entry(name.clone()).or_default().pending
    }

    fn next_due(&self) -> Option<Instant> {
        self.delayed.first().map(|(at, _)| *at).into_iter().chain(self.late.next_due()).min()
    }

    /// Every write passes here on its way to the store, also when it is repeated.
    fn take_batch(&mut self, now: Instant) -> Vec<Pending> {
        for release in self.late.take_due(now) {
            let writes = self.writes_of(&release.name);
            // A queued write supersedes it: that may be the next claim, or the release with its state.
            if writes.iter().all(|it| matches!(it.request, Request::Command(_))) {
                writes.push_front(Pending::new(release.into(), Waiter::Callback(Box::new(drop))));
            }
        }
        while self.delayed.first().is_some_and(|(at, _)| *at <= now) {
            self.turns.extend(self.delayed.pop_first().map(|(_, name)| name));
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH.0
            && bytes < BATCH.1
            && let Some(name) = self.turns.pop_front()
        {
            let writes = &mut self.writes.entry(name.clone()).or_default().pending;
            writes.retain(|pending| !pending.is_abandoned());
            let Some(next) = writes.front() else {
                self.writes.remove(&name);
                continue;
            };
            if !next.is_from_user
                && let Request::Write(write) = &next.request
                && let Err(later) = self.pace.admit(write, now)
            {
                self.delayed.insert((later, name));
                continue;
            }
            if let Request::Write(write) = &next.request {
                self.late.note_sent(write);
            }
            bytes += next.request.weight();
            batch.extend(writes.pop_front());
        }
        batch
    }
}

impl Pending {
    fn new(request: Request, waiter: Waiter) -> Self {
        Self { request, waiter, is_from_user: false, since: Instant::now(), suspect: None }
    }

    /// The request as of now. The store counts a sleep from its arrival, which an outage delays.
    fn to_send(&self) -> Request {
        let mut request = self.request.clone();
        if let Request::Command(Command { action: Action::Sleep(sleep), .. }) = &mut request {
            sleep.delay = sleep.delay.saturating_sub(self.since.elapsed());
        }
        request
    }

    fn is_abandoned(&self) -> bool {
        matches!(&self.waiter, Waiter::Caller(caller) if caller.is_closed())
    }

    /// Whether an earlier write of the name adds nothing to this one.
    fn replaces(&self, old: &Self) -> bool {
        let is_covered = match (&self.request, &old.request) {
            (
                Request::Write(Write {
                    run,
                    change: Change::Keep { held, checkpoint: Some(_), .. },
                    ..
                }),
                Request::Write(Write {
                    run: of,
                    change: Change::Keep { held: before, release: false, .. },
                    ..
                }),
            ) => run == of && held.lease == before.lease,
            (
                Request::Command(Command { run, version: Some(version), .. }),
                Request::Command(Command {
                    run: of,
                    action: Action::Pause | Action::Resume,
                    version: Some(before),
                    ..
                }),
            ) => run == of && version >= before && matches!(self.waiter, Waiter::Callback(_)),
            (new, old) => new == old,
        };
        is_covered && matches!(old.waiter, Waiter::Callback(_))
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

fn one_each<T>(answers: Vec<Answer>, requests: &[T]) -> Result<Vec<Answer>, StoreError> {
    match answers.len() == requests.len() {
        true => Ok(answers),
        false => Err(StoreError::new("the number of answers does not match the number of writes")),
    }
}

async fn patiently<T>(
    patience: Duration,
    call: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    timeout(patience, call).await.unwrap_or_else(|_| Err(timed_out(patience)))
}

fn timed_out(after: Duration) -> StoreError {
    StoreError::new(format!("no answer came in {} s", after.as_secs()))
}
