//! A node's side of its store: one queue of writes, sent in batches and repeated until they are answered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::pace::Pace;
use super::{Answer, Change, Poll, Polled, Record, Store, StoreError, Write};
use crate::clock::SharedClock;
use crate::rules::ids::{Name, SessionId};
use crate::rules::lease::{Epoch, Fence};
use crate::rules::time::Time;

/// A batch ends with so many writes, or once it has so many bytes.
const BATCH: (usize, usize) = (256, 4 << 20);
/// A call may take so long, and a second more for each mebibyte.
const PATIENCE: Duration = Duration::from_secs(5);
/// The first and the longest pause after a call that has failed.
const BACKOFF: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(500)];
/// The first and the longest pause before a locked record is tried again.
const LOCKED: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(250)];

/// How long a record is kept after its run has ended, given its kind's own retention. An hour at least: an end whose answer
/// was lost is written again, and would find no record and run anew.
pub(crate) fn retention(own: Option<Duration>) -> Duration {
    own.map_or(Duration::from_secs(7 * 24 * 3600), |own| own.max(Duration::from_secs(3600)))
}

/// A session as the store, and a fencing token, name it.
pub(crate) fn session_text(session: &SessionId) -> String {
    Fence::of(Epoch(0), session).session
}

/// See the module.
pub(crate) struct Client {
    store: Arc<dyn Store>,
    pub(crate) session: String,
    clock: SharedClock,
    /// Tasks run on for so long without the store.
    grace: Duration,
    queue: Mutex<Queue>,
    queued: Notify,
    sight: watch::Sender<Sight>,
}

/// The state of the store and of the cluster, as of the last beat.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sight {
    /// When the store last answered; none before its first answer.
    pub(crate) heard: Option<Time>,
    /// The sessions that gossip hears.
    pub(crate) present: BTreeSet<String>,
    /// Why the last poll has failed, and the last write.
    troubles: [Option<StoreError>; 2],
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
}

/// The writes of one name.
#[derive(Default)]
struct Writes {
    pending: VecDeque<Pending>,
    /// The last pause for a locked record; zero after any other answer.
    pause: Duration,
}

struct Pending {
    write: Write,
    waiter: Waiter,
    /// It is made once for one call of the public API, and does not count against its task's pace.
    is_from_user: bool,
}

enum Waiter {
    /// The write is dropped unsent if its caller has gone.
    Caller(oneshot::Sender<Answer>),
    Callback(Box<dyn FnOnce(Answer) + Send>),
}

impl Client {
    pub(crate) fn new(
        store: Arc<dyn Store>,
        me: &SessionId,
        clock: SharedClock,
        grace: Duration,
    ) -> Self {
        let (queue, queued, sight) = Default::default();
        Self { store, session: session_text(me), clock, grace, queue, queued, sight }
    }

    /// Writes, and waits for as long as the store is away. Dropped, the write is made or not.
    pub(crate) async fn ask(&self, write: Write) -> Answer {
        self.answer(write, false).await
    }

    /// As [`Client::ask`], for the one write of a user's call. Users may call as often as they like.
    pub(crate) async fn ask_for_user(&self, write: Write) -> Answer {
        self.answer(write, true).await
    }

    async fn answer(&self, write: Write, is_from_user: bool) -> Answer {
        let (caller, answer) = oneshot::channel();
        self.push(Pending { write, waiter: Waiter::Caller(caller), is_from_user });
        match answer.await {
            Ok(answer) => answer,
            // The node has ended, and its tasks with it.
            Err(_) => std::future::pending().await,
        }
    }

    /// Writes, after all earlier writes of the name. A later checkpoint of the same claim takes the place of one that
    /// waits, whose `then` is dropped: so the queue holds a few writes for each task, however long the store is away.
    pub(crate) fn send(&self, write: Write, then: impl FnOnce(Answer) + Send + 'static) {
        self.push(Pending { write, waiter: Waiter::Callback(Box::new(then)), is_from_user: false });
    }

    fn push(&self, new: Pending) {
        let mut queue = self.lock();
        if !queue.writes.contains_key(&new.write.name) {
            queue.turns.push_back(new.write.name.clone());
        }
        let writes = &mut queue.writes.entry(new.write.name.clone()).or_default().pending;
        writes.retain(|old| !old.is_abandoned() && !new.replaces(old));
        writes.push_back(new);
        self.queued.notify_one();
    }

    /// Whether a write of this name is not answered yet.
    pub(crate) fn has_pending(&self, name: &Name) -> bool {
        self.lock().writes.contains_key(name)
    }

    /// How many names have writes that are not answered yet.
    pub(crate) fn pending(&self) -> usize {
        self.lock().writes.len()
    }

    /// Whether all writes are answered.
    pub(crate) fn is_idle(&self) -> bool {
        self.lock().writes.is_empty()
    }

    /// Sends the queue, for ever.
    pub(crate) async fn write_all(&self) {
        let mut pause = BACKOFF[0];
        loop {
            let batch = self.lock().take_batch(Instant::now());
            if batch.is_empty() {
                // The write that failed last may have been abandoned.
                self.note(1, None);
                let next = self.lock().delayed.first().map(|(at, _)| *at);
                match next {
                    Some(at) => drop(timeout_at(at, self.queued.notified()).await),
                    None => self.queued.notified().await,
                }
                continue;
            }
            let writes: Vec<Write> = batch.iter().map(|pending| pending.write.clone()).collect();
            let bytes: usize = writes.iter().map(weight).sum();
            let answers = patiently(bytes, self.store.write(&self.session, &writes)).await;
            let answers = answers.and_then(|answers| match answers.len() == writes.len() {
                true => Ok(answers),
                false => Err(StoreError::new(
                    "the number of answers does not match the number of writes",
                )),
            });
            self.note(1, answers.as_ref().err());
            let has_failed = answers.is_err();
            let answers = answers.unwrap_or_else(|_| vec![Answer::Busy; writes.len()]);
            self.settle(batch, answers, has_failed);
            if has_failed {
                sleep(pause).await;
                pause = (pause * 2).min(BACKOFF[1]);
            } else {
                pause = BACKOFF[0];
            }
        }
    }

    /// Passes the answers on. After a failed call all are `Busy`, and the whole queue pauses.
    fn settle(&self, batch: Vec<Pending>, answers: Vec<Answer>, has_failed: bool) {
        let (mut queue, mut answered, now) = (self.lock(), Vec::new(), Instant::now());
        for (pending, answer) in batch.into_iter().zip(answers) {
            let name = pending.write.name.clone();
            let Writes { pending: writes, pause } = queue.writes.entry(name.clone()).or_default();
            *pause = match answer == Answer::Busy && !has_failed {
                true => (*pause * 2).clamp(LOCKED[0], LOCKED[1]),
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

    pub(crate) async fn poll(&self, poll: &Poll) -> Result<Polled, StoreError> {
        let polled = patiently(0, self.store.poll(&self.session, poll)).await;
        self.note(0, polled.as_ref().err());
        polled
    }

    pub(crate) async fn read(&self, name: &Name) -> Result<Option<Record>, StoreError> {
        patiently(0, self.store.read(name)).await
    }

    pub(crate) fn wakes(&self) -> watch::Receiver<()> {
        self.store.wakes()
    }

    /// Changes with each beat, and when the store goes away or comes back.
    pub(crate) fn sights(&self) -> watch::Receiver<Sight> {
        self.sight.subscribe()
    }

    /// Notes a beat that was sent at this time, and answered.
    pub(crate) fn saw(&self, sent: Time, present: BTreeSet<String>) {
        self.sight.send_modify(|sight| {
            sight.heard = if sight.trouble().is_none() { Some(sent) } else { sight.heard };
            sight.present = present;
        });
    }

    /// Why the store does not answer.
    pub(crate) fn trouble(&self) -> Option<StoreError> {
        self.sight.borrow().trouble().cloned()
    }

    /// Whether tasks have run on without the store for as long as they may.
    pub(crate) fn is_overdue(&self) -> bool {
        let heard = self.sight.borrow().heard;
        heard.is_some_and(|heard| self.clock.boot().since(heard) > self.grace)
    }

    /// Logs when the store goes away, and when it is back.
    fn note(&self, which: usize, trouble: Option<&StoreError>) {
        self.sight.send_if_modified(|sight| {
            let was_away = sight.trouble().is_some();
            sight.troubles[which] = trouble.cloned();
            match (was_away, sight.trouble()) {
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

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("store", &self.store).finish_non_exhaustive()
    }
}

impl Sight {
    pub(crate) fn trouble(&self) -> Option<&StoreError> {
        self.troubles.iter().flatten().next()
    }
}

impl Queue {
    /// Every write passes here on its way to the store, also when it is repeated.
    fn take_batch(&mut self, now: Instant) -> Vec<Pending> {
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
                && let Err(later) = self.pace.admit(&next.write, now)
            {
                self.delayed.insert((later, name));
                continue;
            }
            bytes += weight(&next.write);
            batch.extend(writes.pop_front());
        }
        batch
    }
}

impl Pending {
    fn is_abandoned(&self) -> bool {
        matches!(&self.waiter, Waiter::Caller(caller) if caller.is_closed())
    }

    /// Whether an earlier write of the name adds nothing to this one.
    fn replaces(&self, old: &Self) -> bool {
        let is_covered = match (&self.write.change, &old.write.change) {
            (
                Change::Keep { held, checkpoint: Some(_), .. },
                Change::Keep { held: before, release: false, .. },
            ) => held.lease == before.lease,
            (new, old) => new == old,
        };
        is_covered && self.write.run == old.write.run && matches!(old.waiter, Waiter::Callback(_))
    }
}

fn weight(write: &Write) -> usize {
    match &write.change {
        Change::Keep { checkpoint: Some(it), .. } | Change::End { checkpoint: Some(it), .. } => {
            it.bytes.len()
        }
        _ => 0,
    }
}

async fn patiently<T>(
    bytes: usize,
    call: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    let patience = PATIENCE + Duration::from_secs(bytes as u64 >> 20);
    let late = |_| Err(StoreError::new(format!("no answer came in {} s", patience.as_secs())));
    timeout(patience, call).await.unwrap_or_else(late)
}
